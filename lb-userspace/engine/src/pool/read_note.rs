//! Tells the operator if the followers of a Raft service get no reads, or get them without evidence
//! that their data is current, or if fresh reads cannot be answered.

use lb_api::{Concern, Urgency};
use lb_config::{Config, RoleCheck, Route, Service};

use super::Pool;
use super::member::Member;
use crate::action::{Action, Notice};
use crate::event::Outcome;

impl Pool {
    /// Returns the message for `lb status`. `services` are those of the pool.
    pub(crate) fn read_note<'a>(
        &self,
        services: impl Iterator<Item = &'a Service> + Clone,
    ) -> Option<Concern> {
        let has = |test: fn(&Service) -> bool| services.clone().any(test);
        let lacks_position = || {
            self.note_missing_position()
                .filter(|_| has(|it| it.fresh_reads))
        };
        let unused = || {
            self.note_unused_followers()
                .filter(|_| has(|it| prefers_replicas(it.route)))
        };
        let may_be_stale = |it: &Service| prefers_replicas(it.route) && !it.fresh_reads;
        lacks_position()
            .or_else(unused)
            .or_else(|| self.note_presumed_replicas().filter(|_| has(may_be_stale)))
    }

    fn note_missing_position(&self) -> Option<Concern> {
        let (leader, _) = self.leader().filter(|(it, _)| it.lacks_position())?;
        let fix = match (
            self.settings.role.as_ref()?.position.is_some(),
            self.uses_grpc(),
        ) {
            (true, _) => {
                "Let each node put the index that its state machine has applied where `role.position` looks for it"
            }
            (false, true) => {
                "Let each node add the metadata x-raft-last-applied to its answers to the checks, with the index that its state machine has applied"
            }
            (false, false) => {
                "Let each node add the header X-Raft-Last-Applied to its answers to the checks, with the index that its state machine has applied"
            }
        };
        Some(Concern {
            urgency: Urgency::Now,
            what: format!(
                "Fresh reads wait, because the leader {}/{} reports no position.",
                self.name, leader.server.name
            ),
            mend: format!(
                "{fix}; or remove `fresh_reads`. A new leader only omits it until it has applied an entry of its own term."
            ),
            manual: "guides/fresh-reads.md#what-your-nodes-must-answer".to_owned(),
        })
    }

    /// Returns a line for the log when healthy followers are first seen to get no reads.
    pub(crate) fn report_unused_followers(&mut self, config: &Config) -> Option<Action> {
        if self.has_reported_followers {
            return None;
        }
        let note = self.note_unused_followers()?;
        self.has_reported_followers = true;
        let mut services = config.services.values();
        let is_wanted =
            services.any(|service| service.pool == self.name && prefers_replicas(service.route));
        let pool = self.name.clone();
        is_wanted.then_some(Action::Notice(Notice::UnusedFollowers { pool, note }))
    }

    fn note_unused_followers(&self) -> Option<Concern> {
        // Without a leader, the path of the check may be wrong.
        if !self.is_raft() || self.leader().is_none() {
            return None;
        }
        let status = self.members.iter().find_map(unused_follower_status)?;
        let (status, value) = match self.uses_grpc() {
            true => ("NOT_SERVING".to_owned(), "\"NOT_SERVING\"".to_owned()),
            false => (status.to_string(), status.to_string()),
        };
        Some(Concern {
            urgency: Urgency::Note,
            what: format!(
                "Followers of {} that answer with status {status} get no reads while there is a leader.",
                self.name
            ),
            mend: format!(
                "If they can serve reads, which may then be stale, add `role.follower_status = {value}` \
                 to the pool; if it has the table [pool.{}.role], add `follower_status = {value}` there. \
                 With `lb run URL`, add `--reads followers`. `role.replica` can test for more.",
                self.name
            ),
            manual: self.page_about_reads(),
        })
    }

    fn note_presumed_replicas(&self) -> Option<Concern> {
        let mut checks = self
            .members
            .iter()
            .filter_map(|member| member.last_check.as_ref());
        checks.find(|(report, _)| report.presumes_replica())?;
        let fix = match self.uses_grpc() {
            true => {
                "Let a second service be SERVING only on current followers, and write `replica = \
                 { service = \"NAME\" }` in place of `follower_status`."
            }
            false => {
                "Let only current followers answer GET /replica with status 200; if the pool has its \
                 own `role.leader`, also run `lb init` again."
            }
        };
        Some(Concern {
            urgency: Urgency::Note,
            what: format!(
                "A follower of {} that is cut off from its leader would go on serving old data.",
                self.name
            ),
            mend: format!("Nothing in its answers would show that. {fix}"),
            manual: self.page_about_reads(),
        })
    }

    fn uses_grpc(&self) -> bool {
        let role = self.settings.role.as_ref();
        role.is_some_and(RoleCheck::uses_grpc)
    }

    fn page_about_reads(&self) -> String {
        match self.uses_grpc() {
            true => "guides/checks.md#grpc".to_owned(),
            false => "start/own-service.md#reads".to_owned(),
        }
    }
}

/// Returns true if a service with this route is meant to spread its connections over the replicas.
const fn prefers_replicas(route: Route) -> bool {
    matches!(route, Route::Replicas | Route::ReplicasFirst)
}

/// Returns the status of a server that says that it does not lead, and is no regular replica.
fn unused_follower_status(member: &Member) -> Option<u16> {
    let (check, _) = member.last_check.as_ref()?;
    let answer = member.present_role()?;
    let is_healthy = answer.may_follow && !answer.is_error && !answer.fails_check_path;
    let lacks_only_role = matches!(
        check.outcome,
        Outcome::LastResort | Outcome::UnexpectedStatus | Outcome::UnexpectedContent
    );
    check.http_status.filter(|_| is_healthy && lacks_only_role)
}
