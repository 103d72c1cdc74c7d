//! Tests reloads of the configuration: what changes, what stays the same, and what is rejected.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::process::Command;

use lb_tests::balancer::{Configuration, DataPath, POOL, READ_SERVICE};
use lb_tests::binaries;
use lb_tests::lab::address;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::wait::wait_until;
use rustix::process::Signal;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, test_each_data_path};

const SECOND_VIP: Ipv4Addr = Ipv4Addr::new(10, 87, 0, 101);

/// Returns the configuration of `site` with one change.
fn configuration(site: &Site, change: impl FnOnce(&mut Configuration)) -> Configuration {
    let mut configuration = site.configuration.clone();
    change(&mut configuration);
    configuration
}

/// Returns the configuration of another service for the leader, on the second VIP.
fn extra_service() -> String {
    let listen = SocketAddrV4::new(SECOND_VIP, 9000);
    format!(
        "[service.more]\nlisten = \"{listen}\"\npool = \"{POOL}\"\nroute = \"leader\"\ndrain_timeout = \"6s\"\n"
    )
}

test_each_data_path!(
    an_invalid_file_is_rejected_with_the_errors_of_lb_check,
    services_can_be_added_and_removed_and_their_connections_are_drained,
    only_the_connections_of_removed_servers_are_reset,
    a_removed_service_keeps_its_idle_timeout,
);

fn a_removed_service_keeps_its_idle_timeout(path: DataPath) {
    let keys = "idle_timeout = \"4s\"\ndrain_timeout = \"1h\"";
    let site = Site::on(path).start_with(|lb| lb.write_service = keys.to_owned());
    let mut idle = site.connect().unwrap();
    idle.ping().unwrap();
    let (file, listen) = (site.balancer.configuration(), site.family().write());
    let moved = SocketAddr::new(listen.ip(), 9000).to_string();
    let toml = fs::read_to_string(file).unwrap();
    assert!(toml.contains(&listen.to_string()));
    fs::write(file, toml.replace(&listen.to_string(), &moved)).unwrap();
    site.balancer.reload().unwrap();
    idle.stream().set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let end = idle.stream().peek(&mut [0]).map_err(|error| error.kind());
    assert_eq!(end, Err(std::io::ErrorKind::ConnectionReset));
}

fn an_invalid_file_is_rejected_with_the_errors_of_lb_check(path: DataPath) {
    let mut site = Site::on(path).start();
    let mut open = site.connect().unwrap();
    let file = site.balancer.configuration().to_owned();
    let valid = fs::read_to_string(&file).unwrap();
    let invalid = valid.replace("route = \"leader\"", "route = \"leadr\"");
    fs::write(&file, invalid + "hok = \"tc\"\n").unwrap();
    let lb = binaries::find("lb").unwrap();
    let check = Command::new(lb).arg("check").arg("-f").arg(&file).output();
    let check = check.unwrap();
    let check_errors = String::from_utf8(check.stderr).unwrap();
    assert_eq!(check_errors.lines().count(), 2, "{check_errors}");
    assert_eq!(check.status.code(), Some(1));
    let refused = site.balancer.reload().unwrap_err().to_string();
    assert_eq!(refused, check_errors.trim_end());

    site.balancer.signal(Signal::HUP).unwrap();
    let logged = || site.balancer.output().matches("not reloaded: ").count() >= 4;
    assert!(
        wait_until(WAIT_TIMEOUT, logged),
        "{}",
        site.balancer.output()
    );
    for line in check_errors.lines() {
        site.balancer.expect_log(line);
    }

    let limits = "hook = \"tc\"\nlimits = { connections = 1000 }";
    let hook = valid
        .lines()
        .find(|line| line.starts_with("hook = "))
        .unwrap();
    fs::write(&file, valid.replace(hook, limits)).unwrap();
    let refused = site.balancer.reload().unwrap_err().to_string();
    let expected = match path {
        DataPath::Kernel => {
            "needs a restart of the agent: hook; needs a stop with SIGTERM and a new start, \
             which ends all connections: limits; nothing has changed"
        }
        // The limit is the size of a BPF map.
        DataPath::Proxy => "needs a restart of the agent: hook; nothing has changed",
    };
    assert!(refused.ends_with(expected), "{refused}");
    open.ping().unwrap();
    site.wait_for_all_targets();

    // Restore the valid file. SIGHUP must reload it.
    fs::write(&file, valid).unwrap();
    site.balancer.signal(Signal::HUP).unwrap();
    let logged = || {
        site.balancer
            .output()
            .contains("reloaded the configuration")
    };
    assert!(wait_until(WAIT_TIMEOUT, logged));
    open.ping().unwrap();
}

fn services_can_be_added_and_removed_and_their_connections_are_drained(path: DataPath) {
    let site = Site::on(path).start();
    let mut unaffected = site.connect().unwrap();
    let with_extra_service = configuration(&site, |configuration| {
        configuration.read_service = extra_service();
    });
    site.balancer.write(&with_extra_service).unwrap();
    let output = site.balancer.reload().unwrap();
    assert_eq!(output, "reloaded: 3 services, 1 pool, 3 servers\n");
    // When `reload` returns, the new service works and the NIC has the VIP.
    let from = SocketAddr::from(([0, 0, 0, 0], 0));
    let listen = SocketAddrV4::new(SECOND_VIP, 9000).into();
    let mut to_extra_service = site.client().enter(|| Echo::connect(from, listen)).unwrap();
    to_extra_service.ping().unwrap();
    let addresses = || site.nic("ip", &["address", "show", "dev"]);
    assert!(addresses().contains("10.87.0.101/32"));

    site.balancer.write(&configuration(&site, |_| {})).unwrap();
    site.balancer.reload().unwrap();
    to_extra_service.ping().unwrap();
    assert!(addresses().contains("10.87.0.101/32"));
    let status = site.lb_output(&["status"]);
    let (_, draining) = status.split_once("\ndraining\n").expect(&status);
    assert!(draining.contains("10.87.0.101:9000"), "{status}");
    let flows = site.lb_output(&["flows"]);
    assert!(flows.contains(&to_extra_service.client()), "{flows}");
    // New connections are rejected by the host.
    assert!(site.client().enter(|| Echo::connect(from, listen)).is_err());

    let reset = wait_until(WAIT_TIMEOUT, || to_extra_service.ping().is_err());
    assert!(reset, "{}", site.lb_output(&["status"]));
    let is_vip_removed = || !addresses().contains("10.87.0.101");
    assert!(wait_until(WAIT_TIMEOUT, is_vip_removed), "{}", addresses());
    unaffected.ping().unwrap();
}

fn only_the_connections_of_removed_servers_are_reset(path: DataPath) {
    let mut site = Site::on(path).start();
    let mut to_leader = site.connect().unwrap();
    let change = |configuration: &mut Configuration| {
        let drain = "drain_timeout = \"6s\"\n";
        configuration.read_service = drain.to_owned();
        configuration.write_service = drain.to_owned();
    };
    let without_n3 = configuration(&site, |configuration| {
        change(configuration);
        configuration.servers.truncate(2);
    });
    site.balancer.write(&without_n3).unwrap();
    site.balancer.reload().unwrap();
    let status = site.balancer.status().unwrap();
    assert_eq!(status.targets(READ_SERVICE), ["n2"]);
    site.balancer.write(&configuration(&site, change)).unwrap();
    site.balancer.reload().unwrap();
    site.wait_for_all_targets();
    to_leader.ping().unwrap();
    site.client()
        .enter(|| request_node_id(address::READ))
        .unwrap();

    // The leader is removed: there is no target for writes, and existing connections are drained
    // for 6 s.
    let without_leader = configuration(&site, |configuration| {
        change(configuration);
        configuration.servers.remove(0);
    });
    site.balancer.write(&without_leader).unwrap();
    site.balancer.reload().unwrap();
    to_leader.ping().unwrap();
    assert!(site.connect().is_err());
    let status = site.lb_output(&["status"]);
    assert!(status.contains("\ndraining\n"), "{status}");
    assert!(wait_until(WAIT_TIMEOUT, || to_leader.ping().is_err()));
    site.client()
        .enter(|| request_node_id(address::READ))
        .unwrap();
}
