//! Simulates a congested link: packets of a namespace wait behind other datagrams on a slow link.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::net::sockopt::set_socket_send_buffer_size;

use crate::lab::{NIC, Namespace};

/// Rate of the link.
const RATE: &str = "1mbit";
/// Burst size in bytes: one full frame.
const BURST: &str = "1600";
/// Size of the queue in bytes. It is large enough that the queue never fills up.
const LIMIT: &str = "100000";
/// Payload of a datagram, which occupies the link for 11 ms.
const DATAGRAM: [u8; 1400] = [0; 1400];
/// Size of the send buffer: one or two datagrams are queued at a time, and none is lost.
const BUFFER: usize = 4096;
/// Port of the discard service (RFC 863).
const DISCARD: u16 = 9;
/// The congestion ends after this time, even if the [`Congestion`] is not dropped.
const DURATION_MAX: Duration = Duration::from_secs(120);

/// A congested link. Dropping it ends the congestion.
#[derive(Debug)]
pub struct Congestion {
    namespace: Namespace,
    stop: Arc<AtomicBool>,
    sender: Option<JoinHandle<()>>,
}

impl Congestion {
    /// Congests outgoing traffic of `namespace` with datagrams to `destination`.
    pub fn start(namespace: &Namespace, destination: IpAddr) -> Result<Self> {
        let shaping = ["tbf", "rate", RATE, "burst", BURST, "limit", LIMIT];
        tc(
            namespace,
            &[&["add", "dev", NIC, "root"], &shaping[..]].concat(),
        )?;
        let stop = Arc::new(AtomicBool::new(false));
        let mut congestion = Self {
            namespace: namespace.clone(),
            stop: Arc::clone(&stop),
            sender: None,
        };
        let socket = namespace.enter(|| UdpSocket::bind(("0.0.0.0", 0)))?;
        set_socket_send_buffer_size(&socket, BUFFER)?;
        congestion.sender = Some(std::thread::spawn(move || {
            let end = Instant::now() + DURATION_MAX;
            while !stop.load(Ordering::Relaxed) && Instant::now() < end {
                // Blocks until the link has sent a previous datagram.
                let _ = socket.send_to(&DATAGRAM, SocketAddr::new(destination, DISCARD));
            }
        }));
        Ok(congestion)
    }
}

impl Drop for Congestion {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(sender) = self.sender.take() {
            let _ = sender.join();
        }
        // Ignore errors: the link is removed with the lab anyway.
        let _ = tc(&self.namespace, &["del", "dev", NIC, "root"]);
    }
}

/// Runs `tc qdisc` in a namespace.
fn tc(namespace: &Namespace, arguments: &[&str]) -> Result<()> {
    let mut command = Command::new("tc");
    command
        .args(["-n", namespace.name(), "qdisc"])
        .args(arguments);
    let output = command
        .output()
        .context("cannot start `tc` (package iproute2)")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}", stderr.trim());
    Ok(())
}
