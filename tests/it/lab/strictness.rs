//! A lab is as strict as a production network. Otherwise, the other tests would pass with faults
//! that every user sees.

use std::fs::{self, Permissions};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::Command;
use std::{env, thread};

use lb_tests::balancer::unit::{self, USER};
use lb_tests::balancer::{Balancer, Configuration};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, NIC, Spec, firewall};
use lb_tests::rows::frame::{ACK, Leg, SYN, segment};
use lb_tests::traffic::frames::{FrameSender, mac_address};
use lb_tests::wait::wait_until;
use lb_tests::{binaries, privileged};

use super::{PORT, at};
use crate::fixture::WAIT_TIMEOUT;

#[test]
fn the_agent_is_restricted_even_if_only_root_can_reach_its_program() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let home = lab.data_directory();
    fs::set_permissions(home, Permissions::from_mode(0o700)).unwrap();
    symlink(binaries::find("lb").unwrap(), home.join("lb")).unwrap();
    let toml = Configuration::for_nodes(&lab).to_toml();
    let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
    balancer.set_program(home.join("lb"));
    balancer.start_process().unwrap();
    let status = balancer.wait_for_status("the start", WAIT_TIMEOUT, |_| true);
    status.unwrap();

    let status = fs::read_to_string(format!("/proc/{}/status", balancer.pid().unwrap())).unwrap();
    // The bits are CAP_NET_BIND_SERVICE, CAP_NET_ADMIN, CAP_NET_RAW, CAP_PERFMON and CAP_BPF.
    let capabilities = 1_u64 << 10 | 1 << 12 | 1 << 13 | 1 << 38 | 1 << 39;
    for line in [
        format!("Uid:\t{USER}\t{USER}\t{USER}\t{USER}"),
        format!("CapPrm:\t{capabilities:016x}"),
        "NoNewPrivs:\t1".to_owned(),
        "Seccomp:\t2".to_owned(),
        "Umask:\t0077".to_owned(),
    ] {
        assert!(status.contains(&line), "no {line} in {status}");
    }
}

#[test]
fn the_agent_checks_its_invariants() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let balancer = Balancer::start(&lab, &Configuration::for_nodes(&lab)).unwrap();
    // The compiler only keeps the message of an assertion that the program checks.
    let mut grep = Command::new("grep");
    grep.args(["-q", "the plan changes slots after it has reset"]);
    grep.arg(format!("/proc/{}/exe", balancer.pid().unwrap()));
    let has_assertions = grep.status().unwrap().success();
    assert!(has_assertions, "lb was not built with the profile `test`");
}

#[test]
fn each_host_has_the_settings_of_a_stock_distribution() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    for host in [lab.client(), lab.balancer(), lab.node(1), lab.nat_client()] {
        for (key, expected) in [
            ("ipv4/conf/all/rp_filter", "0"),
            ("ipv4/conf/eth0/rp_filter", "2"),
            ("ipv4/conf/eth0/promote_secondaries", "1"),
            ("ipv4/conf/eth0/forwarding", "0"),
            ("ipv4/tcp_congestion_control", "reno"),
            ("ipv6/conf/eth0/disable_ipv6", "0"),
            ("ipv6/conf/eth0/use_tempaddr", "0"),
        ] {
            let value = host.enter(|| fs::read_to_string(format!("/proc/sys/net/{key}")));
            assert_eq!(value.unwrap().trim(), expected, "{key} of {}", host.name());
        }
    }
}

#[test]
fn programs_get_neither_the_proxy_nor_the_locale_of_the_user() {
    const USERS: [(&str, &str); 3] = [
        ("http_proxy", "http://proxy.invalid"),
        ("HTTPS_PROXY", "http://proxy.invalid"),
        ("LC_ALL", "POSIX"),
    ];
    privileged!();
    // A process with threads cannot change its environment, so the test starts itself again.
    if env::var("http_proxy").as_deref() != Ok(USERS[0].1) {
        let name = thread::current().name().unwrap().to_owned();
        let mut test = Command::new(env::current_exe().unwrap());
        let output = test.args(["--exact", &name]).envs(USERS).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains("ok. 1 passed"), "{text}");
        return;
    }
    let lab = Lab::new(&Spec::for_test(0)).unwrap();
    let mut shell = Command::new("sh");
    shell.args([
        "-c",
        "echo $http_proxy $HTTPS_PROXY $LC_ALL $LANG $no_proxy",
    ]);
    let log = lab.run_directory().join("sh.log");
    shell.env("no_proxy", "own");
    let mut shell = lab.client().spawn(shell, &log).unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || shell.exit_status().is_some()));
    assert_eq!(shell.output(), "C.UTF-8 own\n");
}

#[test]
fn a_system_call_that_the_unit_forbids_fails() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(0)).unwrap();
    unit::give_to_user(lab.data_directory()).unwrap();
    // Without a filter, a user may give its own file to itself.
    let mut chown = Command::new("chown");
    chown.arg(USER.to_string()).arg(lab.data_directory());
    unit::restrict(chown.env("LC_ALL", "C")).unwrap();
    let error = String::from_utf8(chown.output().unwrap().stderr).unwrap();
    assert!(error.contains("Operation not permitted"), "{error}");
}

#[test]
fn clients_and_nodes_drop_invalid_packets() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let sender = FrameSender::open(lab.balancer(), NIC).unwrap();
    for (sent, family) in (1..).zip(Family::BOTH) {
        for (host, address) in [
            (lab.client(), family.client(1)),
            (lab.node(1), family.node(1)),
        ] {
            let leg = Leg {
                from: mac_address(lab.balancer()).unwrap(),
                to: mac_address(host).unwrap(),
                source: (family.balancer(), PORT),
                destination: (address, PORT),
            };
            // The host has not sent a SYN.
            sender.send(&segment(leg, SYN | ACK).build()).unwrap();
            let is_dropped = || firewall::dropped_packets(host).unwrap() == sent;
            assert!(wait_until(WAIT_TIMEOUT, is_dropped), "{address}");
        }
    }
}

#[test]
fn the_nat_changes_the_address_and_the_port_of_its_client() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    for family in Family::BOTH {
        let server = at(family.node(1));
        let listener = lab.node(1).enter(|| TcpListener::bind(server)).unwrap();
        let is_port_changed = || {
            let connect = || TcpStream::connect_timeout(&server, WAIT_TIMEOUT);
            let client = lab.nat_client().enter(connect).unwrap();
            let (_, peer) = listener.accept().unwrap();
            assert_eq!(peer.ip(), family.nat());
            peer.port() != client.local_addr().unwrap().port()
        };
        // A random port can be the client's own port.
        assert!((0..3).any(|_| is_port_changed()));
    }
}
