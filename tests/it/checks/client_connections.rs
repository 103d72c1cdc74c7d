//! Tests how the health checks of a server and its client connections affect each other: when the
//! health endpoint restarts, when the server accepts no clients for a while, and when it limits
//! connections per client address.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::{fs, thread};

use lb_tests::balancer::{Balancer, Configuration, Status, WRITE_SERVICE};
use lb_tests::cluster::{API_PORT, HEALTH_PORT};
use lb_tests::fake::{Server, echo};
use lb_tests::lab::{Lab, NIC, Spec, address};
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::WAIT_TIMEOUT;

/// Sends a command on an open connection and returns true if there is an answer.
fn is_alive(mut session: &TcpStream) -> bool {
    let mut answer = [0; 4];
    let result = session.write_all(b"ruok");
    result
        .and_then(|()| session.read_exact(&mut answer))
        .is_ok()
}

fn connect(lab: &Lab) -> io::Result<TcpStream> {
    let session = lab.client().enter(|| TcpStream::connect(address::WRITE))?;
    session.set_read_timeout(Some(WAIT_TIMEOUT))?;
    Ok(session)
}

#[test]
fn connections_survive_a_restart_of_the_health_endpoint() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let serve_health = || {
        let at = (address::node(1), HEALTH_PORT);
        let respond_ok = |mut stream: TcpStream| {
            let _ = stream.read(&mut [0; 4096])?;
            stream.write_all(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")
        };
        Server::start(lab.node(1), at, respond_ok).unwrap()
    };
    let health_endpoint = serve_health();
    let service = Server::echo(lab.node(1), (address::node(1), API_PORT)).unwrap();
    let configuration = Configuration {
        check: r#"interval = "100ms", rise = 1, fall = 1000"#.to_owned(),
        ..Configuration::for_nodes(&lab)
    };
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    balancer
        .wait_for_status("lb is ready", WAIT_TIMEOUT, has_target)
        .unwrap();
    let session = connect(&lab).unwrap();
    assert!(is_alive(&session));

    drop(health_endpoint);
    let detail =
        format!("connection refused at port {HEALTH_PORT}, service port {API_PORT} accepts");
    let is_shown = || balancer.lb(&["explain", "n1"]).unwrap().contains(&detail);
    assert!(
        wait_until(WAIT_TIMEOUT, is_shown),
        "{:?}",
        balancer.lb(&["explain", "n1"])
    );
    assert!(is_alive(&session));
    let health_endpoint = serve_health();
    let is_healthy = || balancer.lb(&["explain", "n1"]).unwrap().contains("L7OK");
    assert!(wait_until(WAIT_TIMEOUT, is_healthy));
    assert!(is_alive(&session));

    // Both ports refuse connections, so writes stop. The session continues until `fall` is reached.
    drop(health_endpoint);
    drop(service);
    wait_for_target(&mut balancer, false);
    assert!(is_alive(&session));
    let _servers = (
        serve_health(),
        Server::echo(lab.node(1), (address::node(1), API_PORT)).unwrap(),
    );
    wait_for_target(&mut balancer, true);
    assert!(is_alive(&session));
}

#[test]
fn connections_survive_a_full_listen_queue_and_an_error_status_until_fall() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let status = Arc::new(AtomicU16::new(200));
    let served_status = Arc::clone(&status);
    let respond = move |mut stream: TcpStream| {
        let _ = stream.read(&mut [0; 4096])?;
        let status = served_status.load(Ordering::Relaxed);
        write!(stream, "HTTP/1.0 {status} X\r\nContent-Length: 0\r\n\r\n")
    };
    let _health = Server::start(lab.node(1), (address::node(1), HEALTH_PORT), respond).unwrap();
    let listener = lab
        .node(1)
        .enter(|| TcpListener::bind((address::node(1), API_PORT)));
    let listener = listener.unwrap();
    let configuration = Configuration {
        check: r#"interval = "100ms", fast_interval = "100ms", rise = 1, fall = 20"#.to_owned(),
        ..Configuration::for_nodes(&lab)
    };
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    wait_for_target(&mut balancer, true);
    let session = connect(&lab).unwrap();
    // Skip connections of checks, which send nothing.
    (&session).write_all(b"?").unwrap();
    let mut accepted = listener.incoming().flatten();
    let served = accepted.find(|mut stream| stream.read_exact(&mut [0]).is_ok());
    thread::spawn(move || echo(served.unwrap()));

    // With a backlog of 0, one connection fills the listen queue.
    rustix::net::listen(&listener, 0).unwrap();
    let _queued = connect(&lab);
    wait_for_target(&mut balancer, false);
    assert!(is_alive(&session));
    rustix::net::listen(&listener, 1000).unwrap();
    wait_for_target(&mut balancer, true);

    status.store(503, Ordering::Relaxed);
    wait_for_target(&mut balancer, false);
    assert!(is_alive(&session));
    assert!(wait_until(WAIT_TIMEOUT, || !is_alive(&session)));
}

fn wait_for_target(balancer: &mut Balancer, expected: bool) {
    let is_expected = |status: &Status| has_target(status) == expected;
    balancer
        .wait_for_status("the write target", WAIT_TIMEOUT, is_expected)
        .unwrap();
}

fn has_target(status: &Status) -> bool {
    status.targets(WRITE_SERVICE) == ["n1"]
}

/// The numbers of open connections and of answers for each client address.
#[derive(Default)]
struct Clients {
    open: BTreeMap<IpAddr, usize>,
    answers: BTreeMap<IpAddr, usize>,
}

/// The server's limit. It imitates ZooKeeper's `maxClientCnxns`, which is 60 by default.
const CONNECTIONS_PER_ADDRESS: usize = 12;

/// Answers `imok`, on up to [`CONNECTIONS_PER_ADDRESS`] connections per client address.
fn serve(mut stream: TcpStream, clients: &Mutex<Clients>) -> io::Result<()> {
    let clients = || clients.lock().unwrap_or_else(PoisonError::into_inner);
    let client = stream.peer_addr()?.ip();
    {
        let mut clients = clients();
        let open = clients.open.entry(client).or_default();
        if *open == CONNECTIONS_PER_ADDRESS {
            return Ok(());
        }
        *open += 1;
    }
    while let Ok(()) = stream.read_exact(&mut [0; 4]) {
        if stream.write_all(b"imok").is_err() {
            break;
        }
        *clients().answers.entry(client).or_default() += 1;
    }
    *clients().open.entry(client).or_default() -= 1;
    Ok(())
}

#[test]
fn checks_work_when_clients_reach_the_servers_limit_per_address() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let clients = Arc::new(Mutex::new(Clients::default()));
    let server_clients = Arc::clone(&clients);
    let at = SocketAddr::from((address::node(1), API_PORT));
    let _server = Server::start(lab.node(1), at, move |stream| {
        serve(stream, &server_clients)
    })
    .unwrap();
    let configuration = |snat: &str| {
        format!(
            r#"interface = "{NIC}"
{snat}
[pool.keeper]
server = [{{ name = "n1", address = "{at}" }}]
check = {{ type = "tcp", send = "ruok", expect = "imok", interval = "100ms", timeout = "2s", rise = 1 }}
[service.{WRITE_SERVICE}]
listen = "{}"
pool = "keeper"
route = "any"
"#,
            address::WRITE
        )
    };
    let mut balancer = Balancer::with_configuration(&lab, &configuration("")).unwrap();
    balancer.start_process().unwrap();
    balancer
        .wait_for_status("lb is ready", WAIT_TIMEOUT, has_target)
        .unwrap();
    // The clients use up the server's limit, so the health checks fail. Clients that lose their
    // connection reconnect, so a check eventually fails while the agent counts many open
    // connections. The agent then logs the advice to set another SNAT address.
    let mut sessions = Vec::new();
    let is_advice_logged = || {
        sessions.retain(is_alive);
        sessions.extend((sessions.len()..CONNECTIONS_PER_ADDRESS).flat_map(|_| connect(&lab)));
        let log = balancer.output();
        log.contains("if the server limits connections per address, set another address in [snat]")
    };
    assert!(
        wait_until(WAIT_TIMEOUT, is_advice_logged),
        "{}",
        balancer.output()
    );
    drop(sessions);
    assert!(balancer.terminate().unwrap().success());

    // Follow the advice. The VIP is the only other address that the host has.
    let snat = format!(
        "snat = {{ address = \"{}\", ports = \"10000-32767\" }}",
        address::VIP
    );
    fs::write(balancer.configuration(), configuration(&snat)).unwrap();
    balancer.start_process().unwrap();
    balancer
        .wait_for_status("lb is ready", WAIT_TIMEOUT, has_target)
        .unwrap();
    let sessions: Vec<TcpStream> = (0..CONNECTIONS_PER_ADDRESS)
        .map(|_| connect(&lab).unwrap())
        .collect();
    assert!(sessions.iter().all(is_alive));
    let answered_checks = || {
        let clients = clients.lock().unwrap_or_else(PoisonError::into_inner);
        let balancer_address = IpAddr::from(address::BALANCER);
        clients.answers.get(&balancer_address).copied().unwrap_or(0)
    };
    let before = answered_checks();
    assert!(wait_until(WAIT_TIMEOUT, || answered_checks() >= before + 10));
    assert!(sessions.iter().all(is_alive));
}
