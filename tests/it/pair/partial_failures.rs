//! Balancers that run, but cannot all serve, and changes of `[peers]` while clients are connected.

use std::fs;
use std::net::TcpStream;
use std::time::Duration;

use lb_tests::balancer::Hook;
use lb_tests::fake::ReportedRole;
use lb_tests::lab::address::Family;
use lb_tests::lab::{ThreadCgroup, firewall};
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use super::hosts::{HOSTS, Hosts, Session};
use super::replication::write_key;
use crate::fixture::WAIT_TIMEOUT;

const FAMILY: Family = Family::V4;

/// Returns hosts of which the first has the leader, and the second the VIP.
fn start() -> Hosts {
    let mut hosts = Hosts::start_with(Hook::Tc, FAMILY, "nat", |configuration| {
        configuration.check = r#"interval = "250ms", timeout = "10s", rise = 1"#.to_owned();
    });
    hosts.move_vip(1);
    hosts
}

fn output(hosts: &Hosts, index: usize, command: &str) -> String {
    hosts.balancers[index]
        .lb(&[command])
        .unwrap_or_else(|error| error.to_string())
}

#[track_caller]
fn expect(hosts: &Hosts, index: usize, command: &str, words: &str) {
    let is_shown = wait_until(3 * WAIT_TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(200));
        output(hosts, index, command).contains(words)
    });
    assert!(is_shown, "{}", output(hosts, index, command));
}

fn edit(hosts: &Hosts, index: usize, change: impl FnOnce(String) -> String) {
    let file = hosts.balancers[index].configuration();
    fs::write(file, change(fs::read_to_string(file).unwrap())).unwrap();
}

#[test]
fn a_reload_changes_the_key_and_the_balancers() {
    privileged!();
    let mut hosts = start();
    let mut sessions = hosts.open_to_each(hosts.lab.client());
    write_key(&hosts.lab, "peers.key", "x");
    assert!(output(&hosts, 1, "reload").contains("the key is shorter"));
    hosts.balancers[2].kill().unwrap();
    hosts.balancers[2].start_process().unwrap();
    expect(&hosts, 2, "status", "the key is shorter");
    write_key(&hosts.lab, "peers.key", "fedcba9876543210");
    expect(&hosts, 2, "status", "different keys");

    let third = format!(", \"{}\"]", FAMILY.nth_balancer(3));
    let full = fs::read_to_string(hosts.balancers[0].configuration()).unwrap();
    for index in [0, 1] {
        edit(&hosts, index, |text| text.replace(&third, "]"));
        hosts.balancers[index].reload().unwrap();
    }
    hosts.wait_for(
        0,
        "one peer",
        |status| matches!(&status.peers[..], [peer] if peer.synced),
    );
    expect(&hosts, 2, "ready", "does not have this host");
    for index in [0, 1] {
        edit(&hosts, index, |_| full.clone());
        hosts.balancers[index].reload().unwrap();
    }
    (0..HOSTS).for_each(|index| hosts.wait_until_connected(index));
    sessions.extend(hosts.open_to_each(hosts.lab.client()));
    hosts.wait_for_connections(&[0, 1, 2], sessions.len());
    hosts.move_vip(2);
    sessions.iter_mut().for_each(Session::assert_works);
}

mod variants {
    use super::*;

    #[test]
    fn a_balancer_yields_if_the_leader_only_answers_its_checks() {
        privileged!();
        let hosts = start();
        let rules = format!(
            "table ip vip {{ chain input {{ type filter hook input priority 0; ip saddr {} drop; }}; }}",
            FAMILY.vip()
        );
        firewall::load(hosts.host(0), &rules).unwrap();
        let yields = wait_until(3 * WAIT_TIMEOUT, || {
            let connect = || TcpStream::connect_timeout(&FAMILY.write(), Duration::from_secs(2));
            assert!(hosts.lab.client().enter(connect).is_err());
            output(&hosts, 1, "ready").contains("answers its clients")
        });
        let status = output(&hosts, 1, "status");
        assert!(
            yields && status.contains("failing\n") && status.contains("no answer from h0"),
            "{status}"
        );
        assert!(wait_until(WAIT_TIMEOUT, || hosts.balancers[0]
            .lb(&["ready"])
            .is_ok()));
    }
}

mod endurance {
    use super::*;

    #[test]
    fn only_the_host_with_the_vip_probes_and_keeps_it_if_its_proxy_serves() {
        privileged!();
        let mut hosts = Hosts::start_with(Hook::Tc, FAMILY, "nat", |configuration| {
            configuration.check = r#"interval = "250ms", timeout = "10s", rise = 1"#.to_owned();
            configuration.interfaces.clear();
        });
        let probes = |hosts: &Hosts, index: usize| {
            let stats = hosts.balancers[index].stats();
            stats.unwrap().packets("probe")
        };
        hosts.move_vip(2);
        assert!(wait_until(WAIT_TIMEOUT, || probes(&hosts, 2) >= 2));
        assert_eq!([0, 1].map(|index| probes(&hosts, index)), [0, 0]);
        let mut session = Session::open(hosts.lab.client(), FAMILY.write());
        hosts.wait_for_connections(&[0, 1, 2], 1);

        let rule = format!("ip saddr {} ct state new tcp flags syn drop", FAMILY.vip());
        let chain = "type filter hook input priority 0";
        let rules = format!("table ip vip {{ chain input {{ {chain}; {rule}; }}; }}");
        firewall::load(hosts.host(0), &rules).unwrap();
        hosts.move_vip(1);
        hosts.balancers[1].expect_log("the kernel path does not reach server kv/h0");
        Session::open(hosts.lab.client(), FAMILY.write()).assert_works();
        session.assert_works();
        hosts.balancers[1].lb(&["ready"]).unwrap();
        assert!(!hosts.balancers[2].output().contains("does not reach"));
    }

    #[test]
    fn the_status_says_if_several_balancers_have_the_vip_or_none() {
        privileged!();
        let hosts = start();
        hosts.change_address(2, "add");
        expect(&hosts, 0, "status", "Several balancers have the VIP");
        for index in [1, 2] {
            hosts.change_address(index, "delete");
        }
        expect(&hosts, 0, "status", "problem: No balancer has the VIP");
    }

    #[test]
    fn clients_beside_a_dead_agent_follow_the_leader() {
        privileged!(LocalClients);
        let cgroup = ThreadCgroup::new().unwrap();
        let mut hosts = start();
        hosts.balancers[2].terminate().unwrap();
        edit(&hosts, 2, |text| {
            format!("cgroup = {:?}\n{text}", cgroup.path())
        });
        hosts.balancers[2].start_process().unwrap();
        hosts.wait_until_connected(2);
        let host = hosts.host(2).clone();
        let connect = || host.enter(|| cgroup.enter(|| TcpStream::connect(FAMILY.write())));
        assert_eq!(
            Session::over(connect().unwrap()).seen_as,
            FAMILY.nth_balancer(3)
        );
        hosts.balancers[2].kill().unwrap();
        hosts.nodes[0].set_role(ReportedRole::replica(2));
        hosts.nodes[1].set_role(ReportedRole::leader(2));
        assert!(wait_until(3 * WAIT_TIMEOUT, || connect()
            .is_ok_and(|stream| Session::over(stream).server == 1)));
    }
}
