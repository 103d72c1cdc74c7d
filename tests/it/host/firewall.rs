//! Unless the file has `firewall = "bypass"`, to the host, a service is like a listening socket.

use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::time::Duration;

use lb_tests::balancer::{Balancer, Hook};
use lb_tests::http::Connection;
use lb_tests::lab::address::{self, Family};
use lb_tests::lab::{Lab, NIC, Spec, firewall};
use lb_tests::traffic::Failure;
use lb_tests::wait::wait_until;
use lb_tests::{binaries, privileged};

use super::filters::without_links;
use crate::fixture::{
    Echo, Site, WAIT_TIMEOUT, ip, patient_configuration, test_each_hook_and_family,
};

/// Replaces the rule that bans clients. The rule `socket` makes the host look up the listener before
/// the ban applies, as on a node with Cilium.
fn ban(site: &Site, rule: &str) {
    let rules = format!(
        "table inet bans
        delete table inet bans
        table inet bans {{
            chain early {{
                type filter hook prerouting priority mangle
                {}
            }}
            chain input {{
                type filter hook input priority filter - 1
                {rule}
            }}
        }}",
        if rule.contains("drop") {
            "socket transparent 1 accept"
        } else {
            ""
        }
    );
    firewall::load(site.lab.balancer(), &rules).unwrap();
}

fn wait_for_text(site: &Site, text: &str) {
    let status = || site.lb_output(&["status"]);
    assert!(
        wait_until(WAIT_TIMEOUT, || status().contains(text)),
        "{}",
        status()
    );
}

/// Sends a SYN that gets no answer.
fn try_briefly(site: &Site, from: SocketAddr) {
    let (to, timeout) = (site.family().write(), Duration::from_millis(200));
    let open = || Connection::open_from_address(from, to, timeout);
    assert!(site.client().enter(open).is_err());
}

fn check_bans(hook: Hook, family: Family, what: &str) {
    let spec = Spec::for_test(1).checksums_verified();
    let mut site = Site::builder().spec(spec).hook(hook).family(family).start();
    firewall::drop_retransmitted_syns(site.client()).unwrap();
    let any_port = SocketAddr::new(family.unspecified(), 0);
    let mut session = site.connect().unwrap();

    ban(&site, "tcp flags syn drop");
    try_briefly(&site, any_port);
    site.wait_for_packets("firewall", 1);
    let blocked = format!("blocked a connection from {} to", family.client(1));
    wait_for_text(&site, &blocked);
    let port = family.write().port();
    let reject = format!("tcp dport {port} reject with tcp reset");
    ban(&site, &reject);
    assert_eq!(site.connect().err(), Some(Failure::Refused), "{what}");

    site.balancer.kill().unwrap();
    assert_eq!(site.connect().err(), Some(Failure::Refused), "{what}");
    ban(&site, &format!("tcp dport {port} drop"));
    try_briefly(&site, any_port);
    ban(&site, "");
    site.connect().unwrap().ping().unwrap();

    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    site.connect().unwrap().ping().unwrap();
    session.ping().unwrap();
    let stats = site.balancer.stats().unwrap();
    let counts = ["opened", "firewall"].map(|reason| stats.packets(reason));
    assert_eq!(counts, [3, 4], "{what}");
}

test_each_hook_and_family!(
    bans_apply_to_new_connections_with_and_without_an_agent,
    check_bans
);

#[test]
fn the_default_policy_and_the_reverse_path_filter_apply() {
    privileged!();
    let site = Site::builder().spec(Spec::for_test(1)).start();
    // The firewall of the lab does not allow the first address. The balancer has no route to either.
    let [stranger, unrouted] = ["198.51.100.7", "10.88.0.7"].map(|address| {
        ip(site.client(), &format!("address add {address} dev {NIC}"));
        SocketAddr::new(address.parse().unwrap(), 0)
    });
    let set_filter = |value| {
        for nic in ["all", NIC] {
            let name = format!("ipv4/conf/{nic}/rp_filter");
            site.lab.balancer().set_sysctl(&name, value).unwrap();
        }
    };
    set_filter("0");
    let connect = || Echo::connect(unrouted, site.family().write());
    site.client().enter(connect).unwrap().ping().unwrap();
    try_briefly(&site, stranger);
    wait_for_text(&site, "from 198.51.100.7 to");
    set_filter("1");
    try_briefly(&site, unrouted);
    wait_for_text(&site, "from 10.88.0.7 to");
    assert_eq!(site.balancer.stats().unwrap().packets("opened"), 1);
}

#[test]
fn the_firewall_can_be_bypassed_and_a_change_of_that_keeps_connections() {
    privileged!();
    let mut site = Site::builder()
        .spec(Spec::for_test(1))
        .start_with(|configuration| configuration.obeys_firewall = false);
    let port = site.family().write().port();
    ban(&site, &format!("tcp dport {port} reject with tcp reset"));
    let mut session = site.connect().unwrap();
    let host = site.lab.balancer().clone();
    let other = host.enter(|| TcpListener::bind(("0.0.0.0", port))).unwrap();
    site.restart();
    let mut check = Command::new(binaries::find("lb").unwrap());
    check
        .args(["check", "--host"])
        .arg(site.balancer.configuration());
    let checked = String::from_utf8(host.enter(|| check.output()).unwrap().stderr).unwrap();
    let warning = "its clients go to lb";
    wait_for_text(&site, warning);
    site.balancer.expect_log(warning);
    assert!(checked.contains(warning), "{checked}");
    drop(other);

    for obeys in [true, false] {
        site.configuration.obeys_firewall = obeys;
        site.balancer.write(&site.configuration).unwrap();
        assert!(site.balancer.reload().is_err());
        site.restart();
        assert_eq!(site.connect().err(), obeys.then_some(Failure::Refused));
        session.ping().unwrap();
    }
}

#[test]
fn the_log_and_the_status_name_both_fixes_for_clients_that_the_host_does_not_accept() {
    privileged!();
    let mut site = Site::builder().spec(Spec::for_test(1)).start();
    site.configuration.top = "vips = \"external\"".to_owned();
    site.balancer.write(&site.configuration).unwrap();
    site.restart();
    let (host, any_port) = (site.lab.balancer(), (Family::V4.unspecified(), 0).into());
    let expect_once = |cause: &str, fix: &str| {
        let is_logged = || {
            try_briefly(&site, any_port);
            site.balancer.output().contains(cause)
        };
        assert!(
            wait_until(WAIT_TIMEOUT, is_logged),
            "{}",
            site.balancer.output()
        );
        for text in [site.balancer.output(), site.lb_output(&["status"])] {
            let text = Vec::from_iter(text.split_whitespace()).join(" ");
            let (_, advice) = text.split_once(cause).expect(&text);
            assert!(
                advice.contains(fix) && advice.contains("`firewall = \"bypass\"`"),
                "{text}"
            );
            assert!(!advice.contains(cause), "{text}");
        }
    };
    ip(
        host,
        &format!("address flush dev {NIC} to {}", address::VIP),
    );
    let router = address::BALANCER;
    ip(
        site.client(),
        &format!("route add {} via {router}", address::VIP),
    );
    expect_once("no address of its interfaces", "add the address");

    ban(&site, "tcp flags syn drop");
    ip(host, &format!("address add {} dev {NIC}", address::VIP));
    expect_once("has blocked a connection", "allow TCP port");
}

#[test]
fn a_start_that_finds_its_port_taken_leaves_the_running_data_path_as_it_was() {
    privileged!();
    let mut site = Site::start(|configuration| configuration.obeys_firewall = false);
    let mut session = site.connect().unwrap();
    let bind = || TcpListener::bind(("0.0.0.0", address::WRITE.port()));
    let _other = site.lab.balancer().enter(bind).unwrap();
    site.balancer.kill().unwrap();
    std::fs::remove_file(site.lab.run_directory().join("last-valid.toml")).unwrap();
    site.configuration.obeys_firewall = true;
    site.balancer.write(&site.configuration).unwrap();

    site.balancer.start_process().unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || site
        .balancer
        .exit_status()
        .is_some()));
    assert!(!site.balancer.take_exit_status().unwrap().success());
    for text in [
        "another program has this port",
        "firewall = \"bypass\"",
        "writes stop after 60 s",
    ] {
        site.balancer.expect_log(text);
    }
    session.ping().unwrap();
    site.connect().unwrap().ping().unwrap();
}

#[test]
fn lb_stays_closed_if_the_port_is_taken_or_the_firewall_cannot_be_applied() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let bind = || TcpListener::bind(("0.0.0.0", address::WRITE.port()));
    let other = lab.balancer().enter(bind).unwrap();
    let toml = patient_configuration(&lab, Family::V4).to_toml();
    let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
    let expect_failure = |balancer: &mut Balancer, cause: &str| {
        assert!(wait_until(WAIT_TIMEOUT, || balancer
            .exit_status()
            .is_some()));
        assert!(!balancer.take_exit_status().unwrap().success());
        assert!(balancer.output().contains(cause), "{}", balancer.output());
        assert!(!lab.bpffs().join("lb").exists());
    };
    balancer.start_process().unwrap();
    expect_failure(&mut balancer, "another program has this port");
    drop(other);
    without_links(|| balancer.start_process()).unwrap();
    expect_failure(&mut balancer, "cannot apply the host's firewall");
}

#[test]
fn a_service_holds_its_port_in_both_data_paths_and_across_restarts() {
    privileged!();
    let builder = Site::builder().spec(Spec::for_test(1));
    let mut site = builder.with_descriptor_store().start();
    firewall::drop_retransmitted_syns(site.client()).unwrap();
    let host = site.lab.balancer().clone();
    let listeners = || {
        let output = host.enter(|| Command::new("ss").arg("-ltn").output());
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    for mode in ["proxy", "nat"] {
        site.configuration.write_service = format!("mode = \"{mode}\"");
        site.balancer.write(&site.configuration).unwrap();
        site.balancer.reload().unwrap();
        site.wait_for_all_targets();
        site.connect().unwrap().ping().unwrap();
        assert!(listeners().contains(&address::WRITE.to_string()), "{mode}");
    }

    assert!(site.balancer.terminate().unwrap().success());
    site.connect().unwrap().ping().unwrap();
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    site.connect().unwrap().ping().unwrap();
}
