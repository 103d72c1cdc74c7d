//! Measures the minimum cost of TCP checks: a loop that only opens and resets connections, at the
//! same rate as `lb`.

use std::fs;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use rustix::net::{connect, getpeername, socket_with};

/// Number of batches per second, as in `lb`.
const BATCHES: usize = 50;

/// Connects to each of `servers` once per second for the time `window`. Returns the CPU usage of
/// the calling thread, as a share of one core.
pub(super) fn cpu_share(servers: &[SocketAddr], window: Duration) -> Result<f64> {
    let batches = servers.chunks(servers.len().div_ceil(BATCHES));
    let batch_interval = Duration::from_secs(1) / batches.len() as u32;
    let mut open = Vec::new();
    let (mut attempted, mut connected) = (0, 0);
    let (started, before) = (Instant::now(), cpu_seconds()?);
    let mut due = started;
    for batch in batches.cycle() {
        // Dropping the sockets resets their connections, because the linger time is 0.
        let answered = open.drain(..).filter(|socket| getpeername(socket).is_ok());
        connected += answered.count();
        if due - started >= window {
            break;
        }
        for server in batch {
            open.push(probe_port(server)?);
        }
        attempted += batch.len();
        due += batch_interval;
        thread::sleep(due.saturating_duration_since(Instant::now()));
    }
    let share = (cpu_seconds()? - before) / started.elapsed().as_secs_f64();
    ensure!(
        connected * 10 >= attempted * 9,
        "only {connected} of {attempted} connections succeeded"
    );
    Ok(share)
}

/// Sends a SYN, but not the last ACK of the handshake, as `lb` does.
fn probe_port(server: &SocketAddr) -> Result<OwnedFd> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)?;
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    sockopt::set_tcp_quickack(&socket, false)?;
    match connect(&socket, server) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket),
        Err(error) => Err(error).with_context(|| format!("cannot connect to {server}")),
    }
}

/// Returns the CPU time of the calling thread in seconds. `schedstat` has a resolution of
/// nanoseconds, unlike `stat`.
fn cpu_seconds() -> Result<f64> {
    let text = fs::read_to_string("/proc/thread-self/schedstat")?;
    let nanoseconds = text.split(' ').next().and_then(|field| field.parse().ok());
    let nanoseconds: u64 = nanoseconds.context("no CPU time of the thread")?;
    Ok(Duration::from_nanos(nanoseconds).as_secs_f64())
}
