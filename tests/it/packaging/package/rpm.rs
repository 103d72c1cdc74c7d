//! Tests the RPM with `rpm` on a clean Debian with systemd, and with `rpmlint`.

use std::collections::{BTreeMap, BTreeSet};
use std::env::consts::ARCH;
use std::fs;
use std::process::Command;

use lb_tests::lab::address;
use lb_tests::privilege::has_requirements;
use lb_tests::privileged;
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::wait::wait_for;

use super::install::{GLIBC_MINOR_MAX, LICENSES};
use crate::fixture::{Site, WAIT_TIMEOUT};
use crate::packaging::debian::{Debian, debian_package, package_file};

const CONFIGURATION: &str = "/etc/lb/lb.toml";
/// The database of rpm does not know Debian's libc and systemd.
pub const RPM: [&str; 4] = ["rpm", "--dbpath=/var/lib/rpm", "--force-debian", "--nodeps"];

/// Returns the name of the RPM with this release number. `cargo xtask test package` also builds
/// release 2, with another `lb.toml`.
pub fn rpm_name(release: u32) -> String {
    format!("lb-{}-{release}.{ARCH}.rpm", env!("CARGO_PKG_VERSION"))
}

/// Runs `rpm`, and checks that no script of the package has failed, which `rpm` only reports as a
/// warning.
fn rpm(debian: &Debian, arguments: &[&str]) {
    let output = debian.try_run(&[&RPM, arguments].concat());
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && !errors.contains("scriptlet"),
        "{output:?}"
    );
}

/// Installs the program `rpm`.
pub fn install_rpm(debian: &Debian) {
    package_file("rpm-mirror");
    let install = "apt-get install -y --no-install-recommends /mnt/rpm-mirror/*.deb";
    debian.run(&["sh", "-c", install]);
}

/// Runs a command on this machine with the path of a package, and returns its output.
fn inspect(command: &[&str], package: &str) -> String {
    let mut program = Command::new(command[0]);
    // Debian's rpm creates a database in the home directory.
    program.env("HOME", env!("CARGO_TARGET_TMPDIR"));
    let output = program
        .args(&command[1..])
        .arg(package_file(package))
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    text
}

#[test]
fn an_upgrade_keeps_connections_and_the_configuration_and_a_removal_leaves_nothing() {
    privileged!();
    let mut site = Site::start(|_| {});
    assert!(site.balancer.terminate().unwrap().success());
    let debian = Debian::boot(&site.lab);
    install_rpm(&debian);
    let before = debian.files();
    let property = |unit: &str, name: &str| {
        let value = debian.run(&["systemctl", "show", "--value", "--property", name, unit]);
        value.trim().to_owned()
    };

    rpm(&debian, &["--install", &format!("/mnt/{}", rpm_name(1))]);
    debian.run(&["id", "lb"]);
    assert_eq!(property("lb", "UnitFileState"), "disabled");
    assert_eq!(property("lb", "ActiveState"), "inactive");
    let edited = fs::read_to_string(site.balancer.configuration()).unwrap();
    fs::write(debian.path(CONFIGURATION), &edited).unwrap();
    debian.run(&["systemctl", "enable", "--now", "lb"]);
    let connected = wait_for(WAIT_TIMEOUT, || site.connect().ok());
    let mut open = connected.unwrap_or_else(|| panic!("{}", debian.journal()));

    let steady = SteadyLoad::start(site.client(), address::READ, 2);
    let starts = || ["lb", "lb-datapath"].map(|unit| property(unit, "InvocationID"));
    let [agent, data_path] = starts();
    rpm(
        &debian,
        &["--upgrade", &format!("/mnt/next/{}", rpm_name(2))],
    );
    let [new_agent, new_data_path] = starts();
    assert_ne!(new_agent, agent);
    assert_eq!(new_data_path, data_path);
    assert_eq!(property("lb", "ActiveState"), "active");
    assert_eq!(property("lb", "UnitFileState"), "enabled");
    open.ping().unwrap();
    assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
    assert_eq!(steady.stop().failures, BTreeMap::new());
    let read = |suffix: &str| debian.run(&["cat", &format!("{CONFIGURATION}{suffix}")]);
    assert_eq!(read(""), edited);
    assert!(read(".rpmnew").ends_with("# The next release.\n"));

    assert!(debian.has_data_path(&site));
    rpm(&debian, &["--erase", "lb"]);
    assert!(!debian.has_data_path(&site));
    assert_eq!(property("lb", "LoadState"), "not-found");
    assert_eq!(read(".rpmsave"), edited);
    let after = debian.files();
    let changed: Vec<_> = after.symmetric_difference(&before).collect();
    assert_eq!(
        changed,
        [
            "/etc/lb",
            "/etc/lb/lb.toml.rpmnew",
            "/etc/lb/lb.toml.rpmsave"
        ]
    );
}

#[test]
fn the_rpm_has_the_files_of_the_debian_package_and_needs_an_old_glibc() {
    if !has_requirements(&["rpm"]) {
        return;
    }
    // Both lists have the mode first, and the path last.
    let files = |list: &str| -> BTreeSet<String> {
        let lines = list.lines().filter(|line| !line.starts_with('d'));
        let parts =
            lines.filter_map(|line| Some((line.split(' ').next()?, line.rsplit(' ').next()?)));
        parts
            .map(|(mode, path)| format!("{mode} {}", path.trim_start_matches('.')))
            .collect()
    };
    let debian = inspect(&["dpkg-deb", "--contents"], &debian_package());
    let debian = files(&debian.replace("zsh/vendor-completions", "zsh/site-functions"));
    assert!(debian.contains("-rwxr-xr-x /usr/bin/lb"), "{debian:?}");
    assert_eq!(files(&inspect(&["rpm", "-qplv"], &rpm_name(1))), debian);
    let licenses = inspect(&["rpm", "-qp", "--licensefiles"], &rpm_name(1));
    assert!(licenses.lines().any(|file| file == LICENSES), "{licenses}");

    let requirements = inspect(&["rpm", "-qp", "--requires"], &rpm_name(1));
    let versions = requirements.split("(GLIBC_2.").skip(1);
    let minor = |version: &str| version.split(['.', ')']).next()?.parse::<u32>().ok();
    let newest = versions.filter_map(minor).max();
    assert!(
        newest.is_some_and(|minor| minor <= GLIBC_MINOR_MAX),
        "{requirements}"
    );
}

#[test]
fn the_rpm_follows_the_rules_of_rpmlint() {
    if !has_requirements(&["rpmlint"]) {
        return;
    }
    let exceptions = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/it/packaging/package/rpmlint.toml"
    );
    inspect(&["rpmlint", "--config", exceptions], &rpm_name(1));
}
