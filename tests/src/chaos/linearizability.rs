//! Checks that the operations on one key are linearizable. The crate `todc_utils` does the search,
//! with Wing and Gong's algorithm and Lowe's cache. This module prepares the history for the
//! search.
//!
//! A write with an unknown result could take effect at any later time, and the search would try all
//! of these times. Because no value is written twice, two shortcuts avoid that:
//!
//! - A write with an unknown result is ignored if its value was never read.
//! - In any valid order, the first read of a value directly follows its write. So the write took
//!   effect before the earliest end of a read with its value. The start of the write can be moved
//!   to the earliest start of such a read, or to the end of the write if that is earlier.
//!
//! The shortcuts do not change the result, and keep the search short.

use std::collections::HashMap;

use todc_utils::specifications::Specification;
use todc_utils::{Action, History, WGLChecker};

use super::history::{Operation, Outcome};

/// A number for each value of the register.
type Value = usize;
/// The value before the first write.
const NOTHING: Value = 0;

/// An operation on the register, with its result.
#[derive(Debug, Clone, Copy)]
enum Access {
    Read(Value),
    Write(Value),
}

/// The behavior of a register.
struct Register;

impl Specification for Register {
    type State = Value;
    type Operation = Access;

    fn init() -> Value {
        NOTHING
    }

    fn apply(access: &Access, state: &Value) -> (bool, Value) {
        match access {
            Access::Read(value) => (value == state, *state),
            Access::Write(value) => (true, *value),
        }
    }
}

/// Searches for an order of `operations`, all on the same key, that explains each linearizable
/// read. If there is none, returns the earliest time at which the operations that have ended cannot
/// be explained.
pub fn check(operations: &[&Operation]) -> Result<(), u64> {
    if is_linearizable(operations, u64::MAX) {
        return Ok(());
    }
    // If a prefix of the history is not linearizable, all longer prefixes are not linearizable
    // either. So a binary search finds the shortest such prefix.
    let mut ends: Vec<u64> = operations.iter().map(|operation| operation.ended).collect();
    ends.sort_unstable();
    let first = ends.partition_point(|&end| is_linearizable(operations, end));
    Err(ends.get(first).or(ends.last()).copied().unwrap_or(u64::MAX))
}

/// Returns true if the history until this time is linearizable.
fn is_linearizable(operations: &[&Operation], until: u64) -> bool {
    let Some(events) = events(operations, until) else {
        return false;
    };
    events.is_empty() || WGLChecker::<Register>::is_linearizable(History::from_actions(events))
}

/// Returns the calls and responses in chronological order. Each operation is a process of its own.
/// Returns `None` if a value was read before its write started.
fn events(operations: &[&Operation], until: u64) -> Option<Vec<(usize, Action<Access>)>> {
    let mut reads_by_value: HashMap<&str, ReadTimes> = HashMap::new();
    for read in operations
        .iter()
        .filter(|operation| operation.ended <= until)
    {
        if let Some(Some(value)) = read.linearizable_read() {
            reads_by_value.entry(value).or_default().add(read);
        }
    }
    let mut numbers = ValueNumbers::default();
    let mut events = Vec::new();
    for (process, operation) in operations.iter().enumerate() {
        let Some((access, begin, end)) = numbers.access(operation, until, &reads_by_value) else {
            continue;
        };
        if end < begin {
            return None;
        }
        // If a call and a response have the same time, the call is sorted first, so that the two
        // operations overlap. This allows the largest number of orders.
        events.push((begin, Edge::Call, process, access));
        events.push((end, Edge::Response, process, access));
    }
    events.sort_unstable_by_key(|&(at, edge, process, _)| (at, edge, process));
    let actions = events.into_iter().map(|(_, edge, process, access)| {
        let action = match edge {
            Edge::Call => Action::Call(access),
            Edge::Response => Action::Response(access),
        };
        (process, action)
    });
    Some(actions.collect())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Edge {
    Call,
    Response,
}

/// The reads of one value.
struct ReadTimes {
    /// Earliest start of a read.
    begun: u64,
    /// Earliest end of a read.
    ended: u64,
}

impl Default for ReadTimes {
    fn default() -> Self {
        Self {
            begun: u64::MAX,
            ended: u64::MAX,
        }
    }
}

impl ReadTimes {
    fn add(&mut self, read: &Operation) {
        self.begun = self.begun.min(read.invoked);
        self.ended = self.ended.min(read.ended);
    }
}

/// Assigns a number to each value.
#[derive(Default)]
struct ValueNumbers<'a>(HashMap<&'a str, Value>);

impl<'a> ValueNumbers<'a> {
    /// Returns the operation on the register with its start and end, or `None` if it had no visible
    /// effect.
    fn access(
        &mut self,
        operation: &'a Operation,
        until: u64,
        reads_by_value: &HashMap<&str, ReadTimes>,
    ) -> Option<(Access, u64, u64)> {
        let Operation { invoked, ended, .. } = *operation;
        if let Some(value) = operation.linearizable_read() {
            let value = value.map_or(NOTHING, |value| self.number(value));
            return (ended <= until).then_some((Access::Read(value), invoked, ended));
        }
        let value = operation.put().filter(|_| invoked <= until)?;
        let reads = reads_by_value.get(value);
        let latest = match operation.outcome {
            Outcome::Written { .. } if ended <= until => ended,
            Outcome::Written { .. } | Outcome::Unknown(_) => reads?.ended,
            Outcome::Refused(_) | Outcome::Found { .. } => return None,
        };
        let (begin, end) = match reads {
            Some(reads) => {
                let end = latest.min(reads.ended);
                (invoked.max(reads.begun.min(end)), end)
            }
            None => (invoked, latest),
        };
        Some((Access::Write(self.number(value)), begin, end))
    }

    fn number(&mut self, value: &'a str) -> Value {
        let next = self.0.len() + 1;
        *self.0.entry(value).or_insert(next)
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{get, put, refused, unknown};
    use super::*;
    use crate::rows::random::Random;

    fn verdict(operations: &[Operation]) -> Result<(), u64> {
        check(&operations.iter().collect::<Vec<_>>())
    }

    #[test]
    fn reads_of_an_unwritten_key_are_linearizable() {
        assert_eq!(verdict(&[]), Ok(()));
        assert_eq!(verdict(&[get(0, 1, None), get(2, 3, None)]), Ok(()));
    }

    #[test]
    fn overlapping_operations_may_take_effect_in_any_order() {
        let history = [
            put(0, 10, "a"),
            put(0, 10, "b"),
            get(2, 3, Some("b")),
            get(4, 5, Some("a")),
        ];
        assert_eq!(verdict(&history), Ok(()));
    }

    #[test]
    fn a_stale_read_is_found_with_its_time() {
        let history = [
            put(0, 1, "a"),
            put(2, 3, "b"),
            get(4, 5, Some("b")),
            get(6, 7, Some("a")),
            get(8, 9, Some("b")),
        ];
        assert_eq!(verdict(&history), Err(7));
    }

    #[test]
    fn a_read_that_sees_nothing_after_an_acknowledged_write_is_found() {
        assert_eq!(verdict(&[put(0, 1, "a"), get(2, 3, None)]), Err(3));
    }

    #[test]
    fn two_reads_that_disagree_about_the_order_are_found() {
        let history = [
            put(0, 10, "a"),
            put(0, 10, "b"),
            get(11, 12, Some("a")),
            get(13, 14, Some("b")),
        ];
        assert_eq!(verdict(&history), Err(14));
    }

    #[test]
    fn a_write_of_unknown_outcome_may_take_effect_late_or_never() {
        let never = [put(0, 1, "a"), unknown(2, 3, "b"), get(4, 5, Some("a"))];
        assert_eq!(verdict(&never), Ok(()));
        let late = [
            put(0, 1, "a"),
            unknown(2, 3, "b"),
            get(4, 5, Some("a")),
            put(6, 7, "c"),
            get(8, 9, Some("b")),
            get(10, 11, Some("b")),
        ];
        assert_eq!(verdict(&late), Ok(()));
        let twice = [
            put(0, 1, "a"),
            unknown(2, 3, "b"),
            get(4, 5, Some("b")),
            get(6, 7, Some("a")),
        ];
        assert_eq!(verdict(&twice), Err(7));
    }

    #[test]
    fn a_value_cannot_be_read_if_its_write_was_refused_or_has_not_started() {
        let history = [refused(0, 1, "a"), get(2, 3, Some("a"))];
        assert_eq!(verdict(&history), Err(3));
        let history = [get(0, 1, Some("a")), unknown(2, 3, "a")];
        assert_eq!(verdict(&history), Err(1));
    }

    /// Checks the history without the optimizations: a write with an unknown result can take effect
    /// at any time until the end.
    fn is_linearizable_without_shortcuts(operations: &[Operation]) -> bool {
        let mut numbers = ValueNumbers::default();
        let mut events = Vec::new();
        for (process, operation) in operations.iter().enumerate() {
            let access = match (operation.linearizable_read(), operation.put()) {
                (Some(value), _) => {
                    Access::Read(value.map_or(NOTHING, |value| numbers.number(value)))
                }
                (None, Some(value)) => Access::Write(numbers.number(value)),
                (None, None) => unreachable!("neither a read nor a write"),
            };
            let end = match operation.outcome {
                Outcome::Unknown(_) => u64::MAX,
                _ => operation.ended,
            };
            events.push((operation.invoked, Edge::Call, process, Action::Call(access)));
            events.push((end, Edge::Response, process, Action::Response(access)));
        }
        events.sort_by_key(|&(at, edge, process, _)| (at, edge, process));
        let actions = events
            .into_iter()
            .map(|(_, _, process, action)| (process, action));
        WGLChecker::<Register>::is_linearizable(History::from_actions(actions.collect()))
    }

    mod endurance {
        use super::*;

        #[test]
        #[ignore = "takes long: cargo xtask test endurance"]
        fn the_shortcuts_change_no_verdict() {
            let mut random = Random::new(1);
            let mut verdicts = [0, 0];
            for _ in 0..30_000 {
                let count = 3 + random.below(6);
                let history: Vec<Operation> = (0..count)
                    .map(|number| {
                        let begin = random.below(12) as u64;
                        let end = begin + random.below(5) as u64;
                        let value = random.one_of(&["v0", "v1", "v2", "v3"]);
                        match random.below(5) {
                            0 => put(begin, end, &format!("v{number}")),
                            1 => unknown(begin, end, &format!("v{number}")),
                            2 => get(begin, end, None),
                            _ => get(begin, end, Some(value)),
                        }
                    })
                    .collect();
                let expected = is_linearizable_without_shortcuts(&history);
                assert_eq!(verdict(&history).is_ok(), expected, "{history:#?}");
                verdicts[usize::from(expected)] += 1;
            }
            assert!(verdicts.iter().all(|&count| count > 1000), "{verdicts:?}");
        }

        mod extended {
            use super::*;

            #[test]
            #[ignore = "takes long: cargo xtask test endurance"]
            fn thousands_of_operations_including_unanswered_writes_are_checked() {
                // Eight clients. Each write takes effect halfway between its start and its end. Every
                // twentieth write is not answered, and some of these take effect late.
                let mut history = Vec::new();
                let mut effects: Vec<(u64, String)> = Vec::new();
                for number in 0..3000_u64 {
                    let (begin, value) = (number * 10, format!("v{number}"));
                    if number % 2 == 1 {
                        continue;
                    }
                    let effect = begin + 20;
                    if number % 20 == 0 {
                        history.push(unknown(begin, begin + 30, &value));
                        match number % 3 {
                            0 => {}
                            1 => effects.push((effect, value)),
                            _ => effects.push((effect + 900, value)),
                        }
                    } else {
                        history.push(put(begin, begin + 40, &value));
                        effects.push((effect, value));
                    }
                }
                effects.sort();
                for number in (1..3000_u64).step_by(2) {
                    let (begin, at) = (number * 10, number * 10 + 15);
                    let applied_count = effects.partition_point(|(effect, _)| *effect <= at);
                    let value = applied_count
                        .checked_sub(1)
                        .map(|last| effects[last].1.as_str());
                    history.push(get(begin, begin + 30, value));
                }
                assert_eq!(verdict(&history), Ok(()));
                // Let one of the late reads return a value that was overwritten long ago.
                let late = history.len() - 200;
                history[late] = get(history[late].invoked, history[late].ended, Some("v2"));
                assert_eq!(verdict(&history), Err(history[late].ended));
            }
        }
    }
}
