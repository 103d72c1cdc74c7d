# The RPM of lb. `cargo xtask package` passes the macros that start with lb_. It takes the files from
# the Debian package, so both packages have one list of files: see lb-userspace/Cargo.toml.

# The files are finished: do not strip or compress them, and add no others.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name:           lb
Version:        %{lb_version}
Release:        %{lb_release}
Summary:        Leader-aware layer-4 load balancer on eBPF
License:        MIT OR Apache-2.0
Group:          System/Daemons
Packager:       The authors of lb <noreply@lb.invalid>
Requires(post): /usr/bin/systemd-sysusers

%description
%{lb_description}

%install
cp -a '%{lb_tree}/.' '%{buildroot}'

%post
systemd-sysusers lb.conf
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
    # After an upgrade. lb-datapath.service is not restarted, so open connections continue.
    if [ "$1" -gt 1 ]; then
        /usr/share/lb/check-restart || exit 1
        systemctl try-restart lb.service || :
    fi
fi

%preun
# Before the removal, but not during an upgrade.
if [ "$1" -eq 0 ]; then
    systemctl --quiet --no-reload disable lb.service || :
    if [ -d /run/systemd/system ]; then
        systemctl stop lb.service lb-datapath.service || :
    fi
    # Also remove what a manually started agent has left.
    lb detach || :
fi

%postun
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
fi

%files -f %{lb_files}
%defattr(-,root,root,755)

%changelog
* Thu Dec 31 2026 The authors of lb <noreply@lb.invalid> - %{version}-%{release}
- /usr/share/doc/lb/CHANGELOG.md lists the changes of each version.
