//! Reads the decisions of a balancer from its log.
//!
//! `lb` logs each change of the leader after it has updated the tables, and at log level debug also
//! how long the update took. Its timestamps have a resolution of one microsecond. HAProxy logs each
//! server that goes UP or DOWN.

use std::time::{Duration, Instant, SystemTime};

use lb_lab::balancer::POOL;

/// A change of the servers for writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetChange {
    /// The node gets new connections.
    Added(usize),
    /// The node gets no more new connections.
    Removed(usize),
}

/// A change with its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decision {
    /// The change.
    pub change: TargetChange,
    /// When the decision was made.
    pub decided: Instant,
    /// When the tables were updated.
    pub applied: Instant,
}

/// Microseconds since midnight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeOfDay(u64);

const DAY_US: u64 = 24 * 3600 * 1_000_000;

/// One moment as `Instant` and as time of day, to convert between the two.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    instant: Instant,
    time: TimeOfDay,
}

impl Clock {
    /// Returns the current time.
    pub fn now() -> Self {
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let micros = since.unwrap_or_default().as_micros() % u128::from(DAY_US);
        Self {
            instant: Instant::now(),
            time: TimeOfDay(micros as u64),
        }
    }

    /// Converts a time of day to an `Instant`. The result is within twelve hours of this clock.
    pub fn time(self, TimeOfDay(micros): TimeOfDay) -> Instant {
        let micros_ahead = (micros + DAY_US - self.time.0) % DAY_US;
        if micros_ahead < DAY_US / 2 {
            self.instant + Duration::from_micros(micros_ahead)
        } else {
            self.instant - Duration::from_micros(DAY_US - micros_ahead)
        }
    }
}

/// Reads `lb`'s log line by line.
#[derive(Debug, Default)]
pub struct LogReader {
    /// The last update of the tables: when it ended, and how long it took.
    last_update: Option<(Instant, Duration)>,
}

impl LogReader {
    /// Returns the decisions in a line. Most lines have none.
    pub fn read(&mut self, clock: Clock, line: &str) -> Vec<Decision> {
        let Some((time, rest)) = line.split_once(' ') else {
            return Vec::new();
        };
        let Some(at) = time_of_day(time).map(|time| clock.time(time)) else {
            return Vec::new();
        };
        let Some((_level, message)) = rest.trim_start().split_once(' ') else {
            return Vec::new();
        };
        if let Some(fields) = message.trim_start().strip_prefix("changed the tables ") {
            let mut fields = fields.split(' ');
            let took = fields.find_map(|field| field.strip_prefix("took_us="));
            let took = took.and_then(|took| took.trim().parse().ok());
            self.last_update = took.map(|took| (at, Duration::from_micros(took)));
            return Vec::new();
        }
        let changes = parse_leader_change(message.trim());
        // The tables are updated before the leader change is logged. Without an update, they were
        // already correct.
        let (applied, took) = match self.last_update {
            Some(last_update) if !changes.is_empty() => last_update,
            Some(_) | None => (at, Duration::ZERO),
        };
        let decision = |change| Decision {
            change,
            decided: applied - took,
            applied,
        };
        changes.into_iter().map(decision).collect()
    }
}

/// Parses the time of day in a timestamp such as `2026-11-28T12:40:01.123456Z`.
fn time_of_day(text: &str) -> Option<TimeOfDay> {
    let (_, time) = text.strip_suffix('Z')?.split_once('T')?;
    let (seconds, fraction) = time.split_once('.')?;
    let mut micros = 0;
    for part in seconds.split(':') {
        micros = micros * 60 + part.parse::<u64>().ok()?;
    }
    let fraction: u64 = format!("{fraction:0<6}").parse().ok()?;
    Some(TimeOfDay(micros * 1_000_000 + fraction))
}

/// Parses a leader change, for example `pool kv: n2 leads instead of n1, term 7`.
fn parse_leader_change(message: &str) -> Vec<TargetChange> {
    let text = message.strip_prefix(&format!("pool {POOL}: ") as &str);
    let words: Vec<&str> = text.unwrap_or_default().split([' ', ',']).collect();
    let (new_leader, old_leader) = match words[..] {
        [from, "no", "longer", "leads", ..] => (None, node_id(from)),
        [to, "leads", "instead", "of", from, ..] => (node_id(to), node_id(from)),
        [to, "leads", ..] => (node_id(to), None),
        _ => (None, None),
    };
    let removal = old_leader.map(TargetChange::Removed);
    removal
        .into_iter()
        .chain(new_leader.map(TargetChange::Added))
        .collect()
}

/// Parses a line of HAProxy's log, for example `Server write/n2 is DOWN, reason: …`. Returns the
/// service and the change.
pub fn parse_haproxy_line(line: &str) -> Option<(&str, TargetChange)> {
    let (_, text) = line.split_once("Server ")?;
    let (server, state) = text.split_once(" is ")?;
    let (service, node) = server.split_once('/')?;
    let node = node_id(node)?;
    let change = match &state[..state.find([',', '.', ' ']).unwrap_or(state.len())] {
        "UP" => TargetChange::Added(node),
        "DOWN" => TargetChange::Removed(node),
        _ => return None,
    };
    Some((service, change))
}

/// Returns the ID of the node with this name.
fn node_id(name: &str) -> Option<usize> {
    name.strip_prefix('n')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_change_gets_the_times_of_the_preceding_table_update() {
        let clock = Clock::now();
        let mut reader = LogReader::default();
        let at = |time: &str| clock.time(time_of_day(time).unwrap());
        let table: [(&str, &[TargetChange]); 6] = [
            ("INFO the data path is up interface=\"eth0\"", &[]),
            ("INFO pool kv: n2 leads, term 7", &[TargetChange::Added(2)]),
            (
                "INFO pool kv: n3 leads instead of n2, term 8",
                &[TargetChange::Removed(2), TargetChange::Added(3)],
            ),
            (
                "WARN pool kv: n3 no longer leads, no new leader: it is DOWN",
                &[TargetChange::Removed(3)],
            ),
            ("WARN pool kv: no server claims to lead", &[]),
            ("INFO pool other: n2 leads, term 7", &[]),
        ];
        for (line, changes) in table {
            let update_line =
                "2026-11-28T12:40:01.000500Z DEBUG changed the tables steps=3 took_us=400";
            assert!(reader.read(clock, update_line).is_empty());
            let decisions = reader.read(clock, &format!("2026-11-28T12:40:01.000700Z  {line}"));
            let expected = changes.iter().map(|&change| Decision {
                change,
                decided: at("2026-11-28T12:40:01.000100Z"),
                applied: at("2026-11-28T12:40:01.000500Z"),
            });
            assert_eq!(decisions, expected.collect::<Vec<_>>(), "{line}");
        }
    }

    #[test]
    fn a_time_of_day_is_converted_to_the_nearest_instant() {
        let clock = Clock {
            instant: Instant::now() + Duration::from_secs(3600),
            time: time_of_day("2026-11-28T00:00:01.0Z").unwrap(),
        };
        let at = |text| clock.time(time_of_day(text).unwrap());
        let before = at("2026-11-27T23:59:59.5Z");
        let after = at("2026-11-28T00:00:01.25Z");
        assert_eq!(clock.instant - before, Duration::from_millis(1500));
        assert_eq!(after - clock.instant, Duration::from_millis(250));
    }

    #[test]
    fn haproxy_logs_servers_that_go_up_or_down() {
        let down = "<129>Nov 28 12:40:01 haproxy[7]: Server write/n1 is DOWN, reason: Layer7";
        let up = "<133>Nov 28 12:40:01 haproxy[7]: Server read/n3 is UP, reason: Layer7 check";
        assert_eq!(
            parse_haproxy_line(down),
            Some(("write", TargetChange::Removed(1)))
        );
        assert_eq!(
            parse_haproxy_line(up),
            Some(("read", TargetChange::Added(3)))
        );
        assert_eq!(
            parse_haproxy_line("<129>haproxy[7]: proxy write has no server"),
            None
        );
    }
}
