//! A start adopts or removes all that the previous agent has left, whatever has changed in the file.

use std::fs;
use std::net::SocketAddr;

use lb_tests::balancer::Hook;
use lb_tests::cluster::API_PORT;
use lb_tests::fake::Server;
use lb_tests::lab::NIC;
use lb_tests::lab::address::{self, Family};
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, ip};

const BRIDGE: &str = "br-app";

fn restart(site: &mut Site) {
    site.balancer.write(&site.configuration).unwrap();
    site.restart();
}

#[test]
fn any_change_of_the_interfaces_keeps_the_one_data_path() {
    privileged!();
    let mut site = Site::builder().hook(Hook::Tc).start();
    ip(
        site.lab.balancer(),
        &format!("link add {BRIDGE} up type bridge"),
    );
    let mut session = site.connect().unwrap();
    for interfaces in [&[BRIDGE, NIC][..], &[NIC], &[BRIDGE], &[NIC]] {
        site.configuration.interfaces = interfaces.into();
        restart(&mut site);
        let directories = fs::read_dir(site.lab.bpffs().join("lb")).unwrap();
        let directories: Vec<_> = directories.map(|entry| entry.unwrap().path()).collect();
        assert_eq!(directories.len(), 1, "{directories:?}");
        for nic in [NIC, BRIDGE] {
            let link = directories[0].join(format!("link-tc-{nic}"));
            assert_eq!(link.symlink_metadata().is_ok(), interfaces.contains(&nic));
        }
        let addresses = site.nic("ip", &["address", "show", "dev"]);
        let has_vip = addresses.contains(&address::VIP.to_string());
        assert_eq!(has_vip, interfaces.contains(&NIC), "{interfaces:?}");
        // The connection is lost with its interface.
        if interfaces == [BRIDGE] {
            ip(site.client(), "neighbour flush all");
            site.configuration.interfaces = vec![NIC];
            restart(&mut site);
            site.wait_for_all_targets();
            session = site.connect().unwrap();
        }
        session.ping().unwrap();
    }
}

#[test]
fn a_restart_makes_room_for_the_first_ipv6_service_and_reports_what_it_cannot_change() {
    privileged!();
    let mut site = Site::builder().hook(Hook::Tc).start();
    let mut session = site.connect().unwrap();
    let (listen, server) = (
        Family::V6.write(),
        SocketAddr::new(Family::V6.node(1), API_PORT + 9),
    );
    let _server = Server::echo(site.lab.node(1), server).unwrap();
    site.configuration.read_service = format!(
        "[pool.six]\nserver = \"{server}\"\n\
         [service.six]\nlisten = \"{listen}\"\npool = \"six\"\nroute = \"any\""
    );
    restart(&mut site);
    site.wait_for_status("the new service", |it| !it.targets("six").is_empty());
    let any = SocketAddr::new(Family::V6.unspecified(), 0);
    let connect = || site.client().enter(|| Echo::connect(any, listen));
    assert!(wait_until(WAIT_TIMEOUT, || connect().is_ok()));
    let mut all: Vec<Echo> = (0..40).map(|_| connect().unwrap()).collect();
    all.iter_mut().for_each(|it| it.ping().unwrap());
    session.ping().unwrap();
    let is_reported = |site: &Site| {
        site.lb_output(&["status"])
            .contains("smaller than `[limits]`")
    };
    assert!(!is_reported(&site));

    site.configuration.top = "limits.connections = 200000".to_owned();
    restart(&mut site);
    assert!(is_reported(&site));
    session.ping().unwrap();
}
