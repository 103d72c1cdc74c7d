//! A clean Debian with its own systemd, in the network namespace of a lab's host.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use lb_tests::lab::{Cgroup, Lab, Namespace, Process};
use lb_tests::wait::wait_for;

use crate::fixture::{Site, WAIT_TIMEOUT};

const BOOT: &str = include_str!("boot.sh");
/// The directory with the packages, which is created by `cargo xtask test package`.
const PACKAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/package");
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Returns the path of a file in the package directory.
pub fn package_file(name: &str) -> PathBuf {
    let path = Path::new(PACKAGES).join(name);
    assert!(
        path.exists(),
        "{} is missing; run: cargo xtask test package",
        path.display()
    );
    path
}

/// Returns the name of the Debian package.
pub fn debian_package() -> String {
    let output = Command::new("dpkg").arg("--print-architecture").output();
    let architecture = String::from_utf8(output.unwrap().stdout).unwrap();
    format!("lb_{VERSION}_{}.deb", architecture.trim())
}

/// Returns the tarball's name without its extension.
pub fn tarball() -> String {
    format!("lb-{VERSION}-{}-linux", std::env::consts::ARCH)
}

/// A running Debian system. All its processes end when this value is dropped.
pub struct Debian {
    _process: Process,
    /// The PID of the system's systemd, as seen from outside of its PID namespace.
    pid: u32,
    /// Declared after the process, because it can only be removed when it is empty.
    _cgroup: Option<Cgroup>,
}

impl Debian {
    /// Starts the system on the balancer's host, and waits until systemd has started all units.
    pub fn boot(lab: &Lab) -> Self {
        let cgroup = Cgroup::new().unwrap();
        let debian = Self::boot_with(lab, lab.balancer(), "debian", &cgroup);
        Self {
            _cgroup: Some(cgroup),
            ..debian
        }
    }

    /// Starts the system on node `id`, below `cgroup`.
    pub fn boot_on_node(lab: &Lab, id: usize, cgroup: &Cgroup) -> Self {
        Self::boot_with(lab, lab.node(id), &format!("debian-n{id}"), cgroup)
    }

    /// Each systemd gets its own cgroup below `cgroup`, because it would take the processes of other
    /// systems and tests for those of its own units.
    fn boot_with(lab: &Lab, host: &Namespace, name: &str, cgroup: &Cgroup) -> Self {
        let mut command = cgroup.command_in_child(name, "unshare").unwrap();
        let base = package_file("debian-12");
        let run = lab.run_directory();
        let (script, directory) = (run.join(format!("{name}.sh")), run.join(name));
        fs::write(&script, BOOT).unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
        fs::create_dir(&directory).unwrap();
        command.args(["--mount", "--pid", "--fork", "--kill-child"]);
        command.args(["--uts", "--ipc", "--cgroup"]);
        command.arg(script).arg(base).arg(PACKAGES).arg(directory);
        let log = run.join(format!("{name}.log"));
        let process = host.spawn(command, &log).unwrap();
        let children = format!("/proc/{0}/task/{0}/children", process.pid());
        let child = || fs::read_to_string(&children).ok()?.trim().parse().ok();
        let pid = wait_for(WAIT_TIMEOUT, child).expect("unshare has no child process");
        let debian = Self {
            _process: process,
            pid,
            _cgroup: None,
        };
        let up = wait_for(WAIT_TIMEOUT, || {
            let state = debian.try_run(&["systemctl", "is-system-running"]);
            (state.stdout == b"running\n").then_some(())
        });
        let log = fs::read_to_string(log).unwrap();
        up.unwrap_or_else(|| panic!("systemd did not start: {log}"));
        debian
    }

    /// Returns the PID of the system's systemd, as seen from outside of its PID namespace.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Installs or reinstalls the package.
    pub fn install(&self) {
        let package = debian_package();
        // Panics with instructions if the package has not been built.
        package_file(&package);
        let package = format!("/mnt/{package}");
        self.run(&["apt-get", "install", "-y", "--reinstall", &package]);
    }

    /// Runs a command that must succeed, and returns its output.
    pub fn run(&self, command: &[&str]) -> String {
        let output = self.try_run(command);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success(),
            "{command:?}: {stderr}\n{}",
            self.journal()
        );
        String::from_utf8(output.stdout).unwrap()
    }

    pub fn try_run(&self, command: &[&str]) -> Output {
        let mut nsenter = Command::new("nsenter");
        nsenter.args(["--target", &self.pid.to_string()]);
        nsenter.args(["--mount", "--pid", "--net", "--uts", "--ipc", "--"]);
        nsenter.args(["env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"]);
        nsenter.args(["DEBIAN_FRONTEND=noninteractive", "timeout", "60"]);
        nsenter.args(command).output().unwrap()
    }

    /// Returns all files outside of `/var`, where the package managers and systemd keep files even
    /// after a package has been removed.
    pub fn files(&self) -> BTreeSet<String> {
        let find = [
            "find", "/", "-xdev", "-path", "/var", "-prune", "-o", "-print",
        ];
        self.run(&find).lines().map(str::to_owned).collect()
    }

    /// Returns true if the system, which is the balancer of `site`, has a VIP, an XDP program or
    /// pinned maps.
    pub fn has_data_path(&self, site: &Site) -> bool {
        let addresses = site.nic("ip", &["address", "show", "dev"]);
        let link = site.nic("ip", &["link", "show"]);
        let pins = self.path("/sys/fs/bpf/lb").exists();
        addresses.contains("10.87.0.100") || link.contains("prog/xdp") || pins
    }

    /// Returns the log of the services.
    pub fn journal(&self) -> String {
        let output = self.try_run(&["journalctl", "--no-pager", "-u", "lb", "-u", "lb-datapath"]);
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Returns the path at which the test can access the file `inside` of the Debian system.
    pub fn path(&self, inside: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{inside}", self.pid))
    }
}
