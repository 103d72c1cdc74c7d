//! The parts of a cluster in which each server takes writes, as Galera's. A node that was bootstrapped
//! alone calls itself a working cluster, so only the sizes of the parts can show that it is wrong.

use std::time::Instant;

use super::STEADY_TIME;
use super::case::Facts;
use crate::event::CheckReport;

/// When a node has had other nodes in its part.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Company {
    /// The start of its last check that showed other nodes.
    last_seen: Option<Instant>,
    /// While it is the only node: the start of the first check that showed this.
    alone_since: Option<Instant>,
}

impl Company {
    pub(crate) fn record_check(&mut self, report: &CheckReport) {
        match report
            .identity
            .cluster_size
            .filter(|_| report.outcome.passed())
        {
            Some(0 | 1) => _ = self.alone_since.get_or_insert(report.began),
            Some(_) => (self.last_seen, self.alone_since) = (Some(report.began), None),
            None => {}
        }
    }
}

impl Facts<'_> {
    fn part_size(&self, index: usize) -> Option<usize> {
        Some(self.present(index)?.identity.cluster_size? as usize)
    }

    /// Returns true if the part of a node has room for all voters.
    pub(super) fn has_all_voters(&self, index: usize) -> bool {
        self.part_size(index)
            .is_none_or(|size| size >= self.voters.len())
    }

    /// Returns the node of a larger part of the same cluster that has answered last.
    pub(super) fn larger_part(&self, index: usize) -> Option<usize> {
        let (own, alone_since) = (
            self.part_size(index)?,
            self.servers[index].company.alone_since,
        );
        let larger = self.all().filter(|&other| {
            let voice = &self.servers[other];
            // While a node joins or leaves, the sizes differ by one.
            let is_larger = self.part_size(other).is_some_and(|size| {
                own < size && (own + size <= self.servers.len() || 2 * own <= size)
            });
            // A larger part stays the cluster if it shrinks to one node.
            let was_larger = alone_since.is_some()
                && voice.company.alone_since.is_some()
                && voice.company.last_seen >= alone_since;
            voice.has_passed
                && self.cluster(other) == self.cluster(index)
                && (is_larger || was_larger)
        });
        larger.max_by_key(|&other| self.present(other).map(|answer| answer.asked))
    }

    /// Returns true if a node in use and a `larger` part may only differ because nodes have joined or
    /// left between their checks.
    pub(super) fn may_be_outdated(&self, index: usize, larger: usize) -> bool {
        let (Some(own), Some(other)) = (self.present(index), self.present(larger)) else {
            return false;
        };
        self.servers[index].is_in_use && !(own.since..=own.asked).contains(&other.asked)
    }

    /// Like [`Self::larger_part`], if both nodes have long given their answers.
    pub(super) fn lasting_larger_part(&self, index: usize) -> Option<usize> {
        let larger = self.larger_part(index)?;
        let [own, other] = [self.present(index)?, self.present(larger)?];
        let since = match self.servers[larger].company.last_seen >= Some(own.since)
            && other.identity.cluster_size == Some(1)
        {
            true => own.since,
            false => own.since.max(other.since),
        };
        (own.asked.min(other.asked) >= since + STEADY_TIME).then_some(larger)
    }

    /// Returns true if a node that has lost is in one part with other nodes again.
    pub(super) fn has_rejoined(&self, index: usize) -> bool {
        let Some(size) = self
            .part_size(index)
            .filter(|&size| size > 1 && self.servers[index].has_passed)
        else {
            return false;
        };
        let is_companion = |other: usize| {
            let voice = &self.servers[other];
            let has_lost = voice.word.is_some_and(|word| word.defeat().is_some());
            voice.has_passed
                && !has_lost
                && self.part_size(other) == Some(size)
                && self.cluster(other) == self.cluster(index)
        };
        let is_majority =
            2 * size > self.servers.len() && self.cluster(index) == self.record.cluster.as_ref();
        (is_majority || self.all().any(is_companion)) && self.larger_part(index).is_none()
    }
}
