//! Tests what clients see in the moment in which the VIP moves.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;

use lb_tests::balancer::{Hook, POOL};
use lb_tests::lab::address::Family;
use lb_tests::lab::{NIC, ReversePathFilter, firewall};
use lb_tests::privileged;
use lb_tests::wait::wait_until;
use rustix::process::Signal;
use serde_json::Value;

use super::hosts::{Hosts, Session};
use crate::fixture::{WAIT_TIMEOUT, ip};

const FAMILY: Family = Family::V4;

#[test]
fn a_handover_on_a_standby_pauses_nothing() {
    privileged!();
    let mut hosts = Hosts::start(Hook::Tc, FAMILY, "nat");
    hosts.move_vip(0);
    let is_standby = || {
        let status: Value = hosts.balancers[1].query("status").unwrap();
        status["standing"]["is_standby"] == true
    };
    assert!(wait_until(WAIT_TIMEOUT, is_standby));
    let said = hosts.balancers[1].lb(&["handover", "--timeout", "1h"]);
    assert!(said.unwrap().contains("nothing to hand over"));
    hosts.move_vip(1);
    Session::open(hosts.lab.client(), FAMILY.write()).assert_works();
}

#[test]
fn a_session_survives_if_the_agent_learns_its_virtual_mac_address_late() {
    privileged!(Macvlan);
    const VIRTUAL_MAC: &str = "00:00:5e:00:01:64";
    let mut hosts = Hosts::start(Hook::Tc, FAMILY, "nat");
    let (standby, client) = (hosts.host(1).clone(), hosts.lab.client().clone());
    // As keepalived does with `use_vmac`.
    standby
        .set_reverse_path_filter(ReversePathFilter::Off)
        .unwrap();
    ip(
        &standby,
        &format!("link add vrrp link {NIC} address {VIRTUAL_MAC} up type macvlan"),
    );
    hosts.move_vip(0);
    let mut session = Session::open(&client, FAMILY.write());
    hosts.wait_for_connections(&[0, 1, 2], 1);

    hosts.balancers[1].signal(Signal::STOP).unwrap();
    let vip = FAMILY.vip();
    hosts.change_address(0, "delete");
    ip(&standby, &format!("address add {vip}/32 dev vrrp"));
    ip(
        &client,
        &format!("neighbour replace {vip} lladdr {VIRTUAL_MAC} dev {NIC}"),
    );
    session.send_ping();
    hosts.balancers[1].signal(Signal::CONT).unwrap();
    session.expect_ping();
    let stats = hosts.balancers[1].stats().unwrap();
    assert!(stats.packets("not_delivered") > 0);
}

fn check_proxied_service(family: Family) {
    let mut hosts = Hosts::start_with(Hook::Tc, family, "nat", |configuration| {
        configuration.write_service += "mode = \"proxy\"\n";
    });
    hosts.move_vip(0);
    let client = hosts.lab.client().clone();
    let mut reader = Session::open(&client, family.read());
    let mut writer = Session::open(&client, family.write());
    let refusal = hosts.balancers[0].lb(&["handover"]).unwrap_err();
    let refusal = format!("{refusal:#}");
    assert!(
        refusal.contains("1 connections would be lost: they are in the proxy"),
        "{refusal}"
    );

    remove_vip_briefly(&hosts);
    writer.assert_works();
    writer.close_from_server();
    hosts.wait_for(0, "an empty proxy", |status| status.proxied == 0);

    let output = hosts.balancers[0]
        .lb(&["handover", "--timeout=1h"])
        .unwrap();
    assert!(output.contains("the proxy goes on serving"), "{output}");
    let late_writer = Session::open(&client, family.write());
    hosts.move_vip(1);
    late_writer.assert_reset();
    reader.assert_works();
}

/// No peer takes the VIP of the first balancer meanwhile, as in a quick restart of keepalived.
fn remove_vip_briefly(hosts: &Hosts) {
    for (verb, has_vip) in [("delete", false), ("add", true)] {
        hosts.change_address(0, verb);
        wait_for_vip(hosts, has_vip);
    }
}

/// Waits until the first balancer has told its peer whether it has the VIP.
fn wait_for_vip(hosts: &Hosts, has_vip: bool) {
    assert!(wait_until(WAIT_TIMEOUT, || {
        let status = hosts.balancers[1].lb(&["status", "--json"]).unwrap();
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        status["peers"][0]["report"]["fitness"]["has_vip"] == has_vip
    }));
}

#[test]
fn a_proxied_service_is_not_paused_and_its_sessions_count_as_lost() {
    privileged!();
    check_proxied_service(FAMILY);
}

mod variants {
    use super::*;

    #[test]
    fn proxied_sessions_count_as_lost_with_ipv6() {
        privileged!();
        check_proxied_service(Family::V6);
    }

    #[test]
    fn connections_for_http_count_as_lost_and_end_with_their_vip() {
        privileged!();
        let mut hosts = Hosts::start_with(Hook::Tc, FAMILY, "nat", |configuration| {
            configuration.write_service = "mode = \"http\"\nreads = \"replicas-first\"".to_owned();
        });
        hosts.move_vip(0);
        let open = || lb_tests::http::Connection::open(FAMILY.write(), WAIT_TIMEOUT);
        let mut client = hosts.lab.client().enter(open).unwrap();
        assert_eq!(client.request("GET", "/whoami", None).unwrap().status, 200);
        let refusal = format!("{:#}", hosts.balancers[0].lb(&["handover"]).unwrap_err());
        assert!(
            refusal.contains("1 connections would be lost: they are in the proxy"),
            "{refusal}"
        );
        hosts.move_vip(1);
        assert_eq!(
            client.receive().unwrap_err().kind(),
            std::io::ErrorKind::ConnectionReset
        );
        let mut client = hosts.lab.client().enter(open).unwrap();
        assert_eq!(
            client.request("POST", "/whoami", None).unwrap().json()["node"],
            0
        );
    }

    #[test]
    fn proxied_sessions_stay_while_a_peer_only_has_another_vip() {
        privileged!();
        const OTHER_VIP: &str = "192.0.2.100";
        let mut hosts = Hosts::start_with(Hook::Tc, FAMILY, "nat", |configuration| {
            configuration.write_service += &format!(
                "mode = \"proxy\"\n[service.other]\nlisten = \"{OTHER_VIP}:5000\"\n\
                 pool = \"{POOL}\"\nroute = \"any\"\nmode = \"proxy\"\n"
            );
        });
        ip(
            hosts.host(1),
            &format!("address add {OTHER_VIP}/32 dev {NIC}"),
        );
        hosts.move_vip(0);
        wait_for_vip(&hosts, true);
        let mut writer = Session::open(hosts.lab.client(), FAMILY.write());
        remove_vip_briefly(&hosts);
        writer.assert_works();
    }

    #[test]
    fn proxied_sessions_are_reset_if_the_vip_has_moved_during_a_restart() {
        privileged!();
        let mut hosts = Hosts::start_with(Hook::Tc, FAMILY, "nat", |configuration| {
            configuration.write_service += "mode = \"proxy\"\n";
        });
        hosts.balancers[0].terminate().unwrap();
        hosts.balancers[0].use_descriptor_store().unwrap();
        hosts.balancers[0].start_process().unwrap();
        hosts.wait_until_connected(0);
        hosts.move_vip(0);
        let writer = Session::open(hosts.lab.client(), FAMILY.write());

        hosts.balancers[0].terminate().unwrap();
        hosts.move_vip(1);
        hosts.balancers[0].start_process().unwrap();
        writer.assert_reset();
    }

    #[test]
    fn a_client_that_waits_in_the_proxy_is_reset_when_the_vip_has_moved() {
        privileged!();
        let mut hosts = Hosts::start(Hook::Tc, FAMILY, "nat");
        hosts.move_vip(0);
        // The clients of a forwarded port take the proxy.
        let rules = format!(
            "table ip ports {{ chain prerouting {{
                type nat hook prerouting priority dstnat
                tcp dport 5432 dnat to {}
            }}; }}",
            FAMILY.write()
        );
        firewall::load(hosts.host(0), &rules).unwrap();
        hosts.balancers[0]
            .lb(&["handover", "--timeout=1h"])
            .unwrap();
        let connect = || TcpStream::connect_timeout(&(FAMILY.vip(), 5432).into(), WAIT_TIMEOUT);
        let mut stream = hosts.lab.client().enter(connect).unwrap();
        stream.write_all(b"who\n").unwrap();
        hosts.wait_for(0, "the waiting client", |status| status.proxied == 1);
        hosts.move_vip(1);
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let answer = stream.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(answer, Err(ErrorKind::ConnectionReset));
    }
}
