//! Connections of draining targets, which get no new connections.
//!
//! After each event, the current [`Fate`]s of each draining target are applied again. So if an
//! agent dies before it has reset the connections of a target, the next agent resets them. This
//! module also counts connections, to find out when a target ID is free.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use lb_common::tables::target::TargetId;

use crate::fate::{Clock, Clocks, Fate, Row};
use crate::sessions::CloseRule;

/// A target ID is free after this many consecutive sweeps of the connection tables have found no
/// connection to the target. One sweep is not enough, because it may have begun while the target
/// still got new connections.
const EMPTY_SWEEPS: u8 = 2;

type CloseRules = BTreeMap<TargetId, CloseRule>;

/// State of one target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct DrainState {
    /// True if the target is in a slot, so it gets new connections.
    in_slots: bool,
    /// When it has left the slots, if it was in them under this agent.
    left_at: Option<Instant>,
    /// True if the target may have received connections since its last reset: it has been in a
    /// slot, or another balancer has reported connections to it.
    may_have_connections: bool,
    /// No clock runs while it gets new connections, or after a reset.
    clocks: Clocks,
    /// The fate that has caused its last reset.
    reset_by: Option<Fate>,
    /// The last reset that its server has caused, and not an operator or this host's data path.
    failed_at: Option<Instant>,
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
        decide: impl Fn(TargetId) -> Vec<Fate>,
    ) -> BTreeSet<TargetId> {
        let serving_state = |old: DrainState| DrainState {
            in_slots: true,
            may_have_connections: true,
            clocks: old.clocks,
            failed_at: old.failed_at,
            connections: old.connections,
            ..DrainState::default()
        };
        let mut resets = BTreeSet::new();
        // `serving` and `states` are both sorted by ID, so walk through them together. With
        // thousands of targets, a lookup for each target would take much longer.
        let mut serving = serving.iter().copied().peekable();
        let mut new_targets = Vec::new();
        for (&id, state) in &mut self.states {
            while let Some(new_target) = serving.next_if(|&serving| serving < id) {
                new_targets.push(new_target);
            }
            if serving.next_if_eq(&id).is_some() {
                state.clocks.update(now, &[]);
                *state = serving_state(std::mem::take(state));
                continue;
            }
            if std::mem::take(&mut state.in_slots) {
                state.left_at = Some(now);
            }
            if !state.may_have_connections {
                continue;
            }
            state.clocks.update(now, &decide(id));
            if state.clocks.deadline().is_some_and(|end| end <= now) {
                state.may_have_connections = false;
                state.reset_by = state.clocks.first_to_end().map(|clock| clock.fate);
                if state.reset_by.is_some_and(|fate| fate.row != Row::Drained) {
                    state.failed_at = Some(now);
                }
                state.clocks = Clocks::default();
                resets.insert(id);
            }
        }
        new_targets.extend(serving);
        let new_targets = new_targets.into_iter();
        self.states
            .extend(new_targets.map(|id| (id, serving_state(DrainState::default()))));
        let clocks = self.states.values().map(|state| &state.clocks);
        self.next_reset = clocks.filter_map(Clocks::next_change).min();
        resets
    }

    /// Extends the grace times that were running when a `stall` began. No check could show a recovery in it.
    pub fn extend_grace(&mut self, stall: Duration) {
        for state in self.states.values_mut() {
            state.clocks.extend_grace(stall);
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
        states.filter_map(|(&id, state)| Some((id, state.clocks.deadline()?)))
    }

    /// Returns the targets in a drain, each with its deadline. A drain without one ends with its last
    /// connection.
    pub fn ending(&self) -> impl Iterator<Item = (TargetId, Option<Instant>)> {
        let states = self.states.iter().filter(|(_, state)| {
            let is_closing = state.clocks.closing().next().is_some();
            state.clocks.deadline().is_some() || is_closing && state.empty_sweeps < EMPTY_SWEEPS
        });
        states.map(|(&id, state)| (id, state.clocks.deadline()))
    }

    /// Returns the clocks that close connections of a target now.
    pub fn closing(&self, id: TargetId) -> impl Iterator<Item = &Clock> {
        let state = self.states.get(&id);
        state.into_iter().flat_map(|state| state.clocks.closing())
    }

    /// Returns the fate that has caused the last reset of a target.
    pub fn reset_by(&self, id: TargetId) -> Option<Fate> {
        self.states.get(&id)?.reset_by
    }

    /// Returns true if a target has got no new connections from `time` on.
    pub fn has_left_before(&self, id: TargetId, time: Instant) -> bool {
        let state = self.states.get(&id);
        state.is_some_and(|state| !state.in_slots && state.left_at < Some(time))
    }

    /// Returns when the server of a target last caused a reset.
    pub fn failed_at(&self, id: TargetId) -> Option<Instant> {
        self.states.get(&id)?.failed_at
    }

    /// Returns the targets that have connections and get no new ones, with [`Clocks::describe`].
    pub fn fates(&self) -> impl Iterator<Item = (TargetId, (Row, String))> {
        let ids = self.occupied.iter();
        ids.filter_map(|&id| Some((id, self.states.get(&id)?.clocks.describe()?)))
    }

    /// Returns the connection count of a target.
    pub fn connections(&self, id: TargetId) -> u64 {
        self.states.get(&id).map_or(0, |state| state.connections)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fate::{Cause, Deadline, DrainPolicy};

    const A: TargetId = TargetId(1);
    const TIME: Duration = Duration::from_secs(30);
    const DRAIN: DrainPolicy = DrainPolicy::Drain(Deadline::After(TIME));

    impl Draining {
        fn apply(
            &mut self,
            now: Instant,
            serving: &BTreeSet<TargetId>,
            policy: impl Fn(TargetId) -> DrainPolicy,
        ) -> BTreeSet<TargetId> {
            self.update(now, serving, |id| {
                let mut fate = Cause::Other.default_fate();
                fate.policy = policy(id);
                vec![fate]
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
        let sooner = |_| DrainPolicy::Drain(Deadline::After(TIME / 3));
        let later = now + TIME / 6;
        assert_eq!(draining.apply(later, &ids(&[]), sooner), ids(&[]));
        assert!(draining.deadlines().eq([(A, now + TIME / 3)]));
        let at_once = |_| DrainPolicy::Drain(Deadline::At(later));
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
    fn each_policy_resets_at_its_time() {
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        let after = |time| DrainPolicy::Drain(Deadline::After(seconds(time)));
        let at = |time| DrainPolicy::Drain(Deadline::At(start + seconds(time)));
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
        for (policy, second) in earliest_first {
            assert_eq!(second_of_reset(start, policy), second, "{policy:?}");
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
