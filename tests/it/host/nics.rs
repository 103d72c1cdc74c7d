//! NICs that are removed, or that another program uses: the other NICs continue to work, and
//! `lb status` explains the problem.

use std::net::SocketAddr;
use std::time::Duration;

use lb_tests::balancer::{Hook, Status, WRITE_SERVICE};
use lb_tests::fake::ReportedRole;
use lb_tests::http::Connection;
use lb_tests::lab::address::Family;
use lb_tests::lab::{NIC, ReversePathFilter, address, bpf};
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, ip, spec_for};

/// A bridge for containers on the balancer's host.
const BRIDGE: &str = "br-app";

fn add_bridge(site: &Site) {
    let host = site.lab.balancer();
    ip(host, &format!("link add {BRIDGE} type bridge"));
    ip(host, &format!("address add 172.19.0.1/16 dev {BRIDGE}"));
    ip(host, &format!("link set {BRIDGE} up"));
}

fn status_text(site: &Site) -> String {
    site.balancer.lb(&["status"]).unwrap()
}

#[test]
fn the_loss_of_one_nic_does_not_affect_the_others() {
    privileged!();
    for interfaces in [[NIC, BRIDGE], [BRIDGE, NIC]] {
        // The bridge does not exist yet.
        let mut site = Site::builder().hook(Hook::Tc).start_with(|configuration| {
            configuration.interfaces = interfaces.into();
        });
        let missing = format!("The network interface {BRIDGE} is missing");
        assert!(status_text(&site).contains(&missing));
        assert_eq!(site.balancer.lb(&["ready"]).unwrap().trim(), "ready");

        add_bridge(&site);
        let is_used = || !status_text(&site).contains(&missing);
        assert!(
            wait_until(WAIT_TIMEOUT, is_used),
            "{}",
            site.balancer.output()
        );
        let mut connection = site.connect().unwrap();
        ip(site.lab.balancer(), &format!("link del {BRIDGE}"));
        let is_missing = || status_text(&site).contains(&missing);
        assert!(wait_until(WAIT_TIMEOUT, is_missing));
        connection.ping().unwrap();
        assert!(wait_until(WAIT_TIMEOUT, || site.connect().is_ok()));

        // The agent still runs, and follows the leader.
        site.set_role(1, ReportedRole::replica(2));
        site.set_role(2, ReportedRole::leader(2));
        let follows = |status: &Status| status.targets(WRITE_SERVICE) == ["n2"];
        site.balancer
            .wait_for_status("waiting for the new leader", WAIT_TIMEOUT, follows)
            .unwrap();
        let events = site.balancer.lb(&["events"]).unwrap();
        assert!(events.contains(&format!("the interface {BRIDGE} is gone")));
        assert!(site.balancer.terminate().unwrap().success());
    }
}

#[test]
fn a_selected_bridge_without_servers_can_vanish_without_a_warning() {
    privileged!();
    let mut site = Site::builder().hook(Hook::Tc).start();
    add_bridge(&site);
    site.configuration.interfaces.clear();
    site.configuration.read_service =
        "[service.all]\nlisten = \"*:7000\"\npool = \"kv\"\nroute = \"any\"".to_owned();
    site.balancer.write(&site.configuration).unwrap();
    site.restart();
    assert!(status_text(&site).contains(BRIDGE));
    ip(site.lab.balancer(), &format!("link del {BRIDGE}"));
    site.balancer.expect_log("the interface is gone");
    let status = status_text(&site);
    assert!(!status.contains("is missing"), "{status}");
    assert!(!site.lb_output(&["events"]).contains("is gone"));
}

#[test]
fn a_detached_program_is_attached_again() {
    privileged!();
    let site = Site::builder().hook(Hook::Generic).start();
    let pins = site.balancer.pins().unwrap();
    bpf::detach_link(&pins.join(format!("link-xdp-generic-{NIC}"))).unwrap();
    let is_reported = || {
        site.balancer
            .output()
            .contains("another program has detached lb")
    };
    assert!(wait_until(WAIT_TIMEOUT, is_reported));
    site.connect().unwrap().ping().unwrap();
}

#[test]
fn frames_for_another_machine_are_ignored() {
    privileged!(Macvlan);
    for hook in [Hook::Generic, Hook::Tc] {
        let site = Site::builder().hook(hook).start();
        drop(site.connect().unwrap());
        // The switch does not know this MAC address, so it sends the frames to all ports, and a
        // veth accepts them.
        let other_mac = "02:00:00:00:00:99";
        let set_wrong_neighbor = format!(
            "neighbour replace {} lladdr {other_mac} nud permanent dev {NIC}",
            address::VIP
        );
        ip(site.client(), &set_wrong_neighbor);
        let opened = || {
            let stats = site.balancer.stats().unwrap();
            let mut verdicts = stats.verdicts.iter();
            verdicts
                .find(|verdict| verdict.reason == "opened")
                .unwrap()
                .packets
        };
        let is_unanswered = || {
            let open = || Connection::open(address::WRITE, Duration::from_millis(500));
            site.client().enter(open).is_err()
        };
        let before = opened();
        assert!(is_unanswered());
        assert_eq!(opened(), before);

        // Now a VRRP interface on the balancer's host gets this MAC address, so `lb` must accept
        // the frames.
        let host = site.lab.balancer();
        ip(
            host,
            &format!(
                "link add link {NIC} name vrrp1 address {other_mac} type macvlan mode private"
            ),
        );
        ip(
            host,
            &format!("address add {}/32 dev vrrp1", Family::V4.balancer()),
        );
        ip(host, "link set vrrp1 up");
        // keepalived does this, too: the route to the client does not use this interface.
        host.set_reverse_path_filter(ReversePathFilter::Off)
            .unwrap();
        assert!(wait_until(WAIT_TIMEOUT, || !is_unanswered()));

        // The VRRP interface is removed, as when another balancer takes over the MAC address.
        ip(host, "link delete vrrp1");
        assert!(wait_until(WAIT_TIMEOUT, || {
            let before = opened();
            is_unanswered() && opened() == before
        }));
    }
}

#[test]
fn clients_on_a_nic_without_the_hook_are_reported_with_the_fix() {
    privileged!();
    for (family, gateway, container) in [
        (Family::V4, "172.19.0.1", "172.19.0.2"),
        (Family::V6, "fd19::1", "fd19::2"),
    ] {
        let spec = spec_for(Hook::Tc).clients(2);
        let mut site = Site::builder()
            .spec(spec)
            .hook(Hook::Tc)
            .family(family)
            .start();
        let (host, client) = (site.lab.balancer(), &site.lab.clients()[1]);
        let length = family.prefix_length();
        add_bridge(&site);
        let veth = format!("link add port type veth peer eth7 netns {}", client.name());
        ip(host, &veth);
        ip(host, &format!("link set port master {BRIDGE} up"));
        ip(host, &format!("address add fd19::1/64 dev {BRIDGE}"));
        ip(client, "link set eth7 up");
        ip(
            client,
            &format!("address add {container}/{length} dev eth7"),
        );
        ip(client, &format!("route add {} via {gateway}", family.vip()));
        let from = SocketAddr::new(container.parse().unwrap(), 0);
        let connect = || client.enter(|| Echo::connect(from, family.write()));

        let trace = |site: &Site| site.balancer.trace(container, WRITE_SERVICE).unwrap();
        assert!(wait_until(WAIT_TIMEOUT, || trace(&site).outcome == "passed"));
        // The bridge alone is no reason for a warning.
        site.connect().unwrap().ping().unwrap();
        assert!(!status_text(&site).contains(BRIDGE));

        let interfaces = format!("interface = {:?}", [NIC, BRIDGE]);
        let is_reported = || connect().is_err() && status_text(&site).contains(&interfaces);
        assert!(wait_until(WAIT_TIMEOUT, is_reported), "{family:?}");
        let logged = format!("their packets arrive at {BRIDGE}");
        assert!(wait_until(WAIT_TIMEOUT, || site
            .balancer
            .output()
            .contains(&logged)));

        let path = site.balancer.configuration().to_owned();
        let old = std::fs::read_to_string(&path).unwrap();
        let is_kept = |line: &&str| !line.starts_with("interface");
        let lines: Vec<&str> = old.lines().filter(is_kept).collect();
        std::fs::write(path, format!("{interfaces}\n{}", lines.join("\n"))).unwrap();
        site.balancer.kill().unwrap();
        site.balancer.start_process().unwrap();
        site.balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
        connect().unwrap().ping().unwrap();
        assert_eq!(trace(&site).outcome, "served");
    }
}

mod variants {
    use super::*;

    #[test]
    fn a_second_nic_in_the_same_network_is_reported() {
        privileged!();
        let site = Site::builder().hook(Hook::Tc).start();
        let name = site.lab.balancer().name();
        ip(
            site.lab.switch(),
            &format!("link add second type veth peer name eth9 netns {name}"),
        );
        ip(site.lab.switch(), "link set second master br0 up");
        let length = address::PREFIX_LENGTH;
        ip(
            site.lab.balancer(),
            &format!("address add 10.87.0.98/{length} dev eth9"),
        );
        ip(site.lab.balancer(), "link set eth9 up");
        let fix = format!("interface = [\"{NIC}\", \"eth9\"]");
        let is_reported = || status_text(&site).contains(&fix);
        assert!(
            wait_until(WAIT_TIMEOUT, is_reported),
            "{}",
            status_text(&site)
        );
    }
}
