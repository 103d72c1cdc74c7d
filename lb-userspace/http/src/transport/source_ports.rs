//! Keeps closed connections to servers from using up the source ports.
//!
//! After a FIN, the port stays in TIME_WAIT for a minute, so Linux's 28,232 ports only allow 470 connections
//! a second to one server. A RST frees the port at once, but some servers log it as an error.

use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use parking_lot::Mutex;

const TIME_WAIT: Duration = Duration::from_mins(1);

const PORT_RANGE: &str = "/proc/sys/net/ipv4/ip_local_port_range";
const DEFAULT_PORTS: usize = 28_232;

/// The FINs of one period may take this fraction of the ports. Those of two periods can be in TIME_WAIT
/// together, and `connect()` becomes slow once half of the ports are taken.
const FRACTION: usize = 8;

/// All threads and services draw from the same ports.
static FINS: LazyLock<Mutex<Fins>> = LazyLock::new(|| {
    let range = std::fs::read_to_string(PORT_RANGE).ok();
    let ports = range.as_deref().and_then(count_ports);
    Mutex::new(Fins::new(ports.unwrap_or(DEFAULT_PORTS), Instant::now()))
});

/// Returns true if a connection to this server may end with a FIN, and counts that FIN. Otherwise, the
/// caller must reset the connection.
pub(crate) fn admit_fin(server: SocketAddr) -> bool {
    FINS.lock().admit(server, Instant::now())
}

fn count_ports(range: &str) -> Option<usize> {
    let mut ends = range.split_whitespace().map(str::parse::<u16>);
    Some((ends.next()?.ok()?..=ends.next()?.ok()?).len())
}

/// The FINs of the present period, which lasts [`TIME_WAIT`].
struct Fins {
    limit: usize,
    period_start: Instant,
    /// A port is only taken for one destination.
    counts: HashMap<SocketAddr, usize>,
}

impl Fins {
    fn new(ports: usize, now: Instant) -> Self {
        Self {
            limit: ports / FRACTION,
            period_start: now,
            counts: HashMap::default(),
        }
    }

    fn admit(&mut self, server: SocketAddr, now: Instant) -> bool {
        if now.duration_since(self.period_start) >= TIME_WAIT {
            self.period_start = now;
            self.counts.clear();
        }
        let count = self.counts.entry(server).or_default();
        *count += 1;
        *count <= self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_with_many_connections_gets_resets() {
        let [busy, calm] = ["10.0.0.1:80", "10.0.0.2:80"].map(|it| it.parse().unwrap());
        let (ports, start) = (count_ports("32768\t60999\n").unwrap(), Instant::now());
        assert_eq!(ports, DEFAULT_PORTS);
        let (mut fins, mut admitted) = (Fins::new(ports, start), [0; 3]);
        for step in 0..300_000 {
            let now = start + TIME_WAIT / 100_000 * step;
            admitted[step as usize / 100_000] += usize::from(fins.admit(busy, now));
            // These are 50 a second.
            assert!(step % 33 != 0 || fins.admit(calm, now), "{step}");
        }
        assert_eq!(admitted, [3_529; 3]);
    }
}
