//! Connections of draining targets, which get no new connections.
//!
//! After each event, the current [`DrainPolicy`] of each draining target is applied again. So if an
//! agent dies before it has reset the connections of a target, the next agent resets them. This
//! module also counts connections, to find out when a target ID is free.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use lb_common::tables::target::TargetId;

use crate::fate::{Deadline, DrainPolicy, Fate};
use crate::sessions::CloseRule;

/// A target ID is free after this many consecutive sweeps of the connection tables have found no
/// connection to the target. One sweep is not enough, because it may have begun while the target
/// still got new connections.
const EMPTY_SWEEPS: u8 = 2;

type CloseRules = BTreeMap<TargetId, CloseRule>;

/// State of one target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct DrainState {
    /// True if the target is in a slot, so it gets new connections.
    in_slots: bool,
    /// True if the target may have received connections since its last reset: it has been in a
    /// slot, or another balancer has reported connections to it.
    may_have_connections: bool,
    /// The last decision, while it gets no new connections and has not been reset.
    fate: Option<Fate>,
    /// When the grace time of [`DrainPolicy::Move`] has begun.
    grace_start: Option<Instant>,
    /// When the timeout of the [`Deadline`] has begun.
    timeout_start: Option<Instant>,
    /// When the remaining connections are reset.
    reset_at: Option<Instant>,
    /// True during a drain without a deadline.
    is_moving: bool,
    empty_sweeps: u8,
    connections: u64,
}

/// State of all targets.
#[derive(Clone, Debug, Default)]
pub struct Draining {
    states: BTreeMap<TargetId, DrainState>,
    /// Next deadline of a drain, or end of a grace time.
    next_reset: Option<Instant>,
    /// The targets outside of the slots that had connections at the last count.
    occupied: Vec<TargetId>,
    /// The clusters of targets whose servers have left a pool without roles.
    former_clusters: BTreeMap<TargetId, String>,
    /// The content of the last `Action::CloseSessions`.
    close_rules: CloseRules,
    is_postponed: bool,
}

impl Draining {
    /// Adds a new target. It has no connections yet.
    pub fn add(&mut self, id: TargetId) {
        self.states.entry(id).or_default();
    }

    /// Adds the targets of a previous agent. They may have connections.
    pub fn adopt(&mut self, ids: impl Iterator<Item = TargetId>) {
        for id in ids {
            self.states.entry(id).or_default().may_have_connections = true;
        }
    }

    /// Records that a target may get connections without being in a slot. Returns true if the
    /// target was not expected to have connections before.
    pub fn expect_connections(&mut self, id: TargetId) -> bool {
        let state = self.states.entry(id).or_default();
        state.empty_sweeps = 0;
        !std::mem::replace(&mut state.may_have_connections, true)
    }

    /// Returns the targets for which [`Self::update`] needs a fate.
    pub fn undecided(&self, serving: &BTreeSet<TargetId>) -> BTreeSet<TargetId> {
        let used = self.states.iter().filter(|(_, it)| it.may_have_connections);
        &BTreeSet::from_iter(used.map(|(&id, _)| id)) - serving
    }

    /// Updates all targets and returns those that need a reset of their connections now. `serving`
    /// are the targets that get new connections from now on.
    pub fn update(
        &mut self,
        now: Instant,
        serving: &BTreeSet<TargetId>,
        decide: impl Fn(TargetId) -> Fate,
    ) -> BTreeSet<TargetId> {
        let serving_state = |connections| DrainState {
            in_slots: true,
            may_have_connections: true,
            connections,
            ..DrainState::default()
        };
        let mut resets = BTreeSet::new();
        // `serving` and `states` are both sorted by ID, so walk through them together. With
        // thousands of targets, a lookup for each target would take much longer.
        let mut serving = serving.iter().copied().peekable();
        let mut new_targets = Vec::new();
        let mut grace_ends = Vec::new();
        for (&id, state) in &mut self.states {
            while let Some(new_target) = serving.next_if(|&serving| serving < id) {
                new_targets.push(new_target);
            }
            if serving.next_if_eq(&id).is_some() {
                *state = serving_state(state.connections);
                continue;
            }
            (state.in_slots, state.is_moving) = (false, false);
            if !state.may_have_connections {
                continue;
            }
            let fate = decide(id);
            let mut policy = fate.policy;
            // An hour of lag must not count as the time for which a new failure has lasted.
            let previous = state.fate.replace(fate).and_then(|it| it.policy.grace());
            let grace_start = state
                .grace_start
                .take()
                .filter(|_| previous == policy.grace());
            let grace_start = grace_start.unwrap_or(now);
            if let DrainPolicy::Move { grace, drain } = policy {
                state.grace_start = Some(grace_start);
                match (grace_start + grace, drain) {
                    (end, _) if now < end => grace_ends.push(end),
                    (_, Some(drain)) => policy = DrainPolicy::Drain(Deadline::after(drain)),
                    (_, None) => state.is_moving = true,
                }
            }
            let is_due = match policy {
                DrainPolicy::Reset => true,
                DrainPolicy::Drain(deadline) => {
                    let start = state.timeout_start.unwrap_or(now);
                    state.timeout_start = deadline.timeout.map(|_| start);
                    let timeout_end = deadline.timeout.map(|timeout| start + timeout);
                    state.reset_at = timeout_end.into_iter().chain(deadline.at).min();
                    state.reset_at.is_some_and(|reset_at| reset_at <= now)
                }
                DrainPolicy::Keep | DrainPolicy::Move { .. } => {
                    (state.timeout_start, state.reset_at) = (None, None);
                    false
                }
            };
            if is_due {
                state.may_have_connections = false;
                (state.fate, state.grace_start) = (None, None);
                (state.timeout_start, state.reset_at) = (None, None);
                resets.insert(id);
            }
        }
        new_targets.extend(serving);
        let new_targets = new_targets.into_iter();
        self.states
            .extend(new_targets.map(|id| (id, serving_state(0))));
        let deadlines = self.deadlines().map(|(_, reset_at)| reset_at);
        self.next_reset = deadlines.chain(grace_ends).min();
        resets
    }

    /// Extends the grace times that were running when a `stall` began. No check could show a recovery in it.
    pub fn extend_grace(&mut self, stall: Duration) {
        let waiting = self
            .states
            .values_mut()
            .filter(|state| !state.is_moving && state.reset_at.is_none());
        for start in waiting.filter_map(|state| state.grace_start.as_mut()) {
            *start += stall;
        }
    }

    /// Returns true if a deadline has passed.
    pub fn is_reset_due(&self, now: Instant) -> bool {
        self.next_reset.is_some_and(|at| at <= now)
    }

    /// Stores the connection count of each target. Returns true if a target ID may have become
    /// free.
    pub fn record_connection_counts(&mut self, counts: &BTreeMap<TargetId, u64>) -> bool {
        let mut has_free_ids = false;
        self.occupied.clear();
        for (id, state) in &mut self.states {
            state.connections = counts.get(id).copied().unwrap_or(0);
            if state.in_slots {
                continue;
            }
            self.occupied.extend((state.connections > 0).then_some(id));
            state.empty_sweeps = match state.connections {
                0 => state.empty_sweeps.saturating_add(1),
                _ => 0,
            };
            has_free_ids |= state.empty_sweeps == EMPTY_SWEEPS;
        }
        has_free_ids
    }

    /// Returns the targets that have no connections and cannot get any.
    pub fn free_ids(&self) -> impl Iterator<Item = TargetId> {
        let states = self.states.iter();
        let free = states.filter(|(_, state)| state.empty_sweeps >= EMPTY_SWEEPS);
        free.map(|(&id, _)| id)
    }

    /// Removes a target when its ID is free.
    pub fn remove(&mut self, id: TargetId) {
        self.states.remove(&id);
        self.former_clusters.remove(&id);
    }

    pub fn remember_clusters(&mut self, clusters: Vec<(TargetId, String)>) {
        self.former_clusters.extend(clusters);
    }

    pub fn former_cluster(&self, id: TargetId) -> Option<&String> {
        self.former_clusters.get(&id)
    }

    /// Stores `rules`, or no rule if they must wait. Returns the previous rules if they differ.
    pub fn set_close_rules(&mut self, rules: CloseRules, must_wait: bool) -> Option<CloseRules> {
        self.is_postponed = must_wait && !rules.is_empty();
        let rules = if must_wait { CloseRules::new() } else { rules };
        (rules != self.close_rules).then(|| std::mem::replace(&mut self.close_rules, rules))
    }

    pub fn close_rules(&self) -> &CloseRules {
        &self.close_rules
    }

    /// Returns true if a drain waits for the commands of other balancers.
    pub fn is_postponed(&self) -> bool {
        self.is_postponed
    }

    /// Returns the draining targets with their deadlines.
    pub fn deadlines(&self) -> impl Iterator<Item = (TargetId, Instant)> {
        let states = self.states.iter();
        states.filter_map(|(&id, state)| Some((id, state.reset_at?)))
    }

    /// Returns the targets in a drain, each with its deadline. A drain without one ends with its last
    /// connection.
    pub fn ending(&self) -> impl Iterator<Item = (TargetId, Option<Instant>)> {
        let states = self.states.iter().filter(|(_, state)| {
            state.reset_at.is_some() || state.is_moving && state.empty_sweeps < EMPTY_SWEEPS
        });
        states.map(|(&id, state)| (id, state.reset_at))
    }

    /// Returns the fate of a target's connections, unless the target serves or has been reset.
    pub fn fate(&self, id: TargetId) -> Option<Fate> {
        self.states.get(&id)?.fate
    }

    /// Returns the targets that have connections and get no new ones.
    pub fn fates(&self) -> impl Iterator<Item = (TargetId, Fate)> {
        self.occupied
            .iter()
            .filter_map(|&id| Some((id, self.fate(id)?)))
    }

    /// Returns the connection count of a target.
    pub fn connections(&self, id: TargetId) -> u64 {
        self.states.get(&id).map_or(0, |state| state.connections)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: TargetId = TargetId(1);
    const TIME: Duration = Duration::from_secs(30);
    const DRAIN: DrainPolicy = DrainPolicy::Drain(Deadline::after(TIME));

    impl Draining {
        fn apply(
            &mut self,
            now: Instant,
            serving: &BTreeSet<TargetId>,
            policy: impl Fn(TargetId) -> DrainPolicy,
        ) -> BTreeSet<TargetId> {
            self.update(now, serving, |id| {
                Fate::new(crate::fate::Row::Other, policy(id))
            })
        }
    }

    fn ids(ids: &[TargetId]) -> BTreeSet<TargetId> {
        ids.iter().copied().collect()
    }

    fn serving_a(now: Instant) -> Draining {
        let mut draining = Draining::default();
        assert_eq!(
            draining.apply(now, &ids(&[A]), |_| DrainPolicy::Reset),
            ids(&[])
        );
        draining
    }

    #[test]
    fn connections_are_reset_once_when_a_target_leaves_the_slots() {
        let now = Instant::now();
        let mut draining = serving_a(now);
        assert_eq!(
            draining.apply(now, &ids(&[]), |_| DrainPolicy::Reset),
            ids(&[A])
        );
        assert_eq!(
            draining.apply(now, &ids(&[]), |_| DrainPolicy::Reset),
            ids(&[])
        );
    }

    #[test]
    fn connections_are_reset_again_when_a_target_leaves_the_slots_again() {
        let now = Instant::now();
        let mut draining = serving_a(now);
        draining.apply(now, &ids(&[]), |_| DrainPolicy::Reset);
        draining.apply(now, &ids(&[A]), |_| DrainPolicy::Reset);
        assert_eq!(
            draining.apply(now, &ids(&[]), |_| DrainPolicy::Reset),
            ids(&[A])
        );
    }

    #[test]
    fn draining_connections_are_reset_at_the_deadline_and_not_before() {
        let now = Instant::now();
        let mut draining = serving_a(now);
        assert_eq!(draining.apply(now, &ids(&[]), |_| DRAIN), ids(&[]));
        let before = now + TIME - Duration::from_nanos(1);
        assert_eq!(draining.apply(before, &ids(&[]), |_| DRAIN), ids(&[]));
        assert_eq!(draining.apply(now + TIME, &ids(&[]), |_| DRAIN), ids(&[A]));
    }

    #[test]
    fn a_changed_deadline_counts_from_the_start_of_the_drain() {
        let now = Instant::now();
        let mut draining = serving_a(now);
        draining.apply(now, &ids(&[]), |_| DRAIN);
        assert!(draining.deadlines().eq([(A, now + TIME)]));
        let sooner = |_| DrainPolicy::Drain(Deadline::after(TIME / 3));
        let later = now + TIME / 6;
        assert_eq!(draining.apply(later, &ids(&[]), sooner), ids(&[]));
        assert!(draining.deadlines().eq([(A, now + TIME / 3)]));
        let at_once = |_| DrainPolicy::Drain(Deadline::at(later));
        assert_eq!(draining.apply(later, &ids(&[]), at_once), ids(&[A]));
        assert_eq!(draining.deadlines().count(), 0);
    }

    /// Returns when `policy` resets the connections, in seconds after `start`.
    fn second_of_reset(start: Instant, policy: DrainPolicy) -> Option<u64> {
        let mut draining = serving_a(start);
        (0..100).find(|&second| {
            let now = start + Duration::from_secs(second);
            draining.apply(now, &ids(&[]), |_| policy) == ids(&[A])
        })
    }

    #[test]
    fn two_policies_reset_as_soon_as_the_earlier_one_alone() {
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        let after = |time| DrainPolicy::Drain(Deadline::after(seconds(time)));
        let at = |time| DrainPolicy::Drain(Deadline::at(start + seconds(time)));
        let moving = |grace, drain| DrainPolicy::Move {
            grace: seconds(grace),
            drain: Some(seconds(drain)),
        };
        let (grace, drain) = (seconds(20), None);
        let earliest_first = [
            (DrainPolicy::Reset, Some(0)),
            (moving(3, 0), Some(3)),
            (at(5), Some(5)),
            (after(10), Some(10)),
            (moving(20, 10), Some(30)),
            (at(40), Some(40)),
            (after(50), Some(50)),
            (moving(5, 55), Some(60)),
            (DrainPolicy::Move { grace, drain }, None),
            (DrainPolicy::Keep, None),
        ];
        for (index, &(earlier, second)) in earliest_first.iter().enumerate() {
            assert_eq!(second_of_reset(start, earlier), second, "{earlier:?}");
            for &(later, _) in &earliest_first[index..] {
                for both in [earlier.and(later), later.and(earlier)] {
                    let reset = second_of_reset(start, both);
                    assert_eq!(reset, second, "{earlier:?} and {later:?}");
                }
            }
        }
    }

    #[test]
    fn a_drain_ends_when_the_target_serves_again() {
        let now = Instant::now();
        let mut draining = serving_a(now);
        draining.apply(now, &ids(&[]), |_| DRAIN);
        draining.apply(now + TIME / 2, &ids(&[A]), |_| DRAIN);
        assert_eq!(draining.apply(now + TIME, &ids(&[]), |_| DRAIN), ids(&[]));
    }

    #[test]
    fn kept_connections_are_reset_when_the_policy_changes() {
        let now = Instant::now();
        let mut draining = serving_a(now);
        assert_eq!(
            draining.apply(now, &ids(&[]), |_| DrainPolicy::Keep),
            ids(&[])
        );
        assert_eq!(
            draining.apply(now, &ids(&[]), |_| DrainPolicy::Reset),
            ids(&[A])
        );
    }

    #[test]
    fn a_new_agent_does_the_reset_that_a_dead_agent_missed() {
        let mut draining = Draining::default();
        draining.adopt([A].into_iter());
        assert_eq!(
            draining.apply(Instant::now(), &ids(&[]), |_| DrainPolicy::Reset),
            ids(&[A])
        );
    }

    #[test]
    fn an_id_is_free_after_two_sweeps_in_a_row_without_its_flows() {
        let now = Instant::now();
        let mut draining = serving_a(now);
        draining.apply(now, &ids(&[]), |_| DrainPolicy::Keep);
        assert!(!draining.record_connection_counts(&BTreeMap::new()));
        assert!(!draining.record_connection_counts(&BTreeMap::from([(A, 1)])));
        assert!(!draining.record_connection_counts(&BTreeMap::new()));
        assert_eq!(draining.free_ids().next(), None);
        assert!(draining.record_connection_counts(&BTreeMap::new()));
        assert!(draining.free_ids().eq([A]));
        assert!(!draining.record_connection_counts(&BTreeMap::new()));
    }

    #[test]
    fn sweeps_while_a_target_serves_do_not_count() {
        let now = Instant::now();
        let mut draining = serving_a(now);
        for _ in 0..EMPTY_SWEEPS {
            assert!(!draining.record_connection_counts(&BTreeMap::new()));
        }
        draining.apply(now, &ids(&[]), |_| DrainPolicy::Keep);
        assert_eq!(draining.free_ids().next(), None);
    }
}
