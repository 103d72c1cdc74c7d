//! Services on all addresses of the host, and the NICs that `lb` selects by itself.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::Command;

use lb_tests::balancer::{Balancer, Hook, WRITE_SERVICE};
use lb_tests::lab::address::{self, Family, HOSTS_MAX};
use lb_tests::lab::{Cgroup, NIC, Namespace};
use lb_tests::rows::frame::{Leg, SYN, segment};
use lb_tests::traffic::connections::request_node_id;
use lb_tests::traffic::frames::{FrameSender, mac_address};
use lb_tests::wait::wait_until;
use lb_tests::{binaries, privileged};

use crate::fixture::{ServerConnection, Site, WAIT_TIMEOUT, ip};

const WRITE: u16 = 5000;

/// Returns a site whose `lb` is stopped.
fn servers(family: Family) -> Site {
    let mut site = Site::builder().hook(Hook::Tc).family(family).start();
    assert!(site.balancer.terminate().unwrap().success());
    site
}

/// Starts `lb` without `interface`, with the write service on `listen`.
fn start(site: &mut Site, top: &str, listen: &str) {
    site.configuration.interfaces.clear();
    let toml = site.configuration.to_toml();
    let toml = toml.replace(&site.family().write().to_string(), listen);
    site.balancer = Balancer::with_configuration(&site.lab, &format!("{top}\n{toml}")).unwrap();
    site.balancer.start_process().unwrap();
}

fn expect_leader(client: &Namespace, address: impl Into<IpAddr>) {
    let service = SocketAddr::new(address.into(), WRITE);
    let is_served = wait_until(WAIT_TIMEOUT, || {
        client.enter(|| request_node_id(service)) == Ok(1)
    });
    assert!(is_served, "{service}");
}

#[test]
fn a_wildcard_serves_each_address_also_one_that_comes_later() {
    privileged!();
    for (family, later) in [
        (Family::V4, Family::V4.nth_balancer(2)),
        (Family::V6, Family::V6.nth_balancer(2)),
    ] {
        let mut site = servers(family);
        start(&mut site, "", "*:5000");
        expect_leader(site.client(), family.balancer());
        let log = site.balancer.expect_log("selected the interfaces");
        assert!(log.contains(NIC), "{log}");

        let prefix = format!("{later}/{} dev {NIC}", family.prefix_length());
        let nodad = if later.is_ipv6() { "nodad" } else { "" };
        ip(
            site.lab.balancer(),
            format!("address add {prefix} {nodad}").trim(),
        );
        expect_leader(site.client(), later);
        let reloaded = site.lb_output(&["reload"]);
        assert!(reloaded.contains(" 2 services"), "{reloaded}");
        site.lb_output(&["pause", WRITE_SERVICE]);
        let status: serde_json::Value = site.balancer.query("status").unwrap();
        for service in status["services"].as_array().unwrap() {
            let is_write = service["name"].as_str().unwrap().starts_with(WRITE_SERVICE);
            assert_eq!(service["state"] == "paused", is_write, "{service}");
        }
        site.lb_output(&["resume", WRITE_SERVICE]);

        // The address belongs to the host, so `lb` must not add it again.
        ip(site.lab.balancer(), &format!("address del {prefix}"));
        let listens = |site: &Site| {
            site.lb_output(&["status", "--json"])
                .contains(&later.to_string())
        };
        assert!(wait_until(WAIT_TIMEOUT, || !listens(&site)));
        assert!(
            !site
                .nic("ip", &["address", "show"])
                .contains(&later.to_string())
        );
    }
}

#[test]
fn connections_to_a_wildcard_survive_a_reload_and_a_restart() {
    privileged!();
    let mut site = servers(Family::V4);
    start(&mut site, "", ":5000");
    expect_leader(site.client(), address::BALANCER);
    let (from, service) = (
        (Ipv4Addr::UNSPECIFIED, 0).into(),
        (address::BALANCER, WRITE).into(),
    );
    let mut open = site
        .client()
        .enter(|| ServerConnection::connect(from, service))
        .unwrap();
    site.balancer.reload().unwrap();
    site.balancer.kill().unwrap();
    site.balancer.start_process().unwrap();
    site.wait_for_writer(Some(1));
    site.balancer.expect_log("adopted=true");
    open.ping().unwrap();
}

#[test]
fn programs_on_this_host_reach_a_wildcard_at_each_address() {
    privileged!(LocalClients);
    let mut site = servers(Family::V4);
    let cgroup = Cgroup::enter().unwrap();
    start(
        &mut site,
        &format!("cgroup = \"{}\"", cgroup.path()),
        "*:5000",
    );
    for address in [Ipv4Addr::LOCALHOST, address::BALANCER] {
        expect_leader(site.lab.balancer(), address);
    }
    expect_leader(site.client(), address::BALANCER);
    assert!(site.balancer.terminate().unwrap().success());
}

#[test]
fn without_interface_a_vip_is_added_to_the_nic_of_its_network() {
    privileged!();
    let mut site = servers(Family::V4);
    start(&mut site, "", &format!("{}:{WRITE}", address::VIP));
    expect_leader(site.client(), address::VIP);
}

#[test]
fn a_wildcard_on_the_port_of_a_server_on_this_host_is_refused() {
    privileged!();
    let mut site = servers(Family::V4);
    site.configuration.servers[0].address = (address::BALANCER, WRITE).into();
    start(&mut site, "", "*:5000");
    assert!(wait_until(WAIT_TIMEOUT, || site
        .balancer
        .exit_status()
        .is_some()));
    let log = site.balancer.output();
    assert!(
        log.contains("10.87.0.10:5000 is a server on this host"),
        "{log}"
    );
}

#[test]
fn lb_init_says_what_it_has_tried() {
    privileged!();
    let site = servers(Family::V4);
    let mut init = Command::new(binaries::find("lb").unwrap());
    init.args(["init", &address::client(1).to_string()]);
    let output = site.lab.balancer().enter(|| init.output()).unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(
        (output.status.code(), &output.stdout[..]),
        (Some(1), &b""[..])
    );
    for tried in ["patroni at port 8008", "redis at port 6379"] {
        assert!(
            stderr.contains(&format!("{tried}: connection refused")),
            "{stderr}"
        );
    }
}

#[test]
fn other_hosts_cannot_reach_the_loopback_address() {
    privileged!();
    let mut site = servers(Family::V4);
    start(&mut site, "", "*:5000");
    expect_leader(site.client(), address::BALANCER);
    let sender = FrameSender::open(site.lab.switch(), "balancer").unwrap();
    let opened = site.balancer.stats().unwrap().packets("opened");
    // The second SYN shows that the first one has been processed.
    for destination in [Ipv4Addr::LOCALHOST, address::BALANCER] {
        let leg = Leg {
            from: mac_address(site.client()).unwrap(),
            to: mac_address(site.lab.balancer()).unwrap(),
            source: (address::client(HOSTS_MAX).into(), 9000),
            destination: (destination.into(), WRITE),
        };
        sender.send(&segment(leg, SYN).build()).unwrap();
    }
    site.wait_for_packets("opened", opened + 1);
    assert_eq!(site.balancer.stats().unwrap().packets("opened"), opened + 1);
}

#[test]
fn all_addresses_and_paths_of_a_wildcard_share_its_limits_and_its_row() {
    privileged!();
    let mut site = servers(Family::V4);
    let [own, second] = [1, 2].map(|index| Family::V4.nth_balancer(index));
    ip(
        site.lab.balancer(),
        &format!("address add {second}/32 dev {NIC}"),
    );
    // The host accepts this address, but no interface has it.
    let unlisted = IpAddr::from([192, 0, 2, 7]);
    ip(
        site.lab.balancer(),
        &format!("route add local {unlisted} dev lo"),
    );
    ip(site.client(), &format!("route add {unlisted} via {own}"));
    for keys in [
        "max_connections = 3",
        "source.connections = 3",
        "max_connections = 3\nqueue_timeout = '300ms'",
        "max_connections = 3\nmode = 'proxy'",
    ] {
        keys.clone_into(&mut site.configuration.write_service);
        start(&mut site, "", "*:5000");
        expect_leader(site.client(), second);
        site.wait_until_all_closed();
        let connect = |to| {
            let any = SocketAddr::new(Family::V4.unspecified(), 0);
            let mut connection = site
                .client()
                .enter(|| crate::fixture::Echo::connect(any, SocketAddr::new(to, WRITE)))?;
            connection.ping().map(|_| connection)
        };
        let _open = [own, second, unlisted].map(|to| connect(to).unwrap());
        for to in [own, second, unlisted] {
            assert!(connect(to).is_err(), "{keys}: {to}");
        }
        let status = site.lb_output(&["status"]);
        let rows = Vec::from_iter(status.lines().filter(|it| it.starts_with(WRITE_SERVICE)));
        assert!(
            matches!(rows[..], [row] if row.contains("0.0.0.0:5000") && row.contains(" 3 ")),
            "{status}"
        );
        assert!(site.balancer.terminate().unwrap().success());
    }
}
