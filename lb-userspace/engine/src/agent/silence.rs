//! Servers that pass their checks, but do not answer clients. The path check decides about the servers
//! that it can probe. For the others, such as those with direct delivery, the clients are the evidence.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use lb_common::tables::target::TargetId;
use lb_config::{Mode, ServiceName};

use crate::agent::Agent;

/// The time over which failures and successes are compared.
const WINDOW: Duration = Duration::from_secs(5);
/// A client that connects at the end of a window can have repeated its SYN this often.
const FAILURES_PER_SUCCESS: u64 = 4;
/// How long a verdict lasts without clients or probes. A balancer that has given up the VIP has neither.
pub(super) const MEMORY: Duration = Duration::from_mins(5);

/// The targets that have left a SYN unanswered.
pub(super) type Silences = BTreeMap<TargetId, Silence>;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Silence {
    /// The start of the window, and the target's established connections at that time.
    start: Option<(Instant, u64)>,
    pub(super) failures: u64,
    /// The end of the last window in which most clients failed.
    confirmed: Option<Instant>,
}

impl Silence {
    /// Returns false if the target answers again.
    fn update(&mut self, now: Instant, established: u64) -> bool {
        let Some((start, before)) = self.start else {
            // The clients of the failures so far may be among the established connections.
            (self.start, self.failures) = (Some((now, established)), 0);
            return true;
        };
        if now < start + WINDOW {
            return true;
        }
        self.start = Some((now, established));
        let (failures, successes) = (
            std::mem::take(&mut self.failures),
            established.saturating_sub(before),
        );
        if failures > FAILURES_PER_SUCCESS * successes {
            self.confirmed = Some(now);
        } else if successes > 0 {
            return false;
        }
        self.confirmed.is_some_and(|at| now < at + MEMORY)
    }
}

impl Agent {
    /// Returns the highest target for which the agent needs
    /// [`Event::Established`](crate::Event::Established) each second.
    pub fn last_suspect_target(&self) -> Option<TargetId> {
        let after_policy = self.targets_after_policy().into_iter().map(|(id, _)| id);
        after_policy.chain(self.silences.keys().copied()).max()
    }

    pub(super) fn record_established(&mut self, now: Instant, counts: &[u64]) {
        let mut silences = std::mem::take(&mut self.silences);
        silences.retain(|&id, silence| {
            self.should_answer(id)
                && counts
                    .get(id.0 as usize)
                    .is_none_or(|&count| silence.update(now, count))
        });
        self.silences = silences;
    }

    /// Returns true if the server passes its checks, is not probed, and its packets pass this balancer.
    /// Without them, a silent server looks like a silent client.
    fn should_answer(&self, id: TargetId) -> bool {
        let target = self
            .installed
            .targets
            .get(&id)
            .filter(|target| target.mode.translates_ports())
            .filter(|target| !self.path_check.covers(target.server));
        let member = target.and_then(|target| {
            let (service, pool) = self.service_of_target(target)?;
            pool.member_of_target(service, target.server)
        });
        member.is_some_and(|member| member.has_passed())
    }

    pub(super) fn is_silent(&self, id: TargetId) -> bool {
        let silence = self.silences.get(&id);
        silence.is_some_and(|silence| silence.confirmed.is_some()) || self.lacks_any_path(id)
    }

    /// Returns true if the kernel path to a target has failed, and the proxy may not step in.
    fn lacks_any_path(&self, id: TargetId) -> bool {
        let Some(target) = self.installed.targets.get(&id) else {
            return false;
        };
        let has_proxy = || {
            let service = self.service_of_target(target);
            service.is_some_and(|(service, _)| self.config.may_take_proxy(service))
        };
        target.mode == Mode::Nat && self.path_check.has_failed(target.server) && !has_proxy()
    }

    /// Returns the services of which no target answers, with the hosts of these targets.
    pub(crate) fn silent_services(&self) -> BTreeMap<ServiceName, BTreeSet<IpAddr>> {
        let targets = self.installed.targets_of(self.silences.keys());
        let mut listeners: BTreeSet<_> = targets.map(|(_, target)| target.listen).collect();
        let failed = self.path_check.failed_servers();
        // This runs on each tick, and nearly always finds nothing.
        if !failed.is_empty() {
            let targets = self.installed.targets.values();
            let targets = targets.filter(|target| failed.contains(&target.server));
            listeners.extend(targets.map(|target| target.listen));
        }
        let silent = listeners.iter().filter_map(|listen| {
            let ids = self
                .services
                .serving(listen)
                .filter(|ids| !ids.is_empty() && ids.iter().all(|&id| self.is_silent(id)))?;
            let hosts = self
                .installed
                .targets_of(ids)
                .map(|(_, target)| target.server.ip());
            let service = self.service_at(listen).filter(|it| !it.is_for_reads())?;
            Some((service.name.clone(), hosts.collect()))
        });
        silent.collect()
    }
}

#[test]
fn a_target_is_silent_while_most_of_its_clients_fail() {
    let (mut now, mut total) = (Instant::now(), 100);
    let mut verdicts = |windows: &[(u64, u64)]| -> Vec<bool> {
        let mut silence = Silence::default();
        silence.update(now, total);
        let verdicts = windows.iter().map(|&(failures, successes)| {
            (now, total, silence.failures) = (now + WINDOW, total + successes, failures);
            silence.update(now, total)
        });
        verdicts.collect()
    };
    assert_eq!(verdicts(&[(0, 0)]), [false]);
    assert_eq!(verdicts(&[(30, 10)]), [false]);
    assert_eq!(verdicts(&[(9, 1), (0, 0), (0, 1)]), [true, true, false]);
}
