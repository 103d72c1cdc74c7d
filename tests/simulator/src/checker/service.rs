//! Checks that a balancer serves if the plain balancer does, and that the VIP is on one that can.

use lb_engine::TICK;

use super::{
    Checker, Excuse, Level, PATIENCE, Service, Situation, Subject, Symptom, Timer, View, names,
    subjects,
};
use crate::seconds;
use crate::servers::{Host, Role, Servers, System};

/// A node that has not heard a leader for this many seconds is cut off, however slow the heartbeats are.
const CONTACT_SECONDS: u64 = 10;

impl Checker {
    pub(super) fn check_service(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            index,
            view,
            ..
        } = subject;
        let (now, runs) = (servers.now, view.running_since.is_some());
        self.records[index].plain.advance(servers, view);
        let [plain_writers, _] = &self.records[index].plain.targets;
        self.score.advance(subject, plain_writers);
        for service in Service::BOTH {
            let is_worse = runs
                && !view.serves(servers, service)
                && self.records[index].plain.serves(servers, view, service);
            let excuse = is_worse.then(|| self.excuse(subject, service)).flatten();
            if let Some(excuse) = excuse {
                *self.excused.entry(excuse).or_default() += TICK;
            }
            let record = &mut self.records[index];
            let (own, plain) = (
                view.targets(service),
                &record.plain.targets[service as usize],
            );
            let symptom = match service {
                Service::Write if !own.is_empty() => Symptom::WorseWriter,
                _ => Symptom::Outage,
            };
            let timer = &mut record.outages[service as usize];
            if timer.expires(is_worse && excuse.is_none(), now, PATIENCE) {
                let (noun, own, plain) = (service.noun(), names(own), names(plain));
                let text = format!(
                    "has sent {noun} to {own} for {PATIENCE:?}; the plain balancer uses {plain}"
                );
                self.fail(subject, symptom, &text);
            }
        }
        // The only named server could as well be a primary with a source from outside: `tests/twins.rs`.
        let has_twin = !self.records[index].knowledge.has_had_writer()
            && matches!(view.file[..], [host] if servers.word(host).is_writable && servers.word(host).source.is_some());
        let is_ignored = runs
            && !has_twin
            && has_healthy_file(subject)
            && !view.serves(servers, Service::Write)
            && view.disabled.is_empty()
            && !view.is_paused
            && !lacks_node_of_peers(subject);
        if self.records[index]
            .ignored_leader
            .expires(is_ignored, now, PATIENCE)
        {
            let text = format!("has ignored the leader of a healthy cluster for {PATIENCE:?}");
            // A single named server cannot show which cluster is meant.
            let level = if view.file.len() > 1 {
                Level::Always
            } else {
                Level::Incidents
            };
            self.fail_at(level, subject, Symptom::IgnoredLeader, &text);
        }
        if now.subsec_millis() == 0 && view.serves(servers, Service::Write) {
            self.count_situations(subject);
        }
    }

    /// Returns why a balancer may lack the servers that the plain balancer uses for a service.
    fn excuse(&self, subject: Subject<'_>, service: Service) -> Option<Excuse> {
        let mut targets = self.records[subject.index].plain.targets[service as usize].iter();
        if targets
            .clone()
            .any(|&host| subject.view.is_held(service, host))
        {
            Some(Excuse::Command)
        } else if service == Service::Read && self.is_misled(subject) {
            Some(Excuse::WrongWriter)
        } else if service == Service::Write && lacks_node_of_peers(subject) {
            Some(Excuse::OtherGaleraNode)
        } else {
            targets
                .all(|&host| self.losers.excuses(subject, host))
                .then_some(Excuse::OldLeader)
        }
    }

    /// Returns true if the last named server to claim the lead alone is a wrong one, and a balancer
    /// has followed it. Reads then follow that server, too.
    pub(super) fn is_misled(
        &self,
        Subject {
            servers,
            views,
            view,
            index,
        }: Subject<'_>,
    ) -> bool {
        self.records[index].sole_claimant.is_some_and(|host| {
            let is_wrong = servers.nodes[host].role == Role::Leader
                && !view.is_right(servers, Service::Write, host);
            let is_used = views
                .iter()
                .any(|view| view.targets(Service::Write) == [host])
                || view.is_held(Service::Write, host);
            is_wrong && is_used && view.reaches(servers, host)
        })
    }

    pub(super) fn check_cut_off_nodes(&mut self, subject: Subject<'_>) {
        let Subject { servers, view, .. } = subject;
        let is_cut_off = |&host: &Host| {
            view.hears(servers, host) && servers.word(host).last_contact >= Some(CONTACT_SECONDS)
        };
        let targets = view.targets(Service::Read);
        let is_wrong = view.running_since.is_some()
            && targets.iter().any(is_cut_off)
            && view.serves(servers, Service::Write);
        let timer = &mut self.records[subject.index].cut_off_reader;
        if timer.expires(is_wrong, servers.now, PATIENCE) {
            let cut_off = names(targets.iter().filter(|host| is_cut_off(host)));
            let text = format!("sends reads to {cut_off}, which has long lost its leader");
            self.fail(subject, Symptom::CutOffReader, &text);
        }
    }

    pub(super) fn check_second_pool(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            index,
            view,
            ..
        } = subject;
        let is_lost = view.has_second_pool
            && view.running_since.is_some()
            && !view.blocked.contains(&1)
            && view.second_writer != Some(1);
        if self.records[index]
            .bystander
            .expires(is_lost, servers.now, PATIENCE)
        {
            self.fail(
                subject,
                Symptom::Bystander,
                "has no writer in its second pool",
            );
        }
    }

    /// Counts the situations in which a balancer serves the writes.
    fn count_situations(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            views,
            index,
            view,
        } = subject;
        let situations = [
            (
                Situation::SeveralVips,
                views.iter().filter(|view| view.has_vip).count() > 1,
            ),
            (Situation::DeposedLeaderRefused, has_rival(subject)),
            (
                Situation::DiscoveredLeader,
                !view.file.contains(&view.targets(Service::Write)[0]),
            ),
            (
                Situation::BetterThanPlain,
                !self.records[index]
                    .plain
                    .serves(servers, view, Service::Write),
            ),
            (Situation::ServedWithoutAgent, view.running_since.is_none()),
        ];
        for (situation, _) in situations.into_iter().filter(|&(_, is_reached)| is_reached) {
            self.reach(situation);
        }
    }

    pub(super) fn check_vip(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            views,
            index,
            view,
        } = subject;
        let leader = servers.cluster().leader;
        let is_useful = |view: &&View| {
            view.has_vip
                && (view.serves(servers, Service::Write) || view.is_held(Service::Write, leader))
        };
        // To a holder that does not hear this balancer, it looks dead. Yielding would end the reads.
        let is_deaf = |holder: &&View| {
            holder.has_vip
                && holder.running_since.is_some()
                && !holder.peers.contains(&index)
                && !holder.pool.is_subset(&holder.blocked)
        };
        // If each balancer lacks another cluster, the VIP stays.
        let has_both = !view.has_second_pool || view.second_writer.is_some();
        let is_idle = has_both
            && !views.iter().any(is_useful)
            && !views.iter().any(is_deaf)
            && view.running_since.is_some()
            && view.serves(servers, Service::Write);
        // Each balancer that loses a server can receive the VIP before it has noticed that.
        let lost_ways = views.iter().map(|view| view.blocked.len()).sum();
        if std::mem::replace(&mut self.records[index].lost_ways, lost_ways) < lost_ways {
            self.records[index].idle = Timer::default();
        }
        // keepalived needs time, too.
        if self.records[index]
            .idle
            .expires(is_idle, servers.now, PATIENCE + seconds(5))
        {
            let subject = Subject {
                index: self.holder,
                view: views[self.holder],
                ..subject
            };
            let verb = if subject.view.has_vip {
                "keeps"
            } else {
                "last had"
            };
            let text = format!(
                "{verb} the VIP and serves no writes, although b{} could",
                index + 1
            );
            self.fail(subject, Symptom::MisplacedVip, &text);
        }
    }

    /// Checks that all balancers serve and agree, some time after all faults have stopped.
    pub fn check_recovery(&mut self, servers: &Servers, views: &[&View]) {
        let (cluster, first) = (servers.cluster(), views[0]);
        let is_findable = self.records.iter().any(|record| {
            cluster
                .members
                .iter()
                .any(|host| record.checked.contains(host))
        });
        let all_serve = views
            .iter()
            .all(|view| view.serves(servers, Service::Write));
        for subject @ Subject { view, .. } in subjects(servers, views) {
            for service in Service::BOTH {
                let is_usable = |&host: &Host| {
                    view.is_right(servers, service, host) && !view.is_held(service, host)
                };
                let must_serve = is_findable && !self.losers.excuses(subject, cluster.leader);
                if must_serve
                    && !view.serves(servers, service)
                    && cluster.members.iter().any(is_usable)
                {
                    let text = format!(
                        "still sends {} to {}",
                        service.noun(),
                        names(view.targets(service))
                    );
                    self.fail(subject, Symptom::NoRecovery, &text);
                }
            }
            let mut disputed = view.disabled.symmetric_difference(&first.disabled);
            if let Some(&host) =
                disputed.find(|host| view.pool.contains(host) && first.pool.contains(host))
            {
                self.fail(
                    subject,
                    Symptom::Disagreement,
                    &format!("and b1 disagree whether n{host} is disabled"),
                );
            } else if all_serve && view.targets(Service::Write) != first.targets(Service::Write) {
                self.fail(
                    subject,
                    Symptom::Disagreement,
                    "and b1 write to different servers",
                );
            }
            let holders = views.iter().filter(|view| view.has_vip).count();
            if holders > 1 || holders == 0 && all_serve {
                self.fail(
                    subject,
                    Symptom::Disagreement,
                    &format!("sees {holders} balancers with the VIP"),
                );
            }
        }
    }
}

/// Returns true if all named servers answer, one of them leads, and the others follow it. With a single
/// named server, the members that the balancer knows count, too.
fn has_healthy_file(Subject { servers, view, .. }: Subject<'_>) -> bool {
    let known = view.pool.iter().filter(|_| view.file.len() == 1);
    let mut hosts = view.file.iter().chain(known);
    let leader = servers.cluster().leader;
    let is_healthy = |&host: &Host| {
        let (node, word) = (&servers.nodes[host], servers.word(host));
        let follows =
            word.role == Role::Replica && word.upstream == Some(leader) && !word.is_paused;
        view.hears(servers, host)
            && node.cluster == servers.wanted
            && (follows || servers.is_true_leader(host))
    };
    hosts.clone().all(is_healthy) && hosts.any(|&host| servers.is_true_leader(host))
}

/// Returns true if a peer writes to a Galera node that the balancer cannot reach. With
/// another node, two would get writes.
fn lacks_node_of_peers(
    Subject {
        servers,
        views,
        view,
        ..
    }: Subject<'_>,
) -> bool {
    let mut nodes = view
        .heard
        .iter()
        .flat_map(|&peer| views[peer].targets(Service::Write));
    servers.system == System::Galera && nodes.any(|node| view.blocked.contains(node))
}

/// Returns true if a deposed server in the balancer's pool still claims to lead.
fn has_rival(Subject { servers, view, .. }: Subject<'_>) -> bool {
    view.pool.iter().any(|&host| {
        servers.nodes[host].role == Role::Leader
            && !servers.is_true_leader(host)
            && view.reaches(servers, host)
    })
}
