//! Receives changes of a server's role through an endless HTTP response, with one line of JSON for
//! each change.
//!
//! The lines can be plain JSON (`application/x-ndjson`) or the `data:` lines of server-sent events.
//! The server has to send a complete line at least every three seconds. Otherwise the connection is
//! considered dead and opened again.
//!
//! Health checks continue in parallel. The engine decides how their results are combined with the
//! reports of the watch.

use std::time::Duration;

use http_body_util::{BodyExt, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, HOST, USER_AGENT};
use hyper::{HeaderMap, Request, StatusCode};
use hyper_util::rt::TokioIo;
use lb_config::{Pool, RoleCheck, RoleSource};
use lb_engine::{Event, Role, RoleReport, WatchReport};
use lb_host::process::panics::catch_panic;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::connect::{Purpose, explain_error};
use super::http::USER_AGENT_VALUE;
use super::peer::Peer;
use super::{ServerKey, role_report};

/// Maximum length of a line in bytes.
const LINE_MAX: usize = 16 * 1024;
/// Maximum time without a line.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The initial and the maximum delay between two attempts to connect. Both are short, because a
/// server that has recovered may soon become the leader.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// The watch of one server.
pub struct Watch {
    peer: Peer,
    timeout: Duration,
    path: String,
    check: RoleCheck,
}

impl Watch {
    /// Returns `None` if no watch is configured.
    pub fn new(pool: &Pool, peer: &Peer) -> Option<Self> {
        let check = pool.role.clone()?;
        Some(Self {
            peer: peer.clone(),
            timeout: pool.check.timeout,
            path: check.watch.clone()?,
            check,
        })
    }

    /// Reports changes until the receiver of the events is dropped.
    pub async fn run(self, name: ServerKey, events: mpsc::Sender<Event>) {
        let report_sender = ReportSender { name, events };
        let mut backoff = RETRY_DELAYS.0;
        loop {
            let mut had_role = false;
            let why = match catch_panic(self.listen(&mut had_role, &report_sender)).await {
                Ok(()) => return,
                Err(why) => why,
            };
            if !report_sender.send(WatchReport::Disconnected(why)).await {
                return;
            }
            if had_role {
                backoff = RETRY_DELAYS.0;
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(RETRY_DELAYS.1);
        }
    }

    /// Reports the lines of one connection. Returns `Ok` if the receiver of the events was dropped,
    /// or the reason why the connection ended. Sets `had_role` to true if a line contained a role.
    async fn listen(
        &self,
        had_role: &mut bool,
        report_sender: &ReportSender,
    ) -> Result<(), String> {
        self.peer
            .recognize()
            .await
            .map_err(|report| report.detail)?;
        let mut driver = JoinSet::new();
        let response = timeout(self.timeout.max(SILENCE_MAX), self.open(&mut driver)).await;
        let mut body = response.map_err(|_| "no answer in time".to_owned())??;
        let mut lines = LineSplitter::default();
        let mut last_line = Instant::now();
        loop {
            let frame = timeout_at(last_line + SILENCE_MAX, body.frame()).await;
            let frame = frame.map_err(|_| format!("no message for {SILENCE_MAX:?}"))?;
            let frame = frame.ok_or("the server closed the connection")?;
            let frame = frame.map_err(|error| error.to_string())?;
            let Ok(data) = frame.into_data() else {
                continue;
            };
            for line in lines.split(&data)? {
                last_line = Instant::now();
                let Some(role_report) = self.parse_line(&line) else {
                    continue;
                };
                *had_role = true;
                if !report_sender.send(WatchReport::Role(role_report)).await {
                    return Ok(());
                }
            }
        }
    }

    async fn open(&self, driver: &mut JoinSet<()>) -> Result<Incoming, String> {
        let stream = self.peer.connect(Purpose::Request).await;
        let stream = stream.map_err(|error| explain_error(&error).1)?;
        let to_message = |error: hyper::Error| error.to_string();
        let (mut sender, connection) = http1::Builder::new()
            .max_buf_size(LINE_MAX)
            .handshake::<_, Empty<Bytes>>(TokioIo::new(stream))
            .await
            .map_err(to_message)?;
        // If the connection fails, reading the body returns the error.
        driver.spawn(async { drop(connection.await) });
        let mut request = Request::get(&self.path)
            .header(HOST, self.peer.address.to_string())
            .header(USER_AGENT, USER_AGENT_VALUE)
            .header(ACCEPT, "application/x-ndjson, text/event-stream, */*;q=0.5")
            .body(Empty::new())
            .map_err(|error| error.to_string())?;
        let credentials = self.peer.credentials().await;
        let credentials = credentials.map_err(|error| explain_error(&error).1)?;
        let configured_headers = credentials
            .iter()
            .flat_map(|credentials| credentials.headers.clone());
        configured_headers
            .for_each(|(name, value)| drop(request.headers_mut().insert(name, value)));
        let answer = sender.send_request(request).await.map_err(to_message)?;
        let (parts, body) = answer.into_parts();
        if parts.status != StatusCode::OK {
            return Err(format!(
                "{} at {}",
                parts.status,
                self.peer.redact_setting(&self.path)
            ));
        }
        Ok(body)
    }

    /// Parses a line. Returns `None` if it contains no role.
    pub fn parse_line(&self, line: &[u8]) -> Option<RoleReport> {
        let json = serde_json::from_slice(line).ok()?;
        let answer = self.peer.with_json(line, json);
        let role = match &self.check.source {
            RoleSource::Paths { .. } | RoleSource::Services { .. } => {
                match answer.field("role")?.as_str()? {
                    "leader" => Role::Leader,
                    "replica" => Role::Replica,
                    _ => Role::Unknown,
                }
            }
            RoleSource::Answer {
                leader, replica, ..
            } => role_report::find_role(&self.check, (leader, replica.as_ref()), &answer),
        };
        // The response's headers are as old as the connection, so they are not used.
        let no_headers = HeaderMap::new();
        Some(role_report::parse(
            &self.peer,
            &self.check,
            role,
            &no_headers,
            &answer,
        ))
    }
}

/// Sends reports about one server.
pub struct ReportSender {
    pub name: ServerKey,
    pub events: mpsc::Sender<Event>,
}

impl ReportSender {
    /// Sends a report. Returns false if the receiver was dropped.
    pub async fn send(&self, report: WatchReport) -> bool {
        let (pool, server) = self.name.clone();
        let event = Event::Watched {
            pool,
            server,
            report,
        };
        self.events.send(event).await.is_ok()
    }
}

/// Splits received data into lines.
#[derive(Default)]
pub struct LineSplitter {
    partial: Vec<u8>,
}

impl LineSplitter {
    /// Returns the lines that `data` completes, without the prefix of server-sent events.
    pub fn split(&mut self, data: &[u8]) -> Result<Vec<Vec<u8>>, String> {
        let mut lines = Vec::new();
        for chunk in data.split_inclusive(|&byte| byte == b'\n') {
            self.partial.extend_from_slice(chunk);
            if self.partial.len() > LINE_MAX {
                return Err(format!("a line is longer than {LINE_MAX} bytes"));
            }
            if self.partial.last() == Some(&b'\n') {
                let line = std::mem::take(&mut self.partial);
                let line = line.trim_ascii();
                let line = line.strip_prefix(b"data:").unwrap_or(line);
                lines.push(line.trim_ascii().to_vec());
            }
        }
        Ok(lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_assembled_from_pieces_of_any_size() {
        let text = b"{\"a\":1}\n\n: comment\r\nevent: role\r\ndata: {\"b\":2}\r\n\r\n{\"c\"";
        for size in 1..text.len() {
            let mut lines = LineSplitter::default();
            let found = text
                .chunks(size)
                .flat_map(|piece| lines.split(piece).unwrap());
            let found: Vec<Vec<u8>> = found.filter(|line| line.starts_with(b"{")).collect();
            assert_eq!(
                found,
                [&b"{\"a\":1}"[..], b"{\"b\":2}"],
                "in pieces of {size}"
            );
        }
    }

    #[test]
    fn a_line_that_is_too_long_is_an_error() {
        let mut lines = LineSplitter::default();
        let endless = vec![b'x'; LINE_MAX + 1];
        assert!(lines.split(&endless).is_err());
    }
}
