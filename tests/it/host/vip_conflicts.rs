//! VIPs that another host of the link already has.

use std::net::{IpAddr, SocketAddr};

use lb_tests::balancer::Hook;
use lb_tests::fake::ReportedRole;
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, NIC, Namespace, firewall};
use lb_tests::privileged;
use lb_tests::traffic::frames::mac_address;
use lb_tests::wait::wait_until;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, ip, nic, spec_for};

/// Returns a lab in which node 3 has the VIP.
fn lab_with_conflict(family: Family) -> Lab {
    let lab = Lab::new(&spec_for(Hook::Tc)).unwrap();
    add_address(lab.node(3), family.vip());
    lab
}

fn add_address(host: &Namespace, address: IpAddr) {
    let flags = if address.is_ipv6() { " nodad" } else { "" };
    ip(host, &format!("address add {address} dev {NIC}{flags}"));
}

fn start(lab: Lab, family: Family) -> Site {
    let builder = Site::builder().hook(Hook::Tc).family(family);
    builder.lab(lab).start()
}

fn has_vip(site: &Site) -> bool {
    let addresses = nic(&site.lab, "ip", &["address", "show", "dev"]);
    addresses.contains(&format!(" {}/", site.family().vip()))
}

fn mac_of(host: &Namespace) -> String {
    let octets = mac_address(host).unwrap();
    octets.map(|octet| format!("{octet:02x}")).join(":")
}

/// Waits until `lb status` names node 3 as the owner of the VIP.
fn expect_conflict(site: &mut Site) {
    let mac = mac_of(site.lab.node(3));
    site.wait_for_status("waiting for the conflict", |status| {
        let mut problems = status.problems.iter();
        problems.any(|problem| problem.contains(&mac) && problem.contains("ip address add"))
    });
    assert!(!has_vip(site));
}

fn check_wait_for_the_owner(family: Family) {
    let mut site = start(lab_with_conflict(family), family);
    expect_conflict(&mut site);
    assert!(site.balancer.lb(&["ready"]).is_err());

    let vip = format!("{}/{}", family.vip(), family.host_prefix_length());
    ip(site.lab.node(3), &format!("address del {vip} dev {NIC}"));
    site.wait_for_status("waiting for the VIP", |status| status.problems.is_empty());
    site.connect().unwrap().ping().unwrap();
}

#[test]
fn a_vip_waits_until_its_owner_has_given_it_up() {
    privileged!();
    check_wait_for_the_owner(Family::V4);
}

mod variants {
    use super::*;

    #[test]
    fn an_ipv6_vip_waits_until_its_owner_has_given_it_up() {
        privileged!();
        check_wait_for_the_owner(Family::V6);
    }

    #[test]
    fn other_vips_do_not_wait() {
        privileged!();
        let family = Family::V4;
        let other: SocketAddr = "10.87.0.101:8080".parse().unwrap();
        let mut site = start(lab_with_conflict(family), family);
        let file = site.balancer.configuration();
        let toml = std::fs::read_to_string(file).unwrap();
        let toml = toml.replace(&family.write().to_string(), &other.to_string());
        std::fs::write(file, toml).unwrap();
        site.balancer.reload().unwrap();
        let from = SocketAddr::new(family.unspecified(), 0);
        let mut echo = site.client().enter(|| Echo::connect(from, other)).unwrap();
        echo.ping().unwrap();
        expect_conflict(&mut site);
    }

    /// Node 3 stands for a switch that answers broadcasts from its cache.
    #[test]
    fn an_answer_that_a_unicast_probe_does_not_confirm_does_not_count() {
        privileged!();
        for family in Family::BOTH {
            let lab = lab_with_conflict(family);
            let (mac, vip) = (mac_of(lab.node(3)), family.vip());
            let probe = match family {
                Family::V4 => format!("arp daddr ip {vip}"),
                Family::V6 => "ip6 saddr :: icmpv6 type nd-neighbor-solicit".to_owned(),
            };
            let rules = format!(
                "table netdev cache {{ chain early {{
                    type filter hook ingress device {NIC} priority 0
                    ether daddr {mac} {probe} drop
                }}; }}"
            );
            firewall::load(lab.node(3), &rules).unwrap();
            assert!(has_vip(&start(lab, family)), "{family:?}");
        }
    }

    #[test]
    fn answers_of_a_gateway_do_not_count() {
        privileged!();
        for family in Family::BOTH {
            let lab = lab_with_conflict(family);
            let gateway = lab.node_address(family, 3);
            ip(
                lab.balancer(),
                &format!("route replace default via {gateway}"),
            );
            assert!(has_vip(&start(lab, family)), "{family:?}");
        }
    }

    #[test]
    fn answers_with_an_ethernet_address_of_this_host_do_not_count() {
        privileged!();
        let lab = lab_with_conflict(Family::V4);
        let mac = mac_of(lab.node(3));
        let second_nic = format!("link add second address {mac} type veth peer name third");
        ip(lab.balancer(), &second_nic);
        assert!(has_vip(&start(lab, Family::V4)));
    }

    #[test]
    fn the_address_of_the_gateway_is_not_taken() {
        privileged!();
        let lab = lab_with_conflict(Family::V4);
        let vip = Family::V4.vip();
        ip(lab.balancer(), &format!("route replace default via {vip}"));
        expect_conflict(&mut start(lab, Family::V4));
    }

    #[test]
    fn a_vip_that_was_added_by_hand_is_used() {
        privileged!();
        let mut site = start(lab_with_conflict(Family::V4), Family::V4);
        expect_conflict(&mut site);
        add_address(site.lab.balancer(), Family::V4.vip());
        site.wait_for_status("waiting for the VIP", |status| status.problems.is_empty());
    }

    #[test]
    fn a_restart_keeps_its_vip_but_a_lost_vip_waits() {
        privileged!();
        let mut site = Site::builder().hook(Hook::Tc).start();
        let vip = Family::V4.vip();
        add_address(site.lab.node(3), vip);
        site.restart();
        site.wait_for_all_targets();
        assert!(has_vip(&site));
        assert!(site.balancer.status().unwrap().problems.is_empty());
        ip(
            site.lab.balancer(),
            &format!("address del {vip}/32 dev {NIC}"),
        );
        expect_conflict(&mut site);
    }

    #[test]
    fn a_start_without_a_carrier_probes_when_the_carrier_comes() {
        privileged!();
        let lab = lab_with_conflict(Family::V4);
        ip(lab.switch(), "link set balancer down");
        let builder = Site::builder().hook(Hook::Tc).lab(lab);
        let mut site = builder.roles(&[ReportedRole::replica(1); 3]).start();
        assert!(wait_until(WAIT_TIMEOUT, || site.balancer.status().is_ok()));
        assert!(!has_vip(&site));
        ip(site.lab.switch(), "link set balancer up");
        expect_conflict(&mut site);
    }
}
