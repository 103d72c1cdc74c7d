//! Follows where two balancers would send new connections, without IO.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, SystemTime};

use lb_api::{ServiceStatus, Status};
use lb_config::{Algorithm, Route, ServiceName};
use serde::Serialize;

/// The lists keep this many of the latest entries, because a trial may run for weeks.
const ENTRIES_MAX: usize = 1000;

/// Two balancers never check at the same moment, so a shorter difference is no disagreement.
const DISAGREEMENT_MIN_MS: u64 = 1000;

/// Names of servers.
pub(super) type Servers = BTreeSet<String>;

/// The servers of each service.
pub(super) type Choices = BTreeMap<ServiceName, Servers>;

/// One look at a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Sample {
    pub(super) lb: Servers,
    /// `None`: the other balancer has not answered.
    pub(super) other: Option<Servers>,
    is_for_writes: bool,
    /// True if the service uses one of its usable servers at a time. Statistics do not show which.
    uses_one: bool,
    /// What `lb` says about the servers that only one of them uses.
    reasons: Vec<String>,
}

impl Sample {
    pub(super) fn new(status: &Status, service: &ServiceStatus, other: Option<Servers>) -> Self {
        let lb: Servers = service
            .targets
            .iter()
            .map(|it| it.server.to_string())
            .collect();
        let servers = status
            .pool(&service.pool)
            .map_or(&[][..], |pool| &pool.servers);
        let differing = other
            .iter()
            .flat_map(|other| other.symmetric_difference(&lb));
        let reasons = differing.map(|name| {
            let Some(server) = servers.iter().find(|server| server.name.as_str() == name) else {
                return format!("{name}: lb does not have this server");
            };
            let of_service = format!("service {}: ", service.name);
            let why = server.why.iter().map(ToString::to_string);
            let why = why.filter_map(|text| {
                Some(
                    text.strip_prefix("rule: ")
                        .or(text.strip_prefix(&of_service))?
                        .to_owned(),
                )
            });
            let failure = server.check.as_ref().filter(|check| !check.has_passed());
            let why: Vec<String> = why
                .chain(failure.map(|check| format!("its check says {check}")))
                .collect();
            format!("{name}: {}", why.join("; "))
        });
        Self {
            reasons: reasons.collect(),
            is_for_writes: service.route == Route::Leader,
            uses_one: service.algorithm == Algorithm::First && service.route != Route::Leader,
            lb,
            other,
        }
    }

    /// Adds why the other balancer does not use servers that `lb` uses. `state` returns that of a server.
    pub(super) fn explain_other(&mut self, state: impl Fn(&str) -> Option<String>) {
        let unused = self
            .other
            .iter()
            .flat_map(|other| self.lb.difference(other));
        let reasons =
            unused.filter_map(|name| Some(format!("{name}: HAProxy shows it as {}", state(name)?)));
        self.reasons.extend(reasons);
    }

    /// Returns `None` if the other balancer has not answered.
    pub(super) fn agrees(&self) -> Option<bool> {
        let other = self.other.as_ref()?;
        Some(self.lb == *other || self.uses_one && !self.lb.is_empty() && self.lb.is_subset(other))
    }
}

/// A time in which the balancers kept different servers for a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Disagreement {
    pub(super) service: ServiceName,
    pub(super) time: String,
    pub(super) duration_ms: u64,
    pub(super) lb: Servers,
    pub(super) other: Servers,
    pub(super) reasons: Vec<String>,
}

/// A new server for the writes. The times count from the start of the trial.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct LeaderChange {
    pub(super) service: ServiceName,
    pub(super) time: String,
    pub(super) from: String,
    pub(super) to: String,
    /// `None`: this balancer has not followed.
    pub(super) lb_at_ms: Option<u64>,
    pub(super) other_at_ms: Option<u64>,
}

/// How long the balancers had the same servers for all services.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Times {
    pub(super) agreed_ms: u64,
    pub(super) disagreed_ms: u64,
    /// The other balancer did not answer.
    pub(super) unknown_ms: u64,
}

/// All that has happened so far.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    pub(super) latest: BTreeMap<ServiceName, Sample>,
    pub(super) times: Times,
    pub(super) disagreements: VecDeque<Disagreement>,
    pub(super) leader_changes: VecDeque<LeaderChange>,
    last_ms: u64,
    /// The last single writer of `lb` and of the other balancer.
    writers: BTreeMap<ServiceName, [Option<String>; 2]>,
}

impl Comparison {
    /// Adds the samples that were taken at `now`. Returns the services whose servers have changed.
    pub(super) fn add(
        &mut self,
        now: Duration,
        clock: SystemTime,
        samples: BTreeMap<ServiceName, Sample>,
    ) -> Vec<ServiceName> {
        let now_ms = now.as_millis() as u64;
        self.count(now_ms - self.last_ms);
        self.last_ms = now_ms;
        let time = humantime::format_rfc3339_millis(clock).to_string();
        let mut changed = Vec::new();
        for (service, sample) in &samples {
            let last = self.latest.get(service);
            if last.is_some_and(|last| (&last.lb, &last.other) == (&sample.lb, &sample.other)) {
                continue;
            }
            changed.push(service.clone());
            if sample.is_for_writes {
                self.follow_writers(service, sample, &time);
            }
            if sample.agrees() == Some(false) {
                let disagreement = Disagreement {
                    service: service.clone(),
                    time: time.clone(),
                    duration_ms: 0,
                    lb: sample.lb.clone(),
                    other: sample.other.clone().unwrap_or_default(),
                    reasons: sample.reasons.clone(),
                };
                push(&mut self.disagreements, disagreement);
            }
        }
        self.latest = samples;
        changed
    }

    /// Returns the disagreements that have lasted, and the number of the shorter differences.
    pub(super) fn lasting_disagreements(&self) -> (Vec<Disagreement>, usize) {
        let all = self.disagreements.iter().cloned();
        let (lasting, brief): (Vec<_>, Vec<_>) =
            all.partition(|it| it.duration_ms >= DISAGREEMENT_MIN_MS);
        (lasting, brief.len())
    }

    /// Counts the time since the latest samples for them.
    fn count(&mut self, elapsed_ms: u64) {
        let has = |result| self.latest.values().any(|sample| sample.agrees() == result);
        *match (has(Some(false)), has(None)) {
            (true, _) => &mut self.times.disagreed_ms,
            (false, true) => &mut self.times.unknown_ms,
            (false, false) => &mut self.times.agreed_ms,
        } += elapsed_ms;
        for (service, _) in self
            .latest
            .iter()
            .filter(|(_, it)| it.agrees() == Some(false))
        {
            if let Some(open) = self
                .disagreements
                .iter_mut()
                .rfind(|it| it.service == *service)
            {
                open.duration_ms += elapsed_ms;
            }
        }
    }

    fn follow_writers(&mut self, service: &ServiceName, sample: &Sample, time: &str) {
        let writers = self.writers.entry(service.clone()).or_default();
        for (side, servers) in [Some(&sample.lb), sample.other.as_ref()]
            .into_iter()
            .enumerate()
        {
            let Some(to) = servers
                .filter(|all| all.len() == 1)
                .and_then(BTreeSet::first)
            else {
                continue;
            };
            let Some(from) = writers[side].replace(to.clone()).filter(|from| from != to) else {
                continue;
            };
            let last = self
                .leader_changes
                .iter_mut()
                .rfind(|it| it.service == *service);
            let seen = last.filter(|it| it.to == *to).map(|it| {
                if side == 0 {
                    &mut it.lb_at_ms
                } else {
                    &mut it.other_at_ms
                }
            });
            match seen {
                Some(at @ None) => *at = Some(self.last_ms),
                // It has only come back to the writer that the other one has had all along.
                _ if writers[1 - side].as_ref() == Some(to) => {}
                _ => {
                    let at = |wanted| (side == wanted).then_some(self.last_ms);
                    let (service, time, to) = (service.clone(), time.to_owned(), to.clone());
                    push(
                        &mut self.leader_changes,
                        LeaderChange {
                            service,
                            time,
                            from,
                            to,
                            lb_at_ms: at(0),
                            other_at_ms: at(1),
                        },
                    );
                }
            }
        }
    }
}

fn push<T>(list: &mut VecDeque<T>, entry: T) {
    if list.len() == ENTRIES_MAX {
        list.pop_front();
    }
    list.push_back(entry);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares a write service, with a sample each second: `lb`'s servers, and the other's or `?`.
    fn compare(samples: &[(&str, &str)]) -> Comparison {
        let servers = |text: &str| text.chars().map(String::from).collect::<Servers>();
        let mut comparison = Comparison::default();
        for (second, (lb, other)) in (0..).zip(samples) {
            let other = (*other != "?").then(|| servers(other));
            let sample = Sample {
                lb: servers(lb),
                other,
                is_for_writes: true,
                ..Sample::default()
            };
            comparison.add(
                Duration::from_secs(second),
                SystemTime::UNIX_EPOCH,
                [("w".into(), sample)].into(),
            );
        }
        comparison
    }

    fn changes(comparison: &Comparison) -> Vec<(&str, Option<u64>, Option<u64>)> {
        comparison
            .leader_changes
            .iter()
            .map(|it| (&*it.to, it.lb_at_ms, it.other_at_ms))
            .collect()
    }

    #[test]
    fn a_brief_difference_is_only_counted() {
        let mut comparison = compare(&[("a", "b"), ("a", "a"), ("", "a")]);
        comparison.count(145);
        let (lasting, brief) = comparison.lasting_disagreements();
        assert_eq!(
            (lasting.len(), brief, comparison.times.disagreed_ms),
            (1, 1, 1145)
        );
    }

    #[test]
    fn a_switchover_is_one_change_with_the_time_of_each_balancer() {
        let comparison = compare(&[
            ("a", "a"),
            ("", "a"),
            ("b", "a"),
            ("b", "a"),
            ("b", "ab"),
            ("b", "b"),
            ("b", "b"),
        ]);
        assert_eq!(changes(&comparison), [("b", Some(2000), Some(5000))]);
        let durations: Vec<u64> = comparison
            .disagreements
            .iter()
            .map(|it| it.duration_ms)
            .collect();
        assert_eq!(durations, [1000, 2000, 1000]);
        assert_eq!(
            comparison.times,
            Times {
                agreed_ms: 2000,
                disagreed_ms: 4000,
                unknown_ms: 0
            }
        );
        let slower = compare(&[("a", "a"), ("a", "b"), ("b", "b")]);
        assert_eq!(changes(&slower), [("b", Some(2000), Some(1000))]);
    }

    #[test]
    fn a_restart_of_the_other_balancer_is_no_change() {
        let comparison = compare(&[("a", "a"), ("a", "?"), ("a", "abc"), ("a", "a")]);
        assert_eq!(changes(&comparison), []);
        assert_eq!(
            comparison.times,
            Times {
                agreed_ms: 1000,
                disagreed_ms: 1000,
                unknown_ms: 1000
            }
        );
    }

    #[test]
    fn a_writer_that_only_one_balancer_takes_has_one_time() {
        let comparison = compare(&[("a", "a"), ("", "b"), ("a", "a")]);
        assert_eq!(changes(&comparison), [("b", None, Some(1000))]);
    }
}
