//! Agent checks, compatible with HAProxy's `agent-check`: a check connects to the agent, sends the
//! configured text and reads one line. In this module, "agent" means the program on the server that
//! answers this check.
//!
//! The line consists of the words in HAProxy's manual, in any order, separated by spaces, tabs or
//! commas: `75%`, `weight:75%`, `weight:30`, `maxconn:30`, `ready`, `drain`, `maint`, `up`, and
//! `down`, `stopped`, `fail`. After the last three, `#` can start a reason. If two words are about
//! the same setting, the last one is used. Unknown words are reported, and the known words still
//! apply.

use std::time::Duration;

use lb_config::Pool;
use lb_engine::{AdminState, AgentReport, Event, OperationalState, Share};
use lb_host::process::panics::catch_panic;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::connect::{Purpose, explain_error, send_request};
use super::limits::ConnectionLimits;
use super::peer::Peer;
use super::{ServerKey, close};
use crate::credentials::explain_tls_error;

/// Maximum length of the line in bytes.
const LINE_MAX: usize = 1024;

/// The agent of one server, and how to check it.
pub struct AgentCheck {
    agent: Peer,
    send: Vec<u8>,
    interval: Duration,
    timeout: Duration,
}

impl AgentCheck {
    /// Creates the check for an agent of `pool`.
    pub fn new(pool: &Pool, agent: Peer) -> Self {
        let interval = pool.check.agent.interval.unwrap_or(pool.check.interval);
        Self {
            agent,
            send: pool.check.agent.send.clone(),
            interval,
            timeout: pool.check.timeout.min(interval),
        }
    }

    /// Checks the agent regularly until the receiver of the events is dropped.
    pub async fn run(
        self,
        (pool, server): ServerKey,
        offset: f64,
        limits: ConnectionLimits,
        events: mpsc::Sender<Event>,
    ) {
        let mut due = Instant::now() + self.interval.mul_f64(offset);
        loop {
            sleep_until(due).await;
            due = Instant::now() + self.interval;
            let permit = limits.acquire_request().await;
            let report = catch_panic(self.run_once()).await;
            drop(permit);
            let (pool, server) = (pool.clone(), server.clone());
            let event = Event::AgentChecked {
                pool,
                server,
                report,
            };
            if events.send(event).await.is_err() {
                return;
            }
        }
    }

    /// Checks the agent once, with the configured timeout.
    pub async fn run_once(&self) -> Result<AgentReport, String> {
        let deadline = Instant::now() + self.timeout;
        let line = timeout_at(deadline, self.read_line());
        let line = line
            .await
            .map_err(|_| format!("no line from the responder within {:?}", self.timeout))??;
        parse_line(&self.agent, &line).ok_or_else(|| "the responder sent an empty line".to_owned())
    }

    async fn read_line(&self) -> Result<String, String> {
        let purpose = match self.send.is_empty() {
            true => Purpose::Listen,
            false => Purpose::Request,
        };
        let stream = self.agent.connect(purpose).await;
        let mut stream =
            stream.map_err(|error| format!("the responder: {}", explain_error(&error).1))?;
        let to_message = |error: std::io::Error| {
            let why = explain_tls_error(&error).unwrap_or_else(|| error.to_string());
            format!("the responder: {why}")
        };
        send_request(&mut stream, &self.send).await;
        let mut line = Vec::new();
        let mut buffer = [0; 256];
        loop {
            let length = stream.read(&mut buffer).await.map_err(to_message)?;
            let end = buffer[..length]
                .iter()
                .position(|byte| b"\r\n".contains(byte));
            line.extend_from_slice(&buffer[..end.unwrap_or(length)]);
            if end.is_some() {
                close::close_after_server(stream);
                return Ok(String::from_utf8_lossy(&line).into_owned());
            }
            // The line may be incomplete: `maxconn:1` may be the start of `maxconn:100`.
            if length == 0 {
                let why = "the responder's line is incomplete: it has to end with \\n";
                return Err(why.to_owned());
            }
            if line.len() > LINE_MAX {
                return Err(format!(
                    "the responder's line is longer than {LINE_MAX} bytes"
                ));
            }
        }
    }
}

/// Parses the line. Returns `None` if it has no words.
fn parse_line(agent: &Peer, line: &str) -> Option<AgentReport> {
    let (words, reason) = match line.split_once('#') {
        Some((words, reason)) => (words, agent.excerpt(reason.trim())),
        None => (line, String::new()),
    };
    let mut report = AgentReport::default();
    let words = words.split([' ', '\t', ',']);
    let mut words = words.filter(|word| !word.is_empty()).peekable();
    words.peek()?;
    for word in words {
        if parse_word(&mut report, &word.to_ascii_lowercase(), &reason).is_none() {
            report
                .unknown_word
                .get_or_insert_with(|| agent.excerpt(word));
        }
    }
    Some(report)
}

/// Applies a lower-case `word` to `report`. Returns `None` if the word is unknown.
fn parse_word(report: &mut AgentReport, word: &str, reason: &str) -> Option<()> {
    match word {
        "ready" => report.admin = Some(AdminState::Ready),
        "drain" => report.admin = Some(AdminState::Drain),
        "maint" => report.admin = Some(AdminState::Maint),
        "up" => report.operating = Some(OperationalState::Up),
        "down" | "stopped" | "fail" => {
            let why = match reason {
                "" => word.to_owned(),
                reason => format!("{word}: {reason}"),
            };
            report.operating = Some(OperationalState::Down(why));
        }
        _ => match word.split_once(':') {
            Some(("maxconn", limit)) => report.max_connections = Some(limit.parse().ok()?),
            Some(("weight", share)) => {
                let weight = || {
                    share
                        .parse()
                        .ok()
                        .filter(|&weight| weight <= Share::WEIGHT_MAX)
                };
                report.share = Some(parse_percent(share).or_else(|| weight().map(Share::Weight))?);
            }
            Some(_) => return None,
            None => report.share = Some(parse_percent(word)?),
        },
    }
    Some(())
}

fn parse_percent(text: &str) -> Option<Share> {
    Some(Share::Percent(text.strip_suffix('%')?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent() -> Peer {
        Peer::plain(([10, 0, 0, 11], 80).into())
    }

    #[test]
    fn agent_lines_are_parsed() {
        let empty_report = AgentReport::default;
        let down = |why: &str| AgentReport {
            operating: Some(OperationalState::Down(why.into())),
            ..empty_report()
        };
        let table = [
            (
                "75%",
                AgentReport {
                    share: Some(Share::Percent(75)),
                    ..empty_report()
                },
            ),
            (
                "150%",
                AgentReport {
                    share: Some(Share::Percent(150)),
                    ..empty_report()
                },
            ),
            (
                "UP ready\t10%,maxconn:30",
                AgentReport {
                    share: Some(Share::Percent(10)),
                    max_connections: Some(30),
                    admin: Some(AdminState::Ready),
                    operating: Some(OperationalState::Up),
                    ..empty_report()
                },
            ),
            (
                "weight:10 WEIGHT:75%",
                AgentReport {
                    share: Some(Share::Percent(75)),
                    ..empty_report()
                },
            ),
            (
                "75% weight:256",
                AgentReport {
                    share: Some(Share::Weight(256)),
                    ..empty_report()
                },
            ),
            (
                "drain",
                AgentReport {
                    admin: Some(AdminState::Drain),
                    ..empty_report()
                },
            ),
            (
                "maint",
                AgentReport {
                    admin: Some(AdminState::Maint),
                    ..empty_report()
                },
            ),
            ("down", down("down")),
            (
                "stopped # upgrade, up soon",
                down("stopped: upgrade, up soon"),
            ),
            ("fail#", down("fail")),
        ];
        for (line, expected) in table {
            assert_eq!(parse_line(&agent(), line), Some(expected), "{line}");
        }
    }

    #[test]
    fn an_unknown_word_is_reported_and_the_others_are_used() {
        for word in [
            "upp",
            "Overloaded",
            "-5%",
            "%",
            "maxconn:",
            "maxconn:-1",
            "maxconn",
            "weight:",
            "weight:257",
            "weight:-1",
            "\u{fffd}",
        ] {
            for line in [format!("drain {word} up"), format!("{word} drain up what")] {
                let expected = AgentReport {
                    admin: Some(AdminState::Drain),
                    operating: Some(OperationalState::Up),
                    unknown_word: Some(word.into()),
                    ..AgentReport::default()
                };
                assert_eq!(parse_line(&agent(), &line), Some(expected), "{line}");
            }
        }
        for line in ["", " \t,", "# only a reason"] {
            assert_eq!(parse_line(&agent(), line), None, "{line}");
        }
    }
}
