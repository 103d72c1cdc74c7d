//! An upgrade only restarts the agent if the new program could start.

use std::fs;
use std::net::TcpListener;

use lb_tests::lab::address;
use lb_tests::privileged;
use lb_tests::wait::wait_for;

use super::rpm::{RPM, install_rpm, rpm_name};
use crate::fixture::{Site, WAIT_TIMEOUT};
use crate::packaging::debian::{Debian, debian_package};

/// The check only finds the file and its variable if it has the unit's command line and environment.
const CONFIGURATION: &str = "/etc/lb/other.toml";
const DROP_IN: &str = "[Service]
EnvironmentFile=/etc/lb/variables
ExecStart=
ExecStart=/usr/bin/lb run --on-stop leave -f /etc/lb/other.toml";

fn boot() -> (Site, Debian) {
    let mut site = Site::start(|configuration| configuration.obeys_firewall = false);
    assert!(site.balancer.terminate().unwrap().success());
    let debian = Debian::boot(&site.lab);
    (site, debian)
}

/// Runs `upgrade` beside another program on a service's port, and `retry` without that program.
fn check_upgrade(site: &Site, debian: &Debian, upgrade: &[&str], retry: &[&str]) {
    let file = fs::read_to_string(site.balancer.configuration()).unwrap();
    let lines = file.lines().filter(|line| !line.starts_with("firewall"));
    let file = Vec::from_iter(lines).join("\n");
    let write = |firewall: &str| {
        let text = format!("firewall = '{firewall}'\non_stop = '${{env:ON_STOP}}'\n{file}");
        fs::write(debian.path(CONFIGURATION), text).unwrap();
    };
    write("bypass");
    fs::write(debian.path("/etc/lb/variables"), "ON_STOP=leave").unwrap();
    let drop_ins = debian.path("/etc/systemd/system/lb.service.d");
    fs::create_dir(&drop_ins).unwrap();
    fs::write(drop_ins.join("override.conf"), DROP_IN).unwrap();
    debian.run(&["systemctl", "daemon-reload"]);
    debian.run(&["systemctl", "start", "lb"]);
    let connected = wait_for(WAIT_TIMEOUT, || site.connect().ok());
    let mut open = connected.unwrap_or_else(|| panic!("{}", debian.journal()));
    let property = |name| debian.run(&["systemctl", "show", "--value", "--property", name, "lb"]);
    let (agent, units) = (property("MainPID"), debian.run(&["systemctl", "cat", "lb"]));

    let bind = || TcpListener::bind(("0.0.0.0", address::WRITE.port()));
    let other = site.lab.balancer().enter(bind).unwrap();
    write("obey");
    let output = debian.try_run(upgrade);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    for part in [
        "another program has this port",
        "add the line firewall = \"bypass\"",
        "the next start would fail",
    ] {
        assert!(text.contains(part), "{text}\n{}", debian.journal());
    }
    assert_eq!(property("MainPID"), agent);
    assert_eq!(debian.run(&["systemctl", "cat", "lb"]), units);
    open.ping().unwrap();
    site.connect().unwrap().ping().unwrap();

    drop(other);
    debian.run(retry);
    let new_agent = property("MainPID");
    assert_ne!(new_agent, agent);
    open.ping().unwrap();

    // This agent has the ports itself.
    debian.run(upgrade);
    assert_ne!(property("MainPID"), new_agent);
    assert_eq!(property("ActiveState"), "active\n");
    open.ping().unwrap();
}

#[test]
fn the_debian_package_keeps_the_old_agent_if_the_new_one_could_not_start() {
    privileged!();
    let (site, debian) = boot();
    debian.install();
    let package = format!("/mnt/{}", debian_package());
    let retry = ["dpkg", "--configure", "lb"];
    check_upgrade(&site, &debian, &["dpkg", "--install", &package], &retry);
}

#[test]
fn the_rpm_keeps_the_old_agent_if_the_new_one_could_not_start() {
    privileged!();
    let (site, debian) = boot();
    install_rpm(&debian);
    let (first, next) = (
        format!("/mnt/{}", rpm_name(1)),
        format!("/mnt/next/{}", rpm_name(2)),
    );
    debian.run(&[&RPM[..], &["--install", &first]].concat());
    let upgrade = [&RPM[..], &["--upgrade", "--replacepkgs", &next]].concat();
    let retry = [
        "sh",
        "-c",
        "/usr/share/lb/check-restart && systemctl restart lb",
    ];
    check_upgrade(&site, &debian, &upgrade, &retry);
}
