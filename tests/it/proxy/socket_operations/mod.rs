//! Runs random socket operations directly, through the kernel program and through the proxy. The
//! client and the server must see the same on all three paths.

mod script;

use std::hash::{DefaultHasher, Hasher as _};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::LazyLock;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, Spec, unacknowledged_bytes};
use lb_tests::privileged;
use lb_tests::wait::wait_until;
use rustix::net::sockopt::{Timeout, set_socket_linger, set_socket_timeout};
use rustix::net::{SendFlags, send};
use script::{Operation, Step};

use super::PROXY_MODE;
use crate::fixture::{Site, WAIT_TIMEOUT};

const SEEDS: u64 = 120;

/// Number of seeds that run at the same time, because most of their time is waiting.
const SEEDS_AT_ONCE: u64 = 20;

/// What an end sends. The length is a prime, so that a lost or repeated buffer shifts the pattern.
static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut bytes = vec![0; 100_003];
    fastrand::Rng::with_seed(0).fill(&mut bytes);
    bytes
});

/// The result of a step: the number and the hash of the bytes that it has read, and its error.
type Observation = (usize, u64, Option<ErrorKind>);

#[test]
fn both_ends_see_the_same_as_without_a_balancer() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let server = SocketAddr::new(Family::V4.node(1), 7000);
    let [kernel, proxy] = [9000, 9001].map(|port| SocketAddr::new(Family::V4.vip(), port));
    // The checks have their own port, so that the server only accepts the test's connections.
    let listen = |port| lab.node(1).enter(|| TcpListener::bind((server.ip(), port)));
    let (listener, _for_checks) = (listen(7000).unwrap(), listen(7001).unwrap());
    set_socket_timeout(&listener, Timeout::Recv, Some(WAIT_TIMEOUT)).unwrap();
    let tables = format!(
        r#"
[pool.p]
check = {{ type = "tcp", port = 7001, service_port = false, timeout = "60s", rise = 1 }}
server = ["{server}"]
[service.kernel]
listen = "{kernel}"
pool = "p"
route = "any"
[service.proxy]
listen = "{proxy}"
pool = "p"
route = "any"
{PROXY_MODE}
"#
    );
    let mut site = Site::builder()
        .lab(lab)
        .start_with(|configuration| configuration.read_service = tables);
    site.wait_for_status("waiting for the services", |status| {
        !status.targets("kernel").is_empty() && !status.targets("proxy").is_empty()
    });
    let open = |address| {
        let client = site.client().enter(|| TcpStream::connect(address));
        [client.unwrap(), listener.accept().unwrap().0]
    };
    for first in (0..SEEDS).step_by(SEEDS_AT_ONCE as usize) {
        let seeds = first..first + SEEDS_AT_ONCE;
        let cases = seeds.map(|seed| (seed, [server, kernel, proxy].map(open)));
        thread::scope(|scope| {
            for (seed, connections) in cases {
                scope.spawn(move || compare(seed, connections));
            }
        });
    }
    site.wait_for_proxied(0);
}

fn compare(seed: u64, connections: [[TcpStream; 2]; 3]) {
    let scripts = script::generate(seed);
    let [direct, kernel, proxy] = connections.map(|sockets| run(sockets, &scripts));
    for (path, seen) in [("the kernel program", kernel), ("the proxy", proxy)] {
        for (end, name) in ["client", "server"].into_iter().enumerate() {
            for (index, step) in scripts[end].iter().enumerate() {
                let (seen, direct) = (seen[end].get(index), direct[end].get(index));
                assert!(
                    seen == direct && direct.is_some_and(|direct| is_possible(*step, *direct)),
                    "seed {seed}, step {index} of the {name}: {seen:?} through {path}, \
                     {direct:?} directly\n{scripts:?}"
                );
            }
        }
    }
}

/// Returns false if a step has an error that only a faulty script can cause.
fn is_possible(step: Step, (.., error): Observation) -> bool {
    let may_be_reset = step.operation == Operation::ReadToEnd;
    error.is_none_or(|error| may_be_reset && error == ErrorKind::ConnectionReset)
}

/// Runs the steps of both ends, and returns what they have seen.
fn run([client, server]: [TcpStream; 2], scripts: &[Vec<Step>; 2]) -> [Vec<Observation>; 2] {
    let ((to_server, from_client), (to_client, from_server)) = (mpsc::channel(), mpsc::channel());
    thread::scope(|scope| {
        let server = scope.spawn(move || run_end(server, &scripts[1], (&to_client, &from_client)));
        let client = run_end(client, &scripts[0], (&to_server, &from_server));
        drop(to_server);
        [client, server.join().unwrap()]
    })
}

/// Runs steps until one fails. The channels have a message for each finished step.
fn run_end(
    socket: TcpStream,
    steps: &[Step],
    (own_steps, other_steps): (&Sender<()>, &Receiver<()>),
) -> Vec<Observation> {
    socket.set_nodelay(true).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let (mut socket, mut sent, mut finished) = (Some(socket), 0, 0);
    let mut seen = Vec::new();
    for &Step { operation, after } in steps {
        while finished < after && other_steps.recv().is_ok() {
            finished += 1;
        }
        let mut received = Vec::new();
        let result = execute(
            socket.as_ref().unwrap(),
            operation,
            &mut sent,
            &mut received,
        );
        socket.take_if(|_| matches!(operation, Operation::Close | Operation::Reset));
        let _ = own_steps.send(());
        let mut hasher = DefaultHasher::new();
        hasher.write(&received);
        let error = result.err().map(|error| error.kind());
        seen.push((received.len(), hasher.finish(), error));
        if error.is_some() {
            break;
        }
    }
    seen
}

fn execute(
    mut socket: &TcpStream,
    operation: Operation,
    sent: &mut usize,
    received: &mut Vec<u8>,
) -> io::Result<()> {
    let wait = |condition: &dyn Fn() -> bool| match wait_until(WAIT_TIMEOUT, condition) {
        true => Ok(()),
        false => Err(io::Error::from(ErrorKind::TimedOut)),
    };
    match operation {
        Operation::Write(length) => {
            let mut bytes = PATTERN[*sent % PATTERN.len()..].to_vec();
            while bytes.len() < length {
                bytes.extend_from_slice(&PATTERN);
            }
            *sent += length;
            socket.write_all(&bytes[..length])?;
        }
        Operation::WriteUrgent => _ = send(socket, b"!", SendFlags::OOB | SendFlags::NOSIGNAL)?,
        Operation::Read(length) => _ = socket.take(length as u64).read_to_end(received)?,
        Operation::ReadToEnd => _ = socket.read_to_end(received)?,
        Operation::WriteToEnd => wait(&|| send(socket, b"x", SendFlags::NOSIGNAL).is_err())?,
        Operation::HalfClose => socket.shutdown(Shutdown::Write)?,
        Operation::WaitForByte => _ = socket.peek(&mut [0])?,
        Operation::Close | Operation::Reset => {
            // A RST discards the other bytes.
            wait(&|| unacknowledged_bytes(socket) == 0)?;
            let linger = (operation == Operation::Reset).then_some(Duration::ZERO);
            set_socket_linger(socket, linger)?;
        }
    }
    Ok(())
}
