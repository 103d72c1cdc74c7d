//! Continuous writes. Each has its own key and value, so that acknowledged writes can be verified
//! afterwards.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::json;

use super::Failure;
use crate::http::Connection;
use crate::lab::{Namespace, join_result};
use crate::wait::{wait_for, wait_until};

/// How long the cluster may be unable to answer a read.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Settings of the writers.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Prefix of all keys.
    pub prefix: String,
    /// Number of parallel writers. Each has its own connection.
    pub writers: usize,
    /// Pause after a successful write.
    pub pause: Duration,
    /// Pause after a failed write.
    pub retry: Duration,
    /// Timeout of a request.
    pub timeout: Duration,
    /// Maximum duration.
    pub duration_max: Duration,
}

impl Plan {
    /// Four writers with about 100 writes per second each, for up to one minute.
    pub fn steady(prefix: &str) -> Self {
        Self {
            prefix: prefix.to_owned(),
            writers: 4,
            pause: Duration::from_millis(10),
            retry: Duration::from_millis(10),
            timeout: Duration::from_secs(3),
            duration_max: Duration::from_secs(60),
        }
    }
}

/// An attempted write.
#[derive(Debug, Clone)]
pub struct Attempt {
    /// The key. A failed write is not repeated, because it may have been processed.
    pub key: String,
    /// The value.
    pub value: String,
    /// Start of the request.
    pub started: Instant,
    /// End of the request.
    pub ended: Instant,
    /// The failure, or the ID of the node that acknowledged the write if the response contains it.
    pub outcome: Result<Option<u64>, Failure>,
}

/// Running writers. They end when the stream is stopped or dropped.
#[derive(Debug)]
pub struct WriteStream {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicUsize>,
    writers: Vec<JoinHandle<Vec<Attempt>>>,
}

impl WriteStream {
    /// Starts the writers in `namespace`, with requests to `target`.
    pub fn start(namespace: &Namespace, target: impl Into<SocketAddr>, plan: &Plan) -> Self {
        let target = target.into();
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicUsize::new(0));
        let writers = (0..plan.writers).map(|number| {
            let writer = Writer {
                target,
                plan: plan.clone(),
                number,
                stop: Arc::clone(&stop),
                acknowledged: Arc::clone(&acknowledged),
                connection: None,
            };
            namespace.background(move || writer.run())
        });
        Self {
            writers: writers.collect(),
            stop,
            acknowledged,
        }
    }

    /// Waits until `writes` more writes are acknowledged. Returns false after the timeout
    /// `time_limit`.
    pub fn wait_for_more(&self, writes: usize, time_limit: Duration) -> bool {
        let target_count = self.acknowledged.load(Ordering::Relaxed) + writes;
        wait_until(time_limit, || {
            self.acknowledged.load(Ordering::Relaxed) >= target_count
        })
    }

    /// Stops the writers and returns their results.
    pub fn stop(mut self) -> Report {
        self.stop.store(true, Ordering::Relaxed);
        let mut attempts: Vec<Attempt> = Vec::new();
        for writer in self.writers.drain(..) {
            attempts.extend(join_result(writer.join()));
        }
        attempts.sort_by_key(|attempt| attempt.ended);
        Report { attempts }
    }
}

impl Drop for WriteStream {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

struct Writer {
    target: SocketAddr,
    plan: Plan,
    number: usize,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicUsize>,
    /// Reused until a request fails.
    connection: Option<Connection>,
}

impl Writer {
    fn run(mut self) -> Vec<Attempt> {
        let mut attempts = Vec::new();
        let end = Instant::now() + self.plan.duration_max;
        while !self.stop.load(Ordering::Relaxed) && Instant::now() < end {
            let key = format!("{}-{}-{}", self.plan.prefix, self.number, attempts.len());
            let value = format!("value of {key}");
            let started = Instant::now();
            let outcome = self.write(&key, &value);
            let pause = match outcome {
                Ok(_) => {
                    self.acknowledged.fetch_add(1, Ordering::Relaxed);
                    self.plan.pause
                }
                Err(_) => {
                    // `lb` selects the server for each connection, so a retry needs a new one.
                    self.connection = None;
                    self.plan.retry
                }
            };
            attempts.push(Attempt {
                key,
                value,
                started,
                ended: Instant::now(),
                outcome,
            });
            thread::sleep(pause);
        }
        attempts
    }

    fn write(&mut self, key: &str, value: &str) -> Result<Option<u64>, Failure> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            None => self
                .connection
                .insert(Connection::open(self.target, self.plan.timeout)?),
        };
        let body = json!({ "key": key, "value": value });
        let answer = connection.request("POST", "/kv", Some(&body))?;
        if answer.status != 200 {
            return Err(Failure::Status(answer.status));
        }
        Ok(answer.header("x-raft-node").and_then(|id| id.parse().ok()))
    }
}

/// The results of the writers, in the order of the end times.
#[derive(Debug)]
pub struct Report {
    /// All attempted writes.
    pub attempts: Vec<Attempt>,
}

/// Duration of an outage after an event.
#[derive(Debug, Clone, Copy)]
pub struct Outage {
    /// From the event to the first acknowledgement of a write that was started after the event.
    pub until_acknowledged: Duration,
    /// From the event to the last failure. `None` if no write failed.
    pub until_last_failure: Option<Duration>,
    /// The longest time between two acknowledgements.
    pub longest_gap: Duration,
}

impl Report {
    /// Returns the acknowledged writes.
    pub fn acknowledged(&self) -> impl Iterator<Item = &Attempt> {
        self.attempts
            .iter()
            .filter(|attempt| attempt.outcome.is_ok())
    }

    /// Returns the failed writes.
    pub fn failures(&self) -> impl Iterator<Item = (&Attempt, &Failure)> {
        self.attempts
            .iter()
            .filter_map(|attempt| Some((attempt, attempt.outcome.as_ref().err()?)))
    }

    /// Returns the outage after `event`, or `None` if no later write was acknowledged.
    pub fn outage(&self, event: Instant) -> Option<Outage> {
        let first_success = self
            .acknowledged()
            .find(|attempt| attempt.started >= event)?;
        let last_failure = self
            .failures()
            .filter(|(attempt, _)| attempt.ended >= event)
            .last();
        let end_times: Vec<Instant> = self.acknowledged().map(|attempt| attempt.ended).collect();
        let gaps = end_times.windows(2).map(|pair| pair[1] - pair[0]);
        Some(Outage {
            until_acknowledged: first_success.ended - event,
            until_last_failure: last_failure.map(|(attempt, _)| attempt.ended - event),
            longest_gap: gaps.max().unwrap_or_default(),
        })
    }

    /// Returns the keys of acknowledged writes that cannot be read back. Uses linearizable reads at
    /// `target` from `namespace`.
    ///
    /// # Errors
    /// `target` does not answer a read in time.
    pub fn lost(
        &self,
        namespace: &Namespace,
        target: impl Into<SocketAddr>,
    ) -> Result<Vec<String>> {
        let target = target.into();
        namespace.enter(|| {
            let mut reader = Reader {
                target,
                connection: None,
            };
            let mut lost = Vec::new();
            for Attempt { key, value, .. } in self.acknowledged() {
                if reader.read_with_retries(key)?.as_ref() != Some(value) {
                    lost.push(key.clone());
                }
            }
            Ok(lost)
        })
    }
}

/// Reads keys from one server. Reuses its connection until a request fails.
struct Reader {
    target: SocketAddr,
    connection: Option<Connection>,
}

impl Reader {
    /// Returns the value of `key`, if it exists. Retries failed requests, for example while there
    /// is no leader.
    fn read_with_retries(&mut self, key: &str) -> Result<Option<String>> {
        let mut failure = None;
        let found = wait_for(READ_TIMEOUT, || match self.read(key) {
            Ok(value) => Some(value),
            Err(error) => {
                self.connection = None;
                failure = Some(error);
                None
            }
        });
        found.with_context(|| {
            let failure = failure.map(|failure| failure.to_string());
            let failure = failure.unwrap_or_default();
            format!("cannot read {key} at {}: {failure}", self.target)
        })
    }

    fn read(&mut self, key: &str) -> Result<Option<String>, Failure> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            None => self
                .connection
                .insert(Connection::open(self.target, READ_TIMEOUT / 4)?),
        };
        let path = format!("/kv/{key}?consistency=linearizable");
        let answer = connection.request("GET", &path, None)?;
        match answer.status {
            200 => Ok(answer.json()["value"].as_str().map(str::to_owned)),
            404 => Ok(None),
            status => Err(Failure::Status(status)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(started: Instant, took_ms: u64, outcome: Result<Option<u64>, Failure>) -> Attempt {
        Attempt {
            key: "k".into(),
            value: "v".into(),
            started,
            ended: started + Duration::from_millis(took_ms),
            outcome,
        }
    }

    #[test]
    fn an_outage_lasts_until_a_later_write_is_acknowledged() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let report = Report {
            attempts: vec![
                attempt(at(0), 5, Ok(Some(1))),
                // Started before the event and acknowledged after it, so the outage is not over.
                attempt(at(95), 10, Ok(Some(1))),
                attempt(at(110), 40, Err(Failure::Reset)),
                attempt(at(300), 50, Ok(Some(2))),
                attempt(at(340), 20, Err(Failure::Status(503))),
            ],
        };
        let outage = report.outage(at(100)).unwrap();
        assert_eq!(outage.until_acknowledged, Duration::from_millis(250));
        assert_eq!(outage.until_last_failure, Some(Duration::from_millis(260)));
        assert_eq!(outage.longest_gap, Duration::from_millis(245));
        assert!(report.outage(at(301)).is_none());
    }
}
