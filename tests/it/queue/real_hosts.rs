//! Tests the queue with what real hosts add: NAT, firewalls, lost SYNs and long waits.

use std::fs;
use std::process::Command;

use lb_tests::lab::Namespace;

use super::*;

/// Sets the only rule of a second firewall of `host`, at this hook of netfilter.
fn filter(host: &Namespace, hook: &str, rule: &str) {
    let rules = format!(
        "add table inet test
        delete table inet test
        table inet test {{
            chain test {{
                type filter hook {hook} priority filter
                {rule}
            }}
        }}"
    );
    firewall::load(host, &rules).unwrap();
}

impl Site {
    /// Makes the client's next SYNs come too late, as after a long wait.
    fn stop_client_syns(&self) {
        filter(self.lab.client(), "output", "tcp flags syn / syn,ack drop");
    }
}

test_each_data_path!(clients_behind_a_nat_wait_in_a_full_queue);

fn clients_behind_a_nat_wait_in_a_full_queue(path: DataPath) {
    let service = format!("max_queue = {CLIENTS}\n{QUEUE}");
    let mut site = site_with_queue(path, Hook::Tc, Family::V4, &service);
    site.depose(2);
    let answers = site.connect_during(|| {
        site.set_role(2, ReportedRole::leader(2));
    });
    assert_eq!(answers, vec![Ok(2); CLIENTS]);
    let stats = site.balancer.stats().unwrap();
    assert_eq!(stats.packets("stray_reset"), 0);
    assert_eq!(stats.packets("opened"), CLIENTS as u64);
}

#[test]
fn a_connection_waits_if_its_server_gets_full_during_the_handshake() {
    privileged!();
    let service = format!("max_connections = 1\n{QUEUE}");
    let site = site_with_queue(DataPath::Kernel, Hook::Tc, Family::V4, &service);
    let loses_acks = "tcp sport 20000 tcp flags ack / syn,ack drop";
    filter(site.client(), "output", loses_acks);
    let connect = || Connection::open_from(20_000, site.family().write(), WAIT_TIMEOUT);
    let mut slow = site.client().enter(connect).unwrap();
    let other_port = (site.family().unspecified(), 20_001).into();
    let connect = || ServerConnection::connect(other_port, site.family().write());
    let fast = site.client().enter(connect).unwrap();

    filter(site.client(), "output", "");
    slow.send("GET", "/whoami", None).unwrap();
    site.wait_for_packets("queued", 1);
    fast.abort();
    assert_eq!(slow.receive().unwrap().status, 200);
    site.expect_no_refusals();
}

#[test]
fn after_a_refusal_by_rst_or_icmp_a_connection_waits_for_the_next_leader() {
    privileged!();
    for (hook, family) in [(Hook::Native, Family::V4), (Hook::Tc, Family::V6)] {
        let site = site_with_queue(DataPath::Kernel, hook, family, QUEUE);
        for (old, new, refusal) in [(1, 2, "tcp reset"), (2, 1, "icmpx admin-prohibited")] {
            let old_leader = site.lab.node(old);
            old_leader.set_sysctl("ipv4/icmp_ratelimit", "0").unwrap();
            old_leader.set_sysctl("ipv6/icmp/ratelimit", "0").unwrap();
            // Health checks come from the same address, but from ports above those of the client.
            let port = 20_000 + old as u16;
            let rule = format!("tcp sport {port} reject with {refusal}");
            filter(old_leader, "input", &rule);
            let withheld = site.balancer.stats().unwrap().packets("refusal_withheld");
            let term = 1 + old as u64;
            let (client, service) = (site.lab.client(), site.family().write());
            let answer = thread::scope(|scope| {
                let connect = || request_node_id_from_port(service, port);
                let waiting = scope.spawn(move || client.enter(connect));
                site.wait_for_packets("refusal_withheld", withheld + 1);
                // From now on, only `lb` can repeat the SYN.
                site.stop_client_syns();
                site.set_role(old, ReportedRole::replica(term));
                site.set_role(new, ReportedRole::leader(term));
                waiting.join().unwrap()
            });
            assert_eq!(answer, Ok(new as u64), "{hook:?} {family:?} {refusal}");
            filter(client, "output", "");
            assert_eq!(firewall::dropped_packets(client).unwrap(), 0);
        }
    }
}

#[test]
fn the_syn_is_repeated_until_the_server_answers() {
    privileged!();
    let mut site = site_with_queue(DataPath::Kernel, Hook::Tc, Family::V4, QUEUE);
    site.depose(2);
    // A full listen queue drops SYNs in the same way.
    filter(site.lab.node(2), "input", "tcp sport 20000 drop");
    let (client, service) = (site.lab.client(), site.family().write());
    let answer = thread::scope(|scope| {
        let waiting = scope.spawn(|| client.enter(|| request_node_id_from_port(service, 20_000)));
        site.wait_for_packets("queued", 1);
        site.stop_client_syns();
        site.set_role(2, ReportedRole::leader(2));
        site.wait_for_packets("syn_unanswered", 2);
        filter(site.lab.node(2), "input", "");
        waiting.join().unwrap()
    });
    assert_eq!(answer, Ok(2));
}

#[test]
fn the_wait_does_not_count_as_round_trip_time() {
    privileged!();
    const WAIT: Duration = Duration::from_secs(2);
    // If the agent reads a SYN late, it cannot tell the client's clock, and removes the timestamp.
    let round_trip_ms = (0..5).find_map(|_| round_trip_ms_after(WAIT));
    let round_trip_ms = round_trip_ms.expect("the client never has a round-trip time");
    assert!(round_trip_ms < WAIT.as_millis() as f64, "{round_trip_ms}");
}

/// Returns the round-trip time that a client measures if it has to wait in the queue.
fn round_trip_ms_after(wait: Duration) -> Option<f64> {
    let mut site = site_with_queue(DataPath::Kernel, Hook::Native, Family::V4, QUEUE);
    site.depose(2);
    let (client, service) = (site.lab.client(), site.family().write());
    let _connection = thread::scope(|scope| {
        let waiting = scope.spawn(|| client.enter(|| TcpStream::connect(service)));
        site.wait_for_packets("queued", 2);
        site.stop_client_syns();
        thread::sleep(wait);
        site.set_role(2, ReportedRole::leader(2));
        waiting.join().unwrap().unwrap()
    });
    let sockets = client.enter(|| Command::new("ss").arg("-tin").output().unwrap());
    let sockets = String::from_utf8(sockets.stdout).unwrap();
    let mut words = sockets.split_whitespace();
    let times = words.find_map(|word| word.strip_prefix("rtt:")?.split_once('/'));
    Some(times?.0.parse().unwrap())
}

#[test]
fn if_the_queue_cannot_start_clients_are_rejected_and_lb_is_not_ready() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let address = lab.node_address(Family::V4, 1);
    let _node = FakeNode::start(lab.node(1), 1, address, ReportedRole::replica(1)).unwrap();
    let mut configuration = patient_configuration(&lab, Family::V4);
    // Without retries and without a queue, the agent does not load the program of the queue.
    configuration.read_service = "retries = 0".to_owned();
    let balancer = Balancer::start(&lab, &configuration).unwrap();
    let is_ready = || balancer.lb(&["ready"]).is_ok();
    assert!(wait_until(WAIT_TIMEOUT, is_ready));
    // This limit is enough for checks and commands, but not for the maps of the queue.
    let files = fs::read_dir(format!("/proc/{}/fd", balancer.pid().unwrap())).unwrap();
    let limit = files.count() as u64 + 30;
    balancer.limit_open_files(Some(limit)).unwrap();
    configuration.write_service = "queue_timeout = \"10m\"".to_owned();
    balancer.write(&configuration).unwrap();
    balancer.reload().unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || !is_ready()));
    let status = balancer.lb(&["status"]).unwrap();
    let first_line = status.lines().next().unwrap();
    assert!(
        first_line.ends_with("not ready") && status.contains("problem: The queue does not work"),
        "{status}"
    );
    let answer = lab.nat_client().enter(|| request_node_id(address::WRITE));
    assert_eq!(answer, Err(Failure::Refused));
    balancer.limit_open_files(None).unwrap();
    assert!(wait_until(WAIT_TIMEOUT, is_ready));
}
