//! Counts the requests of the connection pools, and of the clients for HTTP and gRPC.
//!
//! These programs number the requests of each kind from 0, and print these lines:
//!
//! - `write|read NUMBER MILLISECONDS ok`, followed by the node that has answered if it is known
//! - `write|read NUMBER MILLISECONDS failed ERROR`
//! - such a line with `watch`, for each message of a watch and for each end
//! - `crash ERROR`, for an uncaught exception
//! - `seen TIME NEWEST`: the time of a read and of the newest write that it has seen, in milliseconds

use std::collections::BTreeMap;

use anyhow::Result;

use super::{Client, Output};

/// The row for acknowledged writes that the servers do not have.
pub const LOST: &str = "lost writes";
/// The row for writes that the servers have applied more than once.
pub const DOUBLED: &str = "doubled writes";
/// Errors are counted by their first characters, because some end with an ID or an address.
const ERROR_LENGTH: usize = 200;

/// How often the servers have applied each write. Its ID is `CLIENT-NUMBER`.
pub type Copies = BTreeMap<String, usize>;

/// Counts how often each text occurs.
pub fn count_each(texts: impl Iterator<Item = String>) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    texts.for_each(|text| *counts.entry(text).or_default() += 1);
    counts
}

/// The writes of a client that were not applied exactly once.
#[derive(Debug)]
pub struct Harm {
    /// Acknowledged, but without a copy.
    pub lost: u64,
    /// With several copies.
    pub doubled: u64,
}

/// What a request does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Write,
    Read,
    /// A message of a watch, or its end.
    Watch,
}

impl Kind {
    pub const ALL: [Self; 3] = [Self::Write, Self::Read, Self::Watch];

    /// Returns the word in the output of the programs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read",
            Self::Watch => "watch",
        }
    }
}

/// The finished requests of one kind.
#[derive(Debug, Default)]
pub struct Tally {
    /// The number of the first request that counts.
    first: u64,
    /// By the number of a request: the node that has answered, or the error.
    outcomes: BTreeMap<u64, Result<Option<u64>, String>>,
    pub longest_ms: u64,
    /// The number of the first request after the last call of [`Self::mark`].
    marked: u64,
}

impl Tally {
    /// Removes the finished requests. A later line must have a higher number than all of them.
    pub fn clear(&mut self) {
        self.first = self.end();
        self.outcomes.clear();
        self.longest_ms = 0;
    }

    /// Returns the number after the highest finished request.
    fn end(&self) -> u64 {
        let last = self.outcomes.last_key_value();
        last.map_or(self.first, |(last, _)| last + 1)
    }

    /// Returns the number of requests, up to the highest finished one.
    pub fn count(&self) -> u64 {
        self.end() - self.first
    }

    /// Returns the number of failed requests.
    pub fn failed(&self) -> u64 {
        self.outcomes.values().filter(|it| it.is_err()).count() as u64
    }

    /// Separates the finished requests from the later ones.
    pub fn mark(&mut self) {
        self.marked = self.end();
    }

    /// Returns the nodes that have answered since the mark, with `None` for each failure.
    pub fn nodes_since_mark(&self) -> impl Iterator<Item = Option<u64>> {
        let outcomes = self.outcomes.range(self.marked..);
        outcomes.map(|(_, outcome)| outcome.clone().ok().flatten())
    }

    /// Returns true if the `count` requests before the first unfinished one have succeeded, and are
    /// after the mark.
    pub fn has_recovered(&self, count: u64) -> bool {
        let numbers = (self.first..).zip(self.outcomes.keys());
        let finished = numbers.take_while(|&(expected, &number)| expected == number);
        let end = self.first + finished.count() as u64;
        end >= self.marked + count
            && (self.outcomes.range(end - count..end)).all(|(_, it)| it.is_ok())
    }

    fn lost_and_doubled(&self, client: &str, copies: &Copies) -> Harm {
        let is_stored = |number| copies.contains_key(&format!("{client}-{number}"));
        let outcomes = self.outcomes.iter();
        let lost = outcomes.filter(|&(number, outcome)| outcome.is_ok() && !is_stored(number));
        let doubled = copies.iter().filter(|&(id, &copies)| {
            let (name, number) = id.rsplit_once('-').unwrap_or_default();
            copies > 1 && name == client && number.parse().is_ok_and(|it: u64| it >= self.first)
        });
        let (lost, doubled) = (lost.count() as u64, doubled.count() as u64);
        Harm { lost, doubled }
    }
}

/// What a program has reported.
#[derive(Debug, Default)]
pub struct Requests {
    pub tallies: BTreeMap<Kind, Tally>,
    pub crashes: u64,
    /// The two times of each line `seen`.
    pub seen: Vec<(u64, u64)>,
}

impl Requests {
    /// Returns an empty output. Its client only recovers when it has sent each of these kinds.
    pub fn expecting(kinds: &[Kind]) -> Self {
        Self {
            tallies: kinds.iter().map(|&it| (it, Tally::default())).collect(),
            ..Self::default()
        }
    }
}

impl Output for Requests {
    /// Ignores the libraries' own messages.
    fn add(&mut self, line: &str) -> Result<()> {
        match Vec::from_iter(line.splitn(5, ' '))[..] {
            ["crash", _, ..] => self.crashes += 1,
            ["seen", time, newest] => self.seen.extend(time.parse().ok().zip(newest.parse().ok())),
            [kind, number, time, word, ref rest @ ..]
                if let Some(kind) = Kind::ALL.into_iter().find(|it| it.name() == kind)
                    && let (Ok(number), Ok(time)) = (number.parse(), time.parse()) =>
            {
                let rest = rest.first().unwrap_or(&"");
                let outcome = match word {
                    "ok" => Ok(rest.parse().ok()),
                    _ => Err(rest.chars().take(ERROR_LENGTH).collect()),
                };
                let tally = self.tallies.entry(kind).or_default();
                tally.outcomes.insert(number, outcome);
                tally.longest_ms = tally.longest_ms.max(time);
            }
            _ => {}
        }
        Ok(())
    }
}

impl Client<Requests> {
    /// Compares the writes with their copies. Returns `None` if the client does not write.
    pub fn lost_and_doubled(&self, copies: &Copies) -> Option<Harm> {
        let writes = self.output.tallies.get(&Kind::Write)?;
        Some(writes.lost_and_doubled(&self.name, copies))
    }

    /// Prints each error with its count.
    pub fn print_errors(&self) {
        for (kind, tally) in &self.output.tallies {
            let errors = tally.outcomes.values().filter_map(|it| it.clone().err());
            for (error, count) in count_each(errors) {
                eprintln!("  {}, {}: {count} x {error}", self.name, kind.name());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(requests: &mut Requests, lines: &str) {
        lines.lines().for_each(|line| requests.add(line).unwrap());
    }

    #[test]
    fn a_line_has_the_node_or_the_error() {
        let mut requests = Requests::default();
        add(&mut requests, "Warning: 1 2 is an experimental feature");
        assert!(requests.tallies.is_empty());
        add(&mut requests, "write 7 12 failed 502 no answer");
        add(&mut requests, "read 0 1 ok 3\nseen 20 10\ncrash x");
        let [writes, reads] = [Kind::Write, Kind::Read].map(|kind| &requests.tallies[&kind]);
        assert_eq!(writes.outcomes[&7], Err("502 no answer".to_owned()));
        assert_eq!((writes.longest_ms, &reads.outcomes[&0]), (12, &Ok(Some(3))));
        assert_eq!((requests.crashes, requests.seen), (1, vec![(20, 10)]));
    }

    #[test]
    fn failed_lost_doubled_and_unfinished_requests_are_found() {
        let mut requests = Requests::default();
        add(&mut requests, "write 0 1 ok\nwrite 2 70 failed no leader");
        add(&mut requests, "write 3 1 ok");
        let tally = requests.tallies.get_mut(&Kind::Write).unwrap();
        assert!(tally.has_recovered(1));
        tally.marked = 1;
        assert!(!tally.has_recovered(1));
        add(&mut requests, "write 1 9 ok");
        let tally = requests.tallies.get_mut(&Kind::Write).unwrap();
        assert!(tally.has_recovered(1) && !tally.has_recovered(2));
        tally.mark();
        assert!(!tally.has_recovered(1));
        assert_eq!(
            (tally.count(), tally.failed(), tally.longest_ms),
            (4, 1, 70)
        );
        let ids = "a-0 a-3 a-3 a-4 a-b-1 a-b-1".split(' ');
        let copies = count_each(ids.map(str::to_owned));
        let harm = tally.lost_and_doubled("a", &copies);
        assert_eq!((harm.lost, harm.doubled), (1, 1));

        tally.clear();
        add(&mut requests, "write 4 2 ok");
        let tally = &requests.tallies[&Kind::Write];
        assert!(tally.has_recovered(1));
        assert_eq!((tally.count(), tally.failed(), tally.longest_ms), (1, 0, 2));
        let harm = tally.lost_and_doubled("a", &copies);
        assert_eq!((harm.lost, harm.doubled), (0, 0));
    }
}
