//! Tests local clients of a service with a queue. If they cannot have a server at once, `connect()`
//! sends them to the proxy, in which they wait.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Mutex;
use std::thread;

use lb_tests::lab::ThreadCgroup;

use super::*;
use crate::queue::QUEUE;

/// The default port of the agent's web page.
const WEB_PORT: u16 = 8404;

/// Starts a site whose write service has a queue, and no server.
fn site_without_leader(family: Family, service_settings: &str) -> Site {
    let mut site = site_as_service(family, service_settings);
    site.wait_for_queue();
    site.depose(2);
    site
}

/// Connects and sends a request, but does not wait for the response.
pub(super) fn send_request(namespace: &Namespace, target: impl Into<SocketAddr>) -> Connection {
    let target = target.into();
    let mut connection = namespace
        .enter(|| Connection::open(target, WAIT_TIMEOUT))
        .unwrap();
    connection.send("GET", "/whoami", None).unwrap();
    connection
}

pub(super) fn expect_answer(connection: &mut Connection, node: u64) {
    assert_eq!(connection.receive().unwrap().json()["node"], node);
}

impl Site {
    fn wait_for_waiting(&mut self, count: usize) {
        let what = format!("waiting for {count} clients in the queue");
        self.wait_for_status(&what, |status| status.waiting() == count as u64);
    }
}

#[test]
fn clients_in_any_namespace_wait_for_the_next_leader_and_are_reset_when_it_is_deposed() {
    privileged!(LocalClients);
    let mapped = SocketAddr::new(WRITE.ip().to_ipv6_mapped().into(), WRITE.port());
    for (family, targets) in [
        (Family::V4, vec![WRITE.into(), mapped]),
        (Family::V6, vec![Family::V6.write()]),
    ] {
        let mut site = site_without_leader(family, QUEUE);
        let mut clients = Vec::new();
        for namespace in site.namespaces() {
            for &target in &targets {
                let client = send_request(namespace, target);
                assert_eq!(client.peer_address().unwrap(), target);
                clients.push((client, target));
            }
        }
        site.wait_for_waiting(clients.len());
        site.set_role(2, ReportedRole::leader(2));
        for (client, target) in &mut clients {
            expect_answer(client, 2);
            assert_eq!(client.peer_address().unwrap(), *target);
        }
        site.wait_for_proxied(clients.len() as u64);
        let counted = site.balancer.stats().unwrap().service(WRITE_SERVICE);
        assert_eq!(
            (counted.connections, counted.refused),
            (clients.len() as u64, 0)
        );
        assert_eq!(site.balancer.flows().unwrap().total, clients.len() as u64);

        site.set_role(2, ReportedRole::replica(3));
        site.set_role(1, ReportedRole::leader(3));
        expect_reset(clients.into_iter().map(|(client, _)| client).collect());
        site.wait_for_proxied(0);
        site.wait_until_all_closed();
    }
}

#[test]
fn clients_that_need_not_wait_stay_direct_and_survive_the_agent() {
    privileged!(LocalClients);
    let mut site = site(Family::V4, QUEUE);
    site.wait_for_queue();
    let mut sessions = site.sessions(READ.into());
    site.depose(2);
    let mut waiting = send_request(site.lab.balancer(), WRITE);
    site.wait_for_waiting(1);
    site.set_role(1, ReportedRole::leader(2));
    expect_answer(&mut waiting, 1);
    drop(waiting);
    // Shortly after the queue has become empty, new clients may still pass through it.
    let mut writers = Vec::new();
    let are_direct = wait_until(WAIT_TIMEOUT, || {
        writers = site.sessions(WRITE.into());
        site.balancer.status().unwrap().proxied == 0
    });
    assert!(are_direct, "new connections are still proxied");
    sessions.extend(writers);
    site.balancer.kill().unwrap();
    for session in &mut sessions {
        assert_eq!(session.request("GET", "/whoami", None).unwrap().status, 200);
    }
}

#[test]
fn clients_wait_until_a_pause_ends() {
    privileged!(LocalClients);
    let mut site = site(Family::V4, "");
    site.lb_output(&["pause", WRITE_SERVICE, "--timeout", "1m"]);
    let clients = site
        .namespaces()
        .map(|namespace| send_request(namespace, WRITE));
    site.wait_for_waiting(clients.len());
    site.lb_output(&["resume", WRITE_SERVICE]);
    for mut client in clients {
        expect_answer(&mut client, 1);
    }
    site.expect_no_refusals();
}

#[test]
fn a_client_is_reset_after_the_timeout_of_the_queue() {
    privileged!(LocalClients);
    let mut site = site_without_leader(Family::V4, "queue_timeout = \"500ms\"");
    let begun = Instant::now();
    let answer = site.lab.balancer().enter(|| request_node_id(WRITE));
    assert_eq!(answer, Err(Failure::Reset));
    assert!(begun.elapsed().as_millis() >= 500);
    site.wait_for_status("the rejection is counted", |status| {
        let mut queues = status.services.iter().flat_map(|service| &service.queue);
        queues.any(|queue| queue.rejected == 1)
    });
}

/// The limit is one connection, so the clients get their answers in the order of their admission.
#[test]
fn local_and_remote_clients_wait_in_one_order_for_one_limit() {
    privileged!(LocalClients);
    const CLIENTS: usize = 6;
    let cgroup = ThreadCgroup::new().unwrap();
    let mut site = Site::start(|configuration| {
        configuration.top = format!("cgroup = \"{}\"", cgroup.path());
        configuration.write_service =
            format!("local_clients = \"connect\"\nmax_connections = 1\n{QUEUE}");
    });
    site.wait_for_queue();
    let mut first = site.connect().unwrap();
    first.ping().unwrap();
    let (local, remote) = (site.lab.balancer().clone(), site.client().clone());
    let order = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for number in 0..CLIENTS {
            let (cgroup, local, remote, order) = (&cgroup, &local, &remote, &order);
            scope.spawn(move || {
                let mut connection = match number % 2 {
                    0 => cgroup.enter(|| send_request(local, WRITE)),
                    _ => send_request(remote, WRITE),
                };
                expect_answer(&mut connection, 1);
                order.lock().unwrap().push(number);
            });
            site.wait_for_waiting(number + 1);
        }
        drop(first);
    });
    assert_eq!(order.into_inner().unwrap(), Vec::from_iter(0..CLIENTS));
    site.wait_until_all_closed();
    site.expect_no_refusals();
}

#[test]
fn a_connection_that_has_waited_counts_against_the_limit_of_the_kernel() {
    privileged!(LocalClients);
    let mut site = site_without_leader(Family::V4, &format!("max_connections = 1\n{QUEUE}"));
    let mut proxied = send_request(site.lab.balancer(), WRITE);
    site.wait_for_waiting(1);
    site.set_role(1, ReportedRole::leader(2));
    expect_answer(&mut proxied, 1);
    // Without a queue, only the kernel decides about the next client.
    let file = site.balancer.configuration();
    fs::write(file, fs::read_to_string(file).unwrap().replace(QUEUE, "")).unwrap();
    site.balancer.reload().unwrap();
    let request = |site: &Site| site.lab.balancer().enter(|| request_node_id(WRITE));
    assert_eq!(request(&site), Err(Failure::Refused));
    assert_eq!(proxied.request("GET", "/whoami", None).unwrap().status, 200);

    // The connection ends with the agent, and the next agent must not count it.
    site.restart();
    site.wait_for_writer(Some(1));
    assert!(wait_until(WAIT_TIMEOUT, || request(&site) == Ok(1)));
}

#[test]
fn without_an_agent_clients_are_refused() {
    privileged!(LocalClients);
    let mut site = site_without_leader(Family::V4, QUEUE);
    site.balancer.kill().unwrap();
    for namespace in site.namespaces() {
        let answer = namespace.enter(|| request_node_id(WRITE));
        assert_eq!(answer, Err(Failure::Refused));
    }
    site.balancer.start_process().unwrap();
    site.wait_for_queue();
    let mut client = send_request(site.lab.balancer(), WRITE);
    site.wait_for_waiting(1);
    site.set_role(2, ReportedRole::leader(2));
    expect_answer(&mut client, 2);
}

#[test]
fn a_restart_with_a_descriptor_store_keeps_clients_that_wait_or_have_waited() {
    privileged!(LocalClients);
    let mut site = Site::builder()
        .local_clients_only()
        .with_descriptor_store()
        .start_with(|configuration| configuration.write_service = QUEUE.to_owned());
    site.wait_for_queue();
    site.depose(2);
    let mut client = send_request(site.lab.balancer(), WRITE);
    site.wait_for_waiting(1);
    let restart = |site: &mut Site| {
        assert!(site.balancer.terminate().unwrap().success());
        site.balancer.start_process().unwrap();
    };
    restart(&mut site);
    site.wait_for_waiting(1);
    site.set_role(2, ReportedRole::leader(2));
    expect_answer(&mut client, 2);
    restart(&mut site);
    site.wait_for_writer(Some(2));
    client.send("GET", "/whoami", None).unwrap();
    expect_answer(&mut client, 2);
    assert_eq!(site.writer_connections(), 1);
    drop(client);
    site.wait_until_all_closed();
}

#[test]
fn clients_that_arrive_during_a_restart_wait_and_no_counter_drops() {
    privileged!(LocalClients);
    let mut site = Site::builder()
        .local_clients_only()
        .with_descriptor_store()
        .start_with(|configuration| {
            configuration.write_service = format!("local_clients = \"proxy\"\n{QUEUE}");
        });
    site.wait_for_queue();
    expect_answer(&mut send_request(site.lab.balancer(), WRITE), 1);
    site.wait_until_all_closed();
    let counters = |site: &Site| {
        let stats: serde_json::Value = site.balancer.query("stats").unwrap();
        let targets = stats["targets"].as_array().unwrap().iter();
        let keys = ["connections", "bytes_in", "bytes_out"];
        Vec::from_iter(targets.map(|target| keys.map(|key| target[key].as_u64().unwrap())))
    };
    let before = counters(&site);
    assert!(site.balancer.terminate().unwrap().success());
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    assert_eq!(counters(&site), before);

    site.depose(2);
    assert!(site.balancer.terminate().unwrap().success());
    let clients = site
        .namespaces()
        .map(|namespace| send_request(namespace, WRITE));
    site.balancer.start_process().unwrap();
    site.wait_for_waiting(clients.len());
    site.set_role(2, ReportedRole::leader(2));
    for mut client in clients {
        expect_answer(&mut client, 2);
    }
}

/// Such a client would bypass the access rules of the service, and the host's firewall for its port.
#[test]
fn a_client_that_connects_directly_to_the_port_for_waiting_clients_reaches_no_server() {
    privileged!(LocalClients);
    let mut site = site_without_leader(Family::V4, QUEUE);
    let mut waiting = send_request(site.lab.balancer(), WRITE);
    site.wait_for_waiting(1);
    site.set_role(2, ReportedRole::leader(2));
    expect_answer(&mut waiting, 2);

    // The agent is the only program on its host.
    let ss = || Command::new("ss").arg("-Hltn").output().unwrap();
    let listeners = String::from_utf8(site.lab.balancer().enter(ss).stdout).unwrap();
    let port_of = |line: &str| {
        line.split_whitespace()
            .nth(3)?
            .rsplit(':')
            .next()?
            .parse()
            .ok()
    };
    let ports: Vec<u16> = listeners.lines().filter_map(port_of).collect();
    let mut accepted = 0;
    for port in ports.into_iter().filter(|&port| port != WEB_PORT) {
        for (namespace, ip) in [
            (site.lab.balancer(), [127, 0, 0, 1].into()),
            (site.lab.balancer(), Family::V4.balancer()),
            (site.lab.client(), Family::V4.balancer()),
        ] {
            match namespace.enter(|| request_node_id((ip, port))) {
                Err(Failure::Refused) => {}
                Err(Failure::Reset | Failure::Closed) => accepted += 1,
                answer => panic!("{ip}, port {port}: {answer:?}"),
            }
        }
    }
    assert!(accepted > 0, "the port was not found: {listeners}");
    assert_eq!(
        site.balancer
            .stats()
            .unwrap()
            .service(WRITE_SERVICE)
            .connections,
        1
    );
}
