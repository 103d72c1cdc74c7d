//! The requests of all clients and their results, with times from a single clock. They are stored
//! as JSON lines, and can be checked again later.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, BufWriter, Write as _};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

/// The clock of a history, in nanoseconds since its start.
#[derive(Debug, Clone, Copy)]
pub struct Clock(Instant);

impl Clock {
    /// Starts the clock.
    pub fn start() -> Self {
        Self(Instant::now())
    }

    /// Returns the current time.
    pub fn now(self) -> u64 {
        u64::try_from(self.0.elapsed().as_nanos()).expect("the time fits into 64 bits")
    }
}

/// The VIP of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Via {
    /// The write service, which forwards to the leader.
    Write,
    /// The read service, which forwards to a replica.
    Read,
}

/// Consistency of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// The read sees all writes that were acknowledged before it started.
    Linearizable,
    /// The read may return any value that was written earlier.
    Eventual,
}

/// A request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// Write this value. Each value is only written once.
    Put(String),
    /// Read the key.
    Get(Consistency),
}

/// The result of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The write was acknowledged.
    Written {
        /// Index of its log entry.
        index: u64,
        /// Term of its log entry.
        term: u64,
        /// ID of the node that answered.
        node: u64,
    },
    /// The read was successful.
    Found {
        /// The value, or `None` if the key does not exist.
        value: Option<String>,
        /// ID of the node that answered.
        node: u64,
    },
    /// The request had no effect.
    Refused(String),
    /// The write may have been processed, or may be processed later.
    Unknown(String),
}

/// An operation of a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// Number of the client.
    pub client: usize,
    /// The VIP.
    pub via: Via,
    /// The key.
    pub key: String,
    /// The request.
    pub action: Action,
    /// Start time.
    pub invoked: u64,
    /// End time.
    pub ended: u64,
    /// The result.
    pub outcome: Outcome,
}

impl Operation {
    /// Returns the value of a successful linearizable read. The outer `Option` is `None` for all
    /// other operations.
    pub fn linearizable_read(&self) -> Option<Option<&str>> {
        match (&self.action, &self.outcome) {
            (Action::Get(Consistency::Linearizable), Outcome::Found { value, .. }) => {
                Some(value.as_deref())
            }
            _ => None,
        }
    }

    /// Returns the value of a write, whether it was successful or not.
    pub fn put(&self) -> Option<&str> {
        match &self.action {
            Action::Put(value) => Some(value),
            Action::Get(_) => None,
        }
    }
}

/// A fault, or the end of a fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// Time of the event.
    pub at: u64,
    /// Description.
    pub what: String,
}

/// The history of an episode.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct History {
    /// The operations of all clients, in any order.
    pub operations: Vec<Operation>,
    /// The faults and their ends, in any order.
    pub incidents: Vec<Incident>,
}

/// A line of the file.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Line {
    Operation(Operation),
    Incident(Incident),
}

impl Line {
    fn at(&self) -> u64 {
        match self {
            Self::Operation(operation) => operation.invoked,
            Self::Incident(incident) => incident.at,
        }
    }
}

impl History {
    /// Writes all operations and incidents to a file, in the order of their start times. Creates
    /// the directory.
    pub fn write(&self, path: &Path) -> Result<()> {
        let operations = self.operations.iter().cloned().map(Line::Operation);
        let incidents = self.incidents.iter().cloned().map(Line::Incident);
        let mut lines: Vec<Line> = operations.chain(incidents).collect();
        lines.sort_by_key(Line::at);
        let write_lines = || -> Result<()> {
            if let Some(directory) = path.parent() {
                fs::create_dir_all(directory)?;
            }
            let mut file = BufWriter::new(File::create(path)?);
            for line in lines {
                serde_json::to_writer(&mut file, &line)?;
                file.write_all(b"\n")?;
            }
            Ok(file.flush()?)
        };
        write_lines().with_context(|| format!("cannot write {}", path.display()))
    }

    /// Reads a file that [`write`](Self::write) has created.
    pub fn read(path: &Path) -> Result<Self> {
        let error_context = || format!("cannot read the history {}", path.display());
        let file = File::open(path).with_context(error_context)?;
        let mut history = Self::default();
        for (number, line) in (1..).zip(BufReader::new(file).lines()) {
            let line = line.with_context(error_context)?;
            let parsed = serde_json::from_str(&line)
                .with_context(|| format!("line {number} is not valid"))
                .with_context(error_context)?;
            match parsed {
                Line::Operation(operation) => history.operations.push(operation),
                Line::Incident(incident) => history.incidents.push(incident),
            }
        }
        Ok(history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_is_read_as_it_was_written() {
        let operation = |action, outcome| Operation {
            client: 3,
            via: Via::Write,
            key: "k".into(),
            action,
            invoked: 5,
            ended: 9,
            outcome,
        };
        let history = History {
            operations: vec![
                operation(
                    Action::Put("3-1".into()),
                    Outcome::Written {
                        index: 7,
                        term: 2,
                        node: 1,
                    },
                ),
                operation(
                    Action::Get(Consistency::Linearizable),
                    Outcome::Found {
                        value: None,
                        node: 2,
                    },
                ),
                operation(
                    Action::Put("3-2".into()),
                    Outcome::Unknown("timed out".into()),
                ),
            ],
            incidents: vec![Incident {
                at: 6,
                what: "n1 is killed".into(),
            }],
        };
        let path = std::env::temp_dir().join(format!("lb-history-{}.jsonl", std::process::id()));
        history.write(&path).unwrap();
        let read = History::read(&path);
        fs::write(&path, "{}\n").unwrap();
        let refused = History::read(&path);
        fs::remove_file(&path).unwrap();
        assert_eq!(read.unwrap(), history);
        let refused = format!("{:#}", refused.unwrap_err());
        assert!(refused.contains("line 1 is not valid"), "{refused}");
    }
}
