//! Tests balancers on the hosts of the servers: sessions survive each move of the VIP, and it does not
//! matter which balancer gets a packet.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;
use std::{fs, thread};

use lb_tests::balancer::{Hook, WRITE_SERVICE};
use lb_tests::fake::{ReportedRole, Server};
use lb_tests::lab::address::Family;
use lb_tests::lab::{NIC, firewall};
use lb_tests::privileged;
use lb_tests::traffic::frames::mac_address;
use lb_tests::wait::wait_until;
use rustix::net::{self, SocketType};
use rustix::process::Signal;

use super::hosts::{HOSTS, Hosts, SESSION_PORT, Session};
use crate::fixture::{WAIT_TIMEOUT, ip};

const ALL: [usize; HOSTS] = [0, 1, 2];

fn check_moves_and_failures(hook: Hook, family: Family, delivery: &str) {
    let mut hosts = Hosts::start(hook, family, delivery);
    // Each balancer opens sessions with each server.
    let mut sessions = Vec::new();
    for active in ALL {
        hosts.move_vip(active);
        for session in hosts.open_to_each(hosts.lab.client()) {
            let expected = match delivery == "direct" || session.server == active {
                true => family.client(1),
                false => family.vip(),
            };
            assert_eq!(
                session.seen_as, expected,
                "through host {active}: {session:?}"
            );
            sessions.push(session);
        }
        sessions.extend(hosts.open_to_each(hosts.lab.nat_client()));
        hosts.wait_for_connections(&ALL, sessions.len());
    }
    for active in [1, 0, 2, 0] {
        hosts.move_vip(active);
        sessions.iter_mut().for_each(Session::download);
    }
    hosts.balancers[0]
        .lb(&["handover", "--timeout", "1s"])
        .unwrap();

    // The active balancer fails, and then its successor. The VIP moves only after the others have
    // made their usual attempts to reset the idle clients of the failed server.
    for (failed, next, delay) in [(0, 1, 0), (1, 2, 9)] {
        hosts.power_off(failed);
        thread::sleep(Duration::from_secs(delay));
        hosts.move_vip(next);
        for session in sessions.extract_if(.., |session| session.server == failed) {
            session.assert_reset();
        }
        sessions.iter_mut().for_each(Session::assert_works);
    }
    hosts.wait_for_connections(&[2], sessions.len());
    sessions.into_iter().for_each(Session::close_from_server);
    hosts.wait_for_connections(&[2], 0);
}

fn check_split_brain(hook: Hook, family: Family, delivery: &str) {
    let mut hosts = Hosts::start(hook, family, delivery);
    hosts.move_vip(0);
    // The second server's host has the VIP, too, and the third believes it.
    hosts.change_address(1, "add");
    hosts.point(hosts.host(2), 1);
    let client = hosts.lab.client().clone();
    firewall::drop_retransmitted_syns(&client).unwrap();
    let mut sessions = hosts.open_to_each(&client);

    // Only the client's SYNs reach the first balancer.
    let other = mac_address(hosts.host(1)).unwrap();
    let other = other.map(|octet| format!("{octet:02x}")).join(":");
    let port = family.read().port();
    let rules = format!(
        "table netdev split {{ chain egress {{
            type filter hook egress device {NIC} priority 0
            tcp dport {port} tcp flags & syn == 0 ether daddr set {other}
        }}; }}"
    );
    firewall::load(&client, &rules).unwrap();
    sessions.extend(hosts.open_to_each(&client));
    sessions.iter_mut().for_each(Session::download);
    hosts.wait_for_connections(&ALL, sessions.len());
    assert!(hosts.balancers[1].stats().unwrap().packets("relayed") > 0);
    sessions.into_iter().for_each(Session::close_from_server);
    hosts.wait_for_connections(&ALL, 0);
}

#[test]
fn with_direct_delivery_it_does_not_matter_which_balancer_gets_a_packet() {
    privileged!();
    check_split_brain(Hook::Tc, Family::V4, "direct");
}

fn connect_from(source: SocketAddr, destination: SocketAddr) -> TcpStream {
    let family = Family::of(source.ip()).address_family();
    let socket = net::socket(family, SocketType::STREAM, None).unwrap();
    net::sockopt::set_socket_reuseaddr(&socket, true).unwrap();
    net::bind(&socket, &source).unwrap();
    net::connect(&socket, &destination).unwrap();
    socket.into()
}

mod variants {
    use super::*;

    fn check_idle_writers_after_reboots(delivery: &str) {
        let mut hosts = Hosts::start(Hook::Tc, Family::V4, delivery);
        hosts.move_vip(1);
        let clients = [hosts.lab.client(), hosts.lab.nat_client()];
        let mut sessions = clients.map(|client| Session::open(client, Family::V4.write()));
        // Both other balancers lose their tables, and learn the sessions again.
        for (rebooted, active) in [(1, 2), (2, 1)] {
            hosts.wait_for_connections(&ALL, sessions.len());
            hosts.power_off(rebooted);
            hosts.move_vip(active);
            sessions.iter_mut().for_each(Session::assert_works);
            hosts.balancers[rebooted].detach().unwrap();
            hosts.lab.plug_balancer(rebooted + 1).unwrap();
            hosts.point(hosts.host(rebooted), active);
            hosts.balancers[rebooted].start_process().unwrap();
            ALL.into_iter()
                .for_each(|index| hosts.wait_until_connected(index));
        }
        hosts.move_vip(0);
        let _other = Session::open(hosts.lab.client(), Family::V4.write());
        hosts.wait_for_connections(&ALL, sessions.len() + 1);
        hosts.power_off(0);
        hosts.move_vip(2);
        for index in [1, 2] {
            hosts.wait_for(index, "the loss of the leader and its balancer", |status| {
                status.targets(WRITE_SERVICE).is_empty() && !status.peers[0].connected
            });
        }
        // While the leader is silent, each survivor becomes the active balancer, and sends a full sync.
        for active in [1, 2] {
            hosts.move_vip(active);
            let mut reader = Session::open(hosts.lab.client(), Family::V4.read());
            for _ in 0..20 {
                reader.assert_works();
                thread::sleep(Duration::from_millis(200));
            }
        }
        hosts.nodes[1].set_role(ReportedRole::leader(2));
        sessions.into_iter().for_each(Session::assert_reset);
    }

    #[test]
    fn rebooted_balancers_reset_the_idle_writers_of_a_dead_host() {
        privileged!();
        check_idle_writers_after_reboots("nat");
    }

    #[test]
    fn rebooted_balancers_reset_the_idle_writers_of_a_dead_host_with_direct_delivery() {
        privileged!();
        check_idle_writers_after_reboots("direct");
    }

    #[test]
    fn a_connection_that_no_balancer_knows_is_reset_and_the_host_keeps_its_own() {
        privileged!();
        let family = Family::V4;
        let mut hosts = Hosts::start(Hook::Native, family, "nat");
        // A connection to a host that has the VIP, but no balancer.
        let node = hosts.lab.node(1).clone();
        hosts.lab.add_vips_to_loopback(1).unwrap();
        let _server = Server::echo(&node, family.read()).unwrap();
        let route = format!("route add {} via {}", family.vip(), family.node(1));
        ip(hosts.lab.client(), &route);
        let connect = || TcpStream::connect_timeout(&family.read(), WAIT_TIMEOUT);
        let mut stream = hosts.lab.client().enter(connect).unwrap();
        ip(hosts.lab.client(), &route.replace("add", "delete"));
        hosts.move_vip(0);
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.write_all(b"x").unwrap();
        let error = stream.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
        for balancer in &hosts.balancers {
            assert!(balancer.stats().unwrap().packets("relayed") > 0);
        }

        // A program on the active host uses the VIP as its source address.
        let relayed = |hosts: &Hosts| hosts.balancers[0].stats().unwrap().packets("relayed");
        let before = relayed(&hosts);
        let server = SocketAddr::new(family.nth_balancer(2), SESSION_PORT);
        let source = SocketAddr::new(family.vip(), 50_000);
        let stream = hosts.host(0).enter(|| connect_from(source, server));
        assert_eq!(Session::over(stream).seen_as, family.vip());
        assert_eq!(relayed(&hosts), before);
    }

    #[test]
    fn direct_delivery_retries_sends_a_header_and_serves_each_client() {
        privileged!();
        let family = Family::V4;
        let mut hosts = Hosts::start_with(Hook::Tc, family, "direct", |configuration| {
            configuration.pool += "send_proxy = \"v1\"\n";
        });
        hosts.move_vip(2);
        let client = hosts.lab.client().clone();

        // The server's data does not pass the sending balancer.
        let mut session = Session::open(&client, family.write());
        let expected = format!("PROXY TCP4 {} {} ", family.client(1), family.vip());
        assert!(
            session.header.as_ref().unwrap().starts_with(&expected),
            "{session:?}"
        );
        session.download();
        assert_eq!(hosts.balancers[2].stats().unwrap().packets("reply"), 0);

        // One port of a client leads to the same server through both services.
        let source = SocketAddr::new(family.client(1), 20_000);
        let mut same_port = vec![Session::over(
            client.enter(|| connect_from(source, family.write())),
        )];
        for host in ["kv/h1", "kv/h2"] {
            hosts.balancers[2].lb(&["drain", host]).unwrap();
        }
        same_port.push(Session::over(
            client.enter(|| connect_from(source, family.read())),
        ));
        for session in &mut same_port {
            session.assert_works();
            assert_eq!((session.server, session.seen_as), (0, family.client(1)));
        }
        hosts.balancers[2].lb(&["clear"]).unwrap();
        hosts.wait_until_connected(2);

        // A client on the server's host could not get its own packets back.
        let own = Session::open(hosts.host(0), family.write());
        assert_eq!((own.server, own.seen_as), (0, family.vip()));
        let other = Session::open(hosts.host(1), family.write());
        assert_eq!((other.server, other.seen_as), (0, family.nth_balancer(2)));

        // The sending balancer retries if the server refuses, and the delivering one selects nothing.
        hosts.servers[1] = None;
        firewall::drop_retransmitted_syns(&client).unwrap();
        for _ in 0..2 * HOSTS {
            assert_ne!(Session::open(&client, family.read()).server, 1);
        }
        let redispatched = |index: usize| {
            hosts.balancers[index]
                .stats()
                .unwrap()
                .packets("redispatched")
        };
        assert!(redispatched(2) > 0 && redispatched(1) == 0);
    }

    #[test]
    fn the_delivering_balancer_only_delivers_to_its_own_leader() {
        privileged!();
        let family = Family::V4;
        // The sending balancer may hear of the demotion before the promotion. Without a queue, it rejects
        // the client in between.
        let mut hosts = Hosts::start_with(Hook::Native, family, "direct", |configuration| {
            configuration.write_service += "queue_timeout = \"30s\"\n";
        });
        hosts.move_vip(2);
        // A peer that hangs does not delay the replication to another one.
        hosts.balancers[1].signal(Signal::STOP).unwrap();
        let replicas = hosts.open_to_each(hosts.lab.client());
        hosts.wait_for_connections(&[0], replicas.len());
        hosts.balancers[1].signal(Signal::CONT).unwrap();
        let session = Session::open(hosts.lab.client(), family.write());
        // The sending balancer does not notice the leader change.
        hosts.balancers[2].signal(Signal::STOP).unwrap();
        hosts.nodes[0].set_role(ReportedRole::replica(2));
        hosts.nodes[1].set_role(ReportedRole::leader(2));
        session.assert_reset();
        hosts.wait_for(0, "the new leader", |status| {
            status.targets(WRITE_SERVICE) == ["h1"]
        });
        let client = hosts.lab.client().clone();
        let attempt = client
            .background(move || TcpStream::connect_timeout(&family.write(), 3 * WAIT_TIMEOUT));
        let is_held = wait_until(WAIT_TIMEOUT, || {
            let stats = hosts.balancers[0].stats().unwrap();
            stats.packets("no_target") + stats.packets("queued") > 0
        });
        assert!(is_held && !attempt.is_finished());
        hosts.balancers[2].signal(Signal::CONT).unwrap();
        assert_eq!(Session::over(attempt.join().unwrap().unwrap()).server, 1);
    }
}

mod endurance {
    use super::*;

    #[test]
    fn a_returning_host_gets_the_idle_sessions_that_a_standby_has_opened() {
        privileged!();
        /// Longer than a balancer counts as forwarding after its last packet.
        const IDLE_TIME: Duration = Duration::from_secs(4);
        let mut hosts = Hosts::start(Hook::Tc, Family::V4, "nat");
        let mut sessions = Vec::new();
        for active in [1, 0] {
            hosts.move_vip(active);
            sessions.push(Session::open(hosts.lab.client(), hosts.family.write()));
            thread::sleep(IDLE_TIME);
        }
        assert!(hosts.balancers[2].terminate().unwrap().success());
        hosts.balancers[2].start_process().unwrap();
        hosts.wait_for_connections(&[2], sessions.len());
        hosts.move_vip(2);
        sessions.iter_mut().for_each(Session::assert_works);
    }

    #[test]
    fn with_nat_only_the_sessions_with_a_failed_host_end() {
        privileged!();
        check_moves_and_failures(Hook::Tc, Family::V4, "nat");
    }

    #[test]
    fn with_direct_delivery_only_the_sessions_with_a_failed_host_end() {
        privileged!();
        check_moves_and_failures(Hook::Native, Family::V6, "direct");
    }

    #[test]
    fn with_nat_it_does_not_matter_which_balancer_gets_a_packet() {
        privileged!();
        check_split_brain(Hook::Native, Family::V4, "nat");
        check_split_brain(Hook::Tc, Family::V6, "nat");
    }

    #[test]
    fn a_server_stays_reachable_while_its_own_balancer_restarts_or_is_stopped() {
        privileged!();
        let family = Family::V4;
        let mut hosts = Hosts::start(Hook::Tc, family, "direct");
        hosts.move_vip(2);
        let client = hosts.lab.client().clone();
        let mut session = Session::open(&client, family.write());
        for index in [0, 2] {
            hosts.balancers[index].kill().unwrap();
            assert_eq!(
                Session::open(&client, family.write()).seen_as,
                family.client(1)
            );
            hosts.balancers[index].start_process().unwrap();
            hosts.wait_until_connected(index);
            session.assert_works();
        }
        let accept_local = |hosts: &Hosts| {
            let path = format!("/proc/sys/net/ipv4/conf/{NIC}/accept_local");
            hosts.host(0).enter(|| fs::read_to_string(path).unwrap())
        };
        assert_eq!(accept_local(&hosts).trim(), "1");
        // As with `systemctl stop lb`, another process detaches the program.
        hosts.balancers[0].kill().unwrap();
        hosts.balancers[0].detach().unwrap();
        assert_eq!(accept_local(&hosts).trim(), "0");
        session.assert_reset();
        assert_eq!(Session::open(&client, family.write()).seen_as, family.vip());
    }
}
