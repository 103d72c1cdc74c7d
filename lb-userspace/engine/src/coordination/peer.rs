//! The last notice of another balancer, and how it differs from this balancer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::{Difference, Fitness, Grade, PeerReport};
use lb_config::{CommandLog, ReportedCommand};

use super::{Notice, Outlook};
use crate::{FirstChoice, Leader};

/// A balancer publishes a notice every second. Without one for this long, its main loop hangs,
/// although its other threads keep the link open.
pub(super) const NOTICE_TIMEOUT: Duration = Duration::from_secs(5);

/// The servers here and there, and since when they differ, by the name of the pool or service.
type Differences = BTreeMap<String, ([Option<String>; 2], Instant)>;

/// Another balancer that sends notices.
#[derive(Debug)]
pub(super) struct Peer {
    notice: Arc<Notice>,
    received: Instant,
    fitness_since: Instant,
    leaders: Differences,
    servers: Differences,
}

impl Peer {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            notice: Arc::default(),
            received: now,
            fitness_since: now,
            leaders: Differences::new(),
            servers: Differences::new(),
        }
    }

    /// Stores a notice. Returns false if it is the notice of the last call.
    pub(super) fn receive(&mut self, notice: &Arc<Notice>, now: Instant) -> bool {
        if Arc::ptr_eq(&self.notice, notice) {
            return false;
        }
        let [old, new] = [&self.notice, notice].map(|n| n.outlook.as_ref().map(|o| &o.fitness));
        if old != new {
            self.fitness_since = now;
        }
        (self.notice, self.received) = (Arc::clone(notice), now);
        true
    }

    pub(super) fn commands(&self) -> &[ReportedCommand] {
        &self.notice.commands
    }

    /// Returns `None` if the main loop of the balancer does not run yet, or hangs.
    pub(super) fn outlook(&self, now: Instant) -> Option<&Outlook> {
        let outlook = self.notice.outlook.as_ref();
        outlook.filter(|_| now < self.received + NOTICE_TIMEOUT)
    }

    /// Updates the differences from this balancer's outlook, `own`.
    pub(super) fn compare(&mut self, own: &Outlook, now: Instant) {
        let (mut leaders, mut servers) = (Differences::new(), Differences::new());
        let since = |old: &Differences, name: &str| old.get(name).map_or(now, |(_, at)| *at);
        if let Some(theirs) = self.outlook(now) {
            for (pool, here) in &own.leaders {
                let Some(there) = theirs.leaders.get(pool) else {
                    continue;
                };
                let address = |leader: &Option<Leader>| leader.as_ref().map(|l| l.address);
                if address(here) != address(there) {
                    let names = [here, there].map(|l| l.as_ref().map(|l| l.name.to_string()));
                    let since = since(&self.leaders, pool.as_str());
                    leaders.insert(pool.to_string(), (names, since));
                }
            }
            for (service, here) in &own.choices {
                let there = theirs.choices.get(service);
                if there.is_some_and(|there| there.server != here.server) {
                    let address = |choice: &FirstChoice| choice.server.to_string();
                    let addresses = [Some(here), there].map(|choice| choice.map(address));
                    let since = since(&self.servers, service.as_str());
                    servers.insert(service.to_string(), (addresses, since));
                }
            }
        }
        (self.leaders, self.servers) = (leaders, servers);
    }

    /// Returns the report for the API. `log` and `digests` are those of this balancer. Without
    /// `digests`, no settings are compared.
    pub(super) fn report(
        &self,
        log: &CommandLog,
        digests: Option<&BTreeMap<String, u64>>,
        now: Instant,
    ) -> PeerReport {
        let Some(outlook) = self.outlook(now) else {
            let fitness = Fitness {
                grade: Grade::Unreachable,
                ..Fitness::default()
            };
            return PeerReport {
                fitness,
                ..PeerReport::default()
            };
        };
        let since_ms = |at: Instant| now.saturating_duration_since(at).as_millis() as u64;
        let list = |differences: &Differences| {
            let differences = differences.clone().into_iter();
            let differences = differences.map(|(name, ([here, there], since))| Difference {
                name,
                here,
                there,
                since_ms: since_ms(since),
            });
            differences.collect()
        };
        let different_settings = digests.map(|own| {
            let parts: BTreeSet<&String> = own.keys().chain(outlook.digests.keys()).collect();
            let differs = |part: &&String| own.get(*part) != outlook.digests.get(*part);
            parts.into_iter().filter(differs).cloned().collect()
        });
        PeerReport {
            fitness: outlook.fitness.clone(),
            fitness_since_ms: since_ms(self.fitness_since),
            lacks_commands: log.is_ahead_of(self.commands()),
            paused: outlook.paused.clone(),
            draining: outlook.draining.clone(),
            different_settings: different_settings.unwrap_or_default(),
            different_leaders: list(&self.leaders),
            different_servers: list(&self.servers),
        }
    }
}
