//! Tests what clients see in the moment in which the VIP moves.

use lb_tests::balancer::Hook;
use lb_tests::lab::NIC;
use lb_tests::lab::address::Family;
use lb_tests::privileged;
use rustix::process::Signal;

use super::hosts::{Hosts, Session};
use crate::fixture::ip;

const FAMILY: Family = Family::V4;

#[test]
fn a_session_survives_if_the_agent_learns_its_virtual_mac_address_late() {
    privileged!(Macvlan);
    const VIRTUAL_MAC: &str = "00:00:5e:00:01:64";
    let mut hosts = Hosts::start(Hook::Tc, FAMILY, "nat");
    let (standby, client) = (hosts.host(1).clone(), hosts.lab.client().clone());
    // As keepalived does with `use_vmac`.
    standby.set_sysctl("ipv4/conf/all/rp_filter", "0").unwrap();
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
