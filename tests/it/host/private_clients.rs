//! A service on all addresses does not open a private cluster to public clients.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;

use lb_tests::balancer::{Balancer, WRITE_SERVICE};
use lb_tests::lab::{NIC, address};
use lb_tests::wait::wait_for;
use lb_tests::{binaries, privileged};

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, ip};

const PUBLIC: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 9);
const ALLOW_ALL: &str = "allow = 'all'";

/// Returns a connection from this address of the client.
fn open(site: &Site, from: Ipv4Addr) -> Option<Echo> {
    let service = SocketAddr::from((address::BALANCER, 5000));
    let connect = || Echo::connect((from, 0).into(), service);
    site.client().enter(connect).ok()
}

/// Like [`open`], if a server answers on the connection.
fn connect(site: &Site, from: Ipv4Addr) -> Option<Echo> {
    let mut echo = open(site, from)?;
    echo.ping().ok().map(|()| echo)
}

/// Starts an agent that admits all clients, and then removes that line from its file.
fn start(mode: &str) -> Site {
    let mut site = Site::builder().start();
    assert!(site.balancer.terminate().unwrap().success());
    ip(site.client(), &format!("address add {PUBLIC}/32 dev {NIC}"));
    ip(
        site.lab.balancer(),
        &format!("route add {PUBLIC} dev {NIC}"),
    );
    // The lab's firewall would refuse the public client by itself.
    let flush = || Command::new("nft").args(["flush", "ruleset"]).status();
    assert!(site.lab.balancer().enter(flush).unwrap().success());
    // The pool has a role, but no system. Neither that nor the denial removes the default.
    site.configuration.write_service =
        format!("mode = '{mode}'\ndeny = '10.99.0.0/16'\n{ALLOW_ALL}");
    let file = site.configuration.to_toml();
    let file = file.replace(&address::WRITE.to_string(), "*:5000");
    site.balancer = Balancer::with_configuration(&site.lab, &file).unwrap();
    site.balancer.start_process().unwrap();
    wait_for(WAIT_TIMEOUT, || open(&site, Ipv4Addr::UNSPECIFIED)).expect("the agent starts");
    fs::write(site.balancer.configuration(), file.replace(ALLOW_ALL, "")).unwrap();
    site
}

fn expect_failed_restart_check(site: &Site) {
    let mut check = Command::new(binaries::find("lb").unwrap());
    let pid = site.balancer.pid().unwrap().to_string();
    check.args(["check", "--restart", &pid]);
    let output = site.lab.balancer().enter(|| check.output()).unwrap();
    let problems = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{problems}");
    assert!(
        problems.contains(&format!("such as {PUBLIC}")),
        "{problems}"
    );
}

fn check_default(mode: &str) {
    let site = start(mode);
    let mut public = wait_for(WAIT_TIMEOUT, || connect(&site, PUBLIC)).expect("all may connect");
    expect_failed_restart_check(&site);

    site.balancer.reload().unwrap();
    public.ping().unwrap();
    assert!(connect(&site, PUBLIC).is_none());
    assert!(connect(&site, Ipv4Addr::UNSPECIFIED).is_some());
    let trace = site.balancer.trace(&PUBLIC.to_string(), WRITE_SERVICE);
    assert_eq!(trace.unwrap().reason.as_deref(), Some("denied"));
}

#[test]
fn public_clients_need_allow_and_stop_an_upgrade_without_it() {
    privileged!();
    check_default("nat");
}

mod variants {
    use super::*;

    #[test]
    fn the_proxy_refuses_public_clients_too() {
        privileged!();
        check_default("proxy");
    }

    #[test]
    fn a_public_client_without_a_request_stops_an_upgrade() {
        privileged!();
        let site = start("http");
        let _idle = wait_for(WAIT_TIMEOUT, || open(&site, PUBLIC)).expect("all may connect");
        expect_failed_restart_check(&site);
    }
}
