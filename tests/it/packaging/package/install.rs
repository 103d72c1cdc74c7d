//! Tests the package on a clean Debian: installation, upgrades and restarts without interrupting
//! connections, and complete removal.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use lb_tests::lab::{Lab, Spec, address};
use lb_tests::privilege::has_requirements;
use lb_tests::privileged;
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::wait::{wait_for, wait_until};

use crate::fixture::{Site, WAIT_TIMEOUT};
use crate::packaging::debian::{Debian, debian_package, package_file, tarball};

/// RHEL 8 has glibc 2.28.
pub const GLIBC_MINOR_MAX: u32 = 28;

/// The file with the licenses of the dependencies.
pub const LICENSES: &str = "/usr/share/doc/lb/THIRD-PARTY-LICENSES";

/// Checks that `text` has a crate of the agent, a crate of the eBPF program, and a license text.
fn assert_has_licenses(text: &str) {
    for part in ["\ntokio v", "\naya-ebpf v", "Tokio Contributors"] {
        assert!(text.contains(part), "{LICENSES} lacks {part}");
    }
}

/// Checks the links of the index.
fn assert_links_work(debian: &Debian, directory: &str) {
    let directory = debian.path(directory);
    let index = fs::read_to_string(directory.join("README.md")).unwrap();
    for link in index.split("](").skip(1) {
        let file = link.split(['#', ')']).next().unwrap();
        assert!(directory.join(file).exists(), "{file}");
    }
}

#[test]
fn the_package_installs_everything_and_is_removed_completely() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let debian = Debian::boot(&lab);
    let before = debian.files();
    debian.install();
    assert!(debian.run(&["lb", "--version"]).starts_with("lb "));
    let incomplete = debian.try_run(&["lb", "check"]);
    let reason = "/etc/lb/lb.toml:1:1: no service is defined";
    assert!(
        incomplete.stderr.starts_with(reason.as_bytes()),
        "{incomplete:?}"
    );
    let example = "/usr/share/doc/lb/examples/patroni/lb.toml";
    let valid = debian.run(&["lb", "check", "-f", example]);
    assert!(valid.contains(": valid: "), "{valid}");
    for file in [
        "/etc/logrotate.d/lb",
        "/usr/share/doc/lb/docs/guides/page/calm-wide.webp",
        "/usr/share/lb/lb.schema.json",
        "/usr/share/man/man1/lb.1.gz",
        "/usr/share/man/man1/lb-detach.1.gz",
        "/usr/share/man/man5/lb.toml.5.gz",
        "/usr/share/bash-completion/completions/lb",
        "/usr/share/fish/vendor_completions.d/lb.fish",
        "/usr/share/zsh/vendor-completions/_lb",
    ] {
        assert!(debian.path(file).exists(), "{file}");
    }
    assert_links_work(&debian, "/usr/share/doc/lb");
    assert_has_licenses(&fs::read_to_string(debian.path(LICENSES)).unwrap());
    let units = ["lb.service", "lb-datapath.service"];
    for unit in units {
        debian.run(&["systemd-analyze", "verify", "--man=no", unit]);
        // Maximum exposure score, from 0 (best) to 100 (worst). Most of Debian's services have more
        // than 90.
        let threshold = "--threshold=27";
        debian.run(&[
            "systemd-analyze",
            "security",
            "--offline=yes",
            threshold,
            unit,
        ]);
    }
    // The service stays disabled until the operator has configured it.
    for state in ["is-enabled", "is-active"] {
        assert!(!debian.try_run(&["systemctl", state, "lb"]).status.success());
    }
    debian.run(&["apt-get", "purge", "-y", "lb"]);
    assert_eq!(debian.files(), before);
}

#[test]
fn restarts_by_systemd_keep_connections_and_a_stop_removes_everything() {
    privileged!();
    let mut site = Site::start(|_| {});
    assert!(site.balancer.terminate().unwrap().success());
    let debian = Debian::boot(&site.lab);
    debian.install();
    let configuration = debian.path("/etc/lb/lb.toml");
    fs::copy(site.balancer.configuration(), &configuration).unwrap();
    debian.run(&["systemctl", "start", "lb"]);

    let connected = wait_for(WAIT_TIMEOUT, || site.connect().ok());
    let mut open = connected.unwrap_or_else(|| panic!("{}", debian.journal()));
    let steady = SteadyLoad::start(site.client(), address::READ, 2);
    let restart = ["systemctl", "restart", "lb"];
    let kill = ["systemctl", "kill", "--signal=KILL", "lb"];
    debian.run(&restart);
    open.ping().unwrap();
    debian.run(&kill);
    open.ping().unwrap();
    assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
    debian.install();
    open.ping().unwrap();
    let valid = fs::read_to_string(&configuration).unwrap();
    fs::write(&configuration, "nonsense").unwrap();
    debian.run(&restart);
    let status = debian.try_run(&["lb", "status"]);
    let warning = b"warning: The agent runs with the last valid file";
    assert!(status.stdout.starts_with(warning), "{status:?}");
    open.ping().unwrap();
    // Without that file, the agent cannot start, but the data path continues to work.
    debian.run(&["rm", "/run/lb/last-valid.toml"]);
    assert!(!debian.try_run(&restart).status.success());
    assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
    open.ping().unwrap();
    fs::write(&configuration, valid).unwrap();
    debian.run(&restart);
    open.ping().unwrap();
    assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
    assert_eq!(steady.stop().failures, BTreeMap::new());

    let is_attached = || debian.has_data_path(&site);
    assert!(is_attached());
    debian.run(&["systemctl", "stop", "lb"]);
    let is_detached = wait_until(WAIT_TIMEOUT, || !is_attached());
    assert!(is_detached, "{}", debian.journal());
    debian.run(&["systemctl", "start", "lb"]);
    assert!(is_attached());
    debian.run(&["apt-get", "remove", "-y", "lb"]);
    assert!(!is_attached());
}

#[test]
fn the_package_follows_the_rules_of_debian() {
    if !has_requirements(&["lintian"]) {
        return;
    }
    let mut lintian = Command::new("lintian");
    lintian.args(["--allow-root", "--fail-on", "error"]);
    let output = lintian
        .arg(package_file(&debian_package()))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let changelog = include_str!("../../../../lb-userspace/package/changelog");
    let version = concat!("lb (", env!("CARGO_PKG_VERSION"), ") ");
    assert!(changelog.starts_with(version), "{changelog}");
}

#[test]
fn the_tarball_works_with_old_glibc_and_contains_the_files_for_its_image() {
    privileged!();
    let name = tarball();
    let archive = package_file(&format!("{name}.tar.gz"));
    let unpacked = |file: &str| {
        let mut tar = Command::new("tar");
        tar.arg("-xzOf").arg(&archive).arg(format!("{name}/{file}"));
        let output = tar.output().unwrap();
        assert!(output.status.success(), "{file} is not in the tarball");
        output.stdout
    };
    let containerfile = String::from_utf8(unpacked("Containerfile")).unwrap();
    let copied = containerfile
        .lines()
        .filter_map(|line| line.strip_prefix("COPY "));
    let copied: Vec<&str> = copied.filter_map(|line| line.split(' ').next()).collect();
    let licenses = LICENSES.trim_start_matches('/');
    assert_eq!(
        copied,
        ["usr/bin/lb", "usr/share/doc/lb/copyright", licenses]
    );
    assert!(!unpacked(copied[1]).is_empty());
    assert_has_licenses(&String::from_utf8(unpacked(licenses)).unwrap());
    let binary = unpacked(copied[0]);
    let prefix = b"GLIBC_2.";
    let versions = binary.windows(prefix.len() + 2).filter_map(|window| {
        let minor = window.strip_prefix(prefix)?;
        let digits = minor.iter().take_while(|byte| byte.is_ascii_digit());
        let digits: Vec<u8> = digits.copied().collect();
        String::from_utf8(digits).ok()?.parse::<u32>().ok()
    });
    let newest = versions.max().expect("the binary does not use glibc");
    assert!(
        newest <= GLIBC_MINOR_MAX,
        "the binary needs glibc 2.{newest}"
    );
}
