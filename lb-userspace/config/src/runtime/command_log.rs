//! The commands of operators that still have an effect, in an order on which all balancers agree.
//!
//! Each balancer sends its whole log to its peers, and merges their logs into its own. A command
//! stays until a later command replaces it. So `lb clear` and `lb resume` stay, too, and keep a
//! returning balancer from bringing back what they have removed. The design is in ADR 49.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::clock::{Clock, StartTime};
use super::command::Command;
use super::overrides::Overrides;
use super::renames::Renames;

/// The shared time is only corrected by more than this, so that rounding does not push it forward.
const CLOCK_TOLERANCE_MS: u64 = 100;
/// The time of a command is only corrected by more than this.
const AGE_TOLERANCE: Duration = Duration::from_millis(250);
/// Maximum number of commands without an effect of their own. Servers that are added and removed
/// under new names would otherwise fill the log.
const UNDOS_MAX: usize = 1000;

/// Identifies a command. A later command has a greater stamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    /// See [`CommandLog::shared_time_ms`].
    time_ms: u64,
    /// The balancer on which the command was given.
    pub origin: IpAddr,
}

/// The commands that a balancer knows, and what has become of them on this balancer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CommandLog {
    /// Sorted by stamp.
    entries: Vec<Entry>,
    /// The shared time, and when it had this value.
    shared_time: Option<(u64, StartTime)>,
    /// True if another balancer has reported its shared time.
    has_met_peer: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    stamp: Stamp,
    command: Command,
    start: StartTime,
    /// True for a command with `--local`. It is never sent, and is only stored so that an earlier
    /// command that arrives late does not undo it.
    is_local: bool,
    progress: Progress,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Progress {
    Received,
    Applied,
    /// It has to be applied again.
    Outdated,
    /// It does not fit the configuration, for this reason.
    Refused(String),
    /// All balancers have refused it, so it is never tried again.
    Void,
}

/// A command as one balancer reports it to the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedCommand {
    stamp: Stamp,
    command: Command,
    /// Time since the command was given. Unlike a time of day, this needs no synchronized clocks.
    age_ms: u64,
    progress: Progress,
}

/// A command that this balancer has to apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DueCommand {
    /// Its stamp, for [`CommandLog::finish`].
    pub stamp: Stamp,
    /// The command.
    pub command: Command,
    /// Time since the command was given.
    pub age: Duration,
}

impl Entry {
    fn replaces(&self, other: &Self) -> bool {
        // Other balancers still need a command that a local command has replaced here.
        self.stamp > other.stamp
            && (other.is_local || !self.is_local)
            && self.command.replaces(&other.command)
    }

    fn has_no_effect(&self) -> bool {
        self.command.is_undo() || self.progress == Progress::Void
    }
}

impl CommandLog {
    /// Makes the times independent of the system clock. Must be called after loading.
    pub fn anchor(&mut self, clock: Clock) {
        let starts = self.entries.iter_mut().map(|entry| &mut entry.start);
        let shared = self.shared_time.iter_mut().map(|(_, start)| start);
        starts.chain(shared).for_each(|start| start.anchor(clock));
    }

    /// Returns the time that the balancers share: that of the host whose system clock is furthest
    /// ahead. It continues with the monotonic clock while that host is unreachable.
    pub fn shared_time_ms(&self, clock: Clock) -> u64 {
        self.shared_time.map_or(clock.unix_ms, |(time_ms, since)| {
            time_ms.saturating_add(since.elapsed(clock).as_millis() as u64)
        })
    }

    /// Follows the shared time of another balancer. Returns true if the log has changed.
    pub fn follow_peer_time(&mut self, time_ms: u64, clock: Clock) -> bool {
        let is_first = !std::mem::replace(&mut self.has_met_peer, true);
        self.advance_time(time_ms, clock) || is_first
    }

    /// Follows the system clock, but only until the first contact with another balancer. A later step
    /// during a partition would put this balancer's commands after newer ones. Returns true if the
    /// log has changed.
    pub fn follow_system_time(&mut self, clock: Clock) -> bool {
        !self.has_met_peer && self.advance_time(clock.unix_ms, clock)
    }

    fn advance_time(&mut self, time_ms: u64, clock: Clock) -> bool {
        let current_ms = self.shared_time_ms(clock);
        let is_ahead = time_ms > current_ms.saturating_add(CLOCK_TOLERANCE_MS);
        let has_changed = is_ahead || self.shared_time.is_none();
        if has_changed {
            self.shared_time = Some((time_ms.max(current_ms), StartTime::now(clock)));
        }
        has_changed
    }

    /// Adds a command that was given on this balancer, `origin`, and has been applied.
    pub fn record(
        &mut self,
        command: Command,
        origin: IpAddr,
        is_local: bool,
        clock: Clock,
    ) -> Stamp {
        self.follow_system_time(clock);
        let last = self.entries.last();
        let after_last = last.map_or(0, |entry| entry.stamp.time_ms.saturating_add(1));
        let stamp = Stamp {
            time_ms: self.shared_time_ms(clock).max(after_last),
            origin,
        };
        self.insert(Entry {
            stamp,
            command,
            start: StartTime::now(clock),
            is_local,
            progress: Progress::Applied,
        });
        stamp
    }

    /// Returns false if the entry is not needed.
    fn insert(&mut self, new: Entry) -> bool {
        if self.entries.iter().any(|entry| entry.replaces(&new)) {
            return false;
        }
        self.entries.retain(|entry| !new.replaces(entry));
        let stamp = new.stamp;
        let index = self.entries.partition_point(|entry| entry.stamp < stamp);
        self.entries.insert(index, new);
        let undos = self.entries.iter().filter(|entry| entry.has_no_effect());
        if undos.count() > UNDOS_MAX
            && let Some(oldest) = self.entries.iter().position(Entry::has_no_effect)
        {
            return self.entries.remove(oldest).stamp != stamp;
        }
        true
    }

    fn find(&mut self, stamp: Stamp) -> Option<&mut Entry> {
        let found = self.entries.binary_search_by_key(&stamp, |e| e.stamp);
        self.entries.get_mut(found.ok()?)
    }

    /// Returns the commands for the other balancers.
    pub fn report(&self, clock: Clock) -> Vec<ReportedCommand> {
        let shared = self.entries.iter().filter(|entry| !entry.is_local);
        let report = |entry: &Entry| ReportedCommand {
            stamp: entry.stamp,
            command: entry.command.clone(),
            age_ms: entry.start.elapsed(clock).as_millis() as u64,
            progress: entry.progress.clone(),
        };
        shared.map(report).collect()
    }

    /// Adds the commands that another balancer has just reported. Returns true if the log has changed.
    pub fn merge(&mut self, reported: &[ReportedCommand], clock: Clock) -> bool {
        let mut has_changed = false;
        for theirs in reported {
            let age = Duration::from_millis(theirs.age_ms);
            let start = StartTime::now(clock.before(age));
            let is_void = theirs.progress == Progress::Void;
            let Some(ours) = self.find(theirs.stamp) else {
                has_changed |= self.insert(Entry {
                    stamp: theirs.stamp,
                    command: theirs.command.clone(),
                    start,
                    is_local: false,
                    progress: match is_void {
                        true => Progress::Void,
                        false => Progress::Received,
                    },
                });
                continue;
            };
            if is_void && ours.progress != Progress::Void {
                (ours.progress, has_changed) = (Progress::Void, true);
            }
            // The other balancer may know the new name of a renamed server.
            if matches!(ours.progress, Progress::Refused(_))
                && theirs.progress == Progress::Applied
                && ours.command != theirs.command
            {
                ours.command = theirs.command.clone();
                (ours.progress, has_changed) = (Progress::Outdated, true);
            }
            // A report that was delayed makes a command look younger, so the highest age is right.
            if age > ours.start.elapsed(clock) + AGE_TOLERANCE {
                (ours.start, has_changed) = (start, true);
                if ours.command.has_deadline() && ours.progress == Progress::Applied {
                    ours.progress = Progress::Outdated;
                }
            }
        }
        has_changed
    }

    /// Gives the commands the new names of their servers. Returns true if the log has changed.
    pub fn follow_renames(&mut self, renames: &Renames) -> bool {
        let mut has_changed = false;
        for entry in &mut self.entries {
            if let Command::Change(change) = &mut entry.command {
                has_changed |= renames.apply_to_change(change);
            }
        }
        has_changed
    }

    /// Makes the commands due that were refused, or whose override was dropped. Must be called when
    /// the configured servers or services have changed.
    pub fn retry(&mut self, overrides: &Overrides) {
        for entry in &mut self.entries {
            let is_dropped = match &entry.command {
                Command::Change(change) if !entry.command.is_undo() => {
                    let (pool, server) = change.scope();
                    let key = pool.cloned().zip(server.cloned());
                    key.is_some_and(|key| !overrides.contains(&key))
                }
                _ => false,
            };
            match entry.progress {
                Progress::Applied if is_dropped => entry.progress = Progress::Outdated,
                Progress::Refused(_) => entry.progress = Progress::Outdated,
                _ => {}
            }
        }
        // As on a single balancer, a local override that was dropped does not return.
        let is_lost = |entry: &Entry| entry.is_local && entry.progress == Progress::Outdated;
        self.entries.retain(|entry| !is_lost(entry));
    }

    /// Returns the commands to apply, in their order. Later commands that overlap with them are
    /// included, so that the result does not depend on the order of arrival. The caller must call
    /// [`Self::finish`] for each command.
    pub fn due(&self, clock: Clock) -> Vec<DueCommand> {
        let mut due: Vec<DueCommand> = Vec::new();
        for Entry {
            stamp,
            command,
            start,
            progress,
            ..
        } in &self.entries
        {
            let is_due = match progress {
                Progress::Received | Progress::Outdated => true,
                Progress::Void => false,
                // This command depends on the next results of the checks.
                Progress::Refused(_) if matches!(command, Command::Accept { .. }) => true,
                Progress::Applied | Progress::Refused(_) => {
                    due.iter().any(|earlier| earlier.command.overlaps(command))
                }
            };
            if is_due {
                due.push(DueCommand {
                    stamp: *stamp,
                    command: command.clone(),
                    age: start.elapsed(clock),
                });
            }
        }
        due
    }

    /// Stores the result of a due command.
    pub fn finish(&mut self, stamp: Stamp, result: Result<(), String>) -> Finished {
        let Some(entry) = self.find(stamp) else {
            return Finished::Unchanged;
        };
        let new = result.map_or_else(Progress::Refused, |()| Progress::Applied);
        match (std::mem::replace(&mut entry.progress, new), &entry.progress) {
            (old, new) if old == *new => Finished::Unchanged,
            (Progress::Received, _) | (Progress::Refused(_), Progress::Applied) => Finished::News,
            _ => Finished::Repeated,
        }
    }

    /// Gives up the overrides that this balancer and each of `all_peers` have refused, so that they
    /// do not apply to a server that gets the same name later. Returns true if there was one.
    pub fn drop_refused(&mut self, all_peers: &[&[ReportedCommand]]) -> bool {
        let mut has_changed = false;
        for entry in &mut self.entries {
            let is_refused_by = |peer: &&[ReportedCommand]| {
                let theirs = ReportedCommand::find(peer, entry.stamp);
                theirs.is_some_and(|theirs| matches!(theirs.progress, Progress::Refused(_)))
            };
            if matches!(entry.progress, Progress::Refused(_))
                && matches!(entry.command, Command::Change(_))
                && all_peers.iter().all(is_refused_by)
            {
                (entry.progress, has_changed) = (Progress::Void, true);
            }
        }
        has_changed
    }

    /// Returns true if the balancer that has reported `theirs` lacks a command of this log.
    pub fn is_ahead_of(&self, theirs: &[ReportedCommand]) -> bool {
        let mut shared = self.entries.iter().filter(|entry| !entry.is_local);
        shared.any(|entry| {
            !entry.has_no_effect()
                && ReportedCommand::result(theirs, entry.stamp, &entry.command).is_none()
        })
    }
}

/// What [`CommandLog::finish`] has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finished {
    /// Nothing.
    Unchanged,
    /// The log has changed, but the operator already knows the command.
    Repeated,
    /// The command is new on this balancer, or has only now been applied.
    News,
}

impl ReportedCommand {
    fn find(reported: &[Self], stamp: Stamp) -> Option<&Self> {
        let found = reported.binary_search_by_key(&stamp, |theirs| theirs.stamp);
        reported.get(found.ok()?)
    }

    /// Returns what has become of a command on the balancer that has sent `reported`, or `None` if
    /// the command has not arrived there. A command that a later command has replaced counts as
    /// applied.
    pub fn result(
        reported: &[Self],
        stamp: Stamp,
        command: &Command,
    ) -> Option<Result<(), String>> {
        let Some(theirs) = Self::find(reported, stamp) else {
            let replaces = |later: &Self| later.stamp > stamp && later.command.replaces(command);
            return reported.iter().any(replaces).then_some(Ok(()));
        };
        match &theirs.progress {
            Progress::Applied => Some(Ok(())),
            Progress::Refused(reason) => Some(Err(reason.clone())),
            Progress::Void => Some(Err("it does not fit the configuration".to_owned())),
            Progress::Received | Progress::Outdated => None,
        }
    }
}

#[cfg(test)]
mod tests;
