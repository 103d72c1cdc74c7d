//! Records the roles of the nodes through their `/watch` API: which node is the leader, in which
//! term, and since when. This separates the time of the election from everything that follows it.

use std::io::{self, BufRead as _, BufReader, ErrorKind, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::event_log::{EventLog, Listener, READ_TIMEOUT};
use lb_lab::cluster;
use lb_lab::lab::Lab;

/// Pause between two connection attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A role report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoleReport {
    /// ID of the node.
    pub node: usize,
    /// The node is the leader.
    pub leads: bool,
    /// Term of the node.
    pub term: u64,
}

/// Watches all nodes until it is dropped.
#[derive(Debug)]
pub struct NodeWatcher(EventLog<RoleReport>);

impl NodeWatcher {
    /// Starts to watch the nodes from the client's namespace.
    pub fn start(lab: &Lab) -> Self {
        let mut event_log = EventLog::empty();
        for node in 1..=lab.nodes().len() {
            event_log.start_listener(lab.client(), move |listener| {
                while listener.is_active() {
                    // The node may be restarted, so try again.
                    let _ = watch_node(node, listener);
                    thread::sleep(RETRY_PAUSE);
                }
            });
        }
        Self(event_log)
    }

    /// Returns the first node other than `old` that has reported itself as the leader since `time`,
    /// with the time of the report.
    pub fn find_election(&self, time: Instant, old: usize) -> Option<(Instant, usize)> {
        let reports = self.0.since(time);
        let election = reports
            .iter()
            .find(|(_, report)| report.leads && report.node != old);
        election.map(|(at, report)| (*at, report.node))
    }
}

fn watch_node(node: usize, listener: &Listener<RoleReport>) -> io::Result<()> {
    let address = SocketAddr::from(cluster::health_address(node));
    let mut stream = TcpStream::connect_timeout(&address, READ_TIMEOUT)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    stream.set_nodelay(true)?;
    stream.write_all(b"GET /watch HTTP/1.1\r\nhost: lab\r\n\r\n")?;
    let mut stream = BufReader::new(stream);
    let mut line = Vec::new();
    while listener.is_active() {
        match stream.read_until(b'\n', &mut line) {
            Ok(0) => break,
            Ok(_) => {
                if let Some(report) = parse_line(node, &line) {
                    listener.record(report);
                }
                line.clear();
            }
            // The start of an incomplete line is kept in `line`.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns `None` for lines that are not JSON: headers and chunk sizes.
fn parse_line(node: usize, line: &[u8]) -> Option<RoleReport> {
    let json: Value = serde_json::from_slice(line).ok()?;
    Some(RoleReport {
        node,
        leads: json.get("role")?.as_str()? == "leader",
        term: json.get("term")?.as_u64()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_without_a_role_are_ignored() {
        let report = parse_line(2, b"{\"id\":2,\"role\":\"leader\",\"term\":7}\n");
        let leads = |node, term| RoleReport {
            node,
            leads: true,
            term,
        };
        assert_eq!(report, Some(leads(2, 7)));
        for line in ["HTTP/1.1 200 OK\r\n", "\r\n", "5a\r\n", "{\"id\":2}\n"] {
            assert_eq!(parse_line(2, line.as_bytes()), None, "{line:?}");
        }
    }
}
