//! Asks the questions that a fresh read needs before each attempt.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use lb_checks::probe::questions::Position;
use lb_engine::Role;
use lb_engine::traffic::Reader;
use tokio::time::{timeout, timeout_at};

use super::{Attempt, Outcome, Request};
use crate::decision::fresh::{Doubt, Proof, Verdict};
use crate::decision::search::Search;
use crate::decision::{Failure, Kind};
use crate::service::{Cluster, Leader};

/// A read of a service with `fresh_reads`.
pub(super) struct FreshRead {
    cluster: Arc<Cluster>,
    proof: RefCell<Proof>,
    /// Why the last follower has not got it.
    miss: Cell<Option<Doubt>>,
    is_at_leader: Cell<bool>,
    is_waiting: Cell<bool>,
}

impl FreshRead {
    /// Returns `None` for any other request.
    pub(super) fn start(request: &Request<'_>, search: &mut Search) -> Option<Box<Self>> {
        let cluster = request.settings.cluster.as_ref();
        let cluster = cluster.filter(|_| request.kind == Kind::Read)?;
        let mut miss = None;
        for (follower, doubt) in cluster.skipped(request.started) {
            search.avoid(follower);
            miss = Some(doubt);
        }
        Some(Box::new(Self {
            cluster: Arc::clone(cluster),
            proof: RefCell::new(Proof::new(cluster.catch_up_time())),
            miss: Cell::new(miss),
            is_at_leader: Cell::new(false),
            is_waiting: Cell::new(false),
        }))
    }

    /// Returns once the server of `attempt` is known to have the leader's position.
    pub(super) async fn prove<A>(&self, attempt: &Attempt<'_>) -> Result<(), Outcome<A>> {
        loop {
            let leader = self
                .cluster
                .leader()
                .ok_or(Outcome::Doubted(Doubt::NoLeader))?;
            let mut questions = pin!(self.ask(&leader, attempt));
            // A dead server would keep the read until the timeout of its question.
            let result = poll_fn(|context| {
                let is_current = self
                    .cluster
                    .leader()
                    .is_some_and(|it| Arc::ptr_eq(&it, &leader));
                match is_current && !attempt.has_lost_server() {
                    true => questions.as_mut().poll(context).map(Some),
                    false => Poll::Ready(None),
                }
            });
            match result.await {
                Some(result) => return result.map_err(Outcome::Doubted),
                None if attempt.has_lost_server() => return Err(Failure::Unsent.into()),
                None => {}
            }
        }
    }

    async fn ask(&self, leader: &Leader, attempt: &Attempt<'_>) -> Result<(), Doubt> {
        let (cluster, server) = (&self.cluster, attempt.server);
        let is_at_leader = server == leader.server;
        self.is_at_leader.set(is_at_leader);
        let needs_leader = self.proof.borrow_mut().begin(&leader.known, is_at_leader);
        let of_leader = needs_leader.then(|| cluster.ask(leader.server, Role::Leader));
        let of_follower = (!is_at_leader).then(|| cluster.ask(server, Role::Replica));
        if let Some(answer) = of_leader {
            let answer = answer.await;
            if let Verdict::Doubt(doubt) =
                self.proof
                    .borrow_mut()
                    .judge(Some(answer), None, Instant::now())
            {
                return Err(doubt);
            }
        }
        let Some(first) = of_follower else {
            return Ok(());
        };
        let result = self.await_follower(first, attempt).await;
        cluster.record(server, result, Instant::now());
        self.miss.set(result.err());
        result
    }

    async fn await_follower(
        &self,
        first: impl Future<Output = Position>,
        attempt: &Attempt<'_>,
    ) -> Result<(), Doubt> {
        let mut first = pin!(first);
        let patience = self.proof.borrow().patience();
        let mut answer = match timeout(patience, first.as_mut()).await {
            Ok(answer) => answer,
            Err(_) if (attempt.select_follower)() => return Err(Doubt::Slow),
            Err(_) => first.await,
        };
        loop {
            let verdict = self
                .proof
                .borrow_mut()
                .judge(None, Some(&answer), Instant::now());
            let end = match verdict {
                Verdict::Fresh => return Ok(()),
                Verdict::Doubt(doubt) => return Err(doubt),
                Verdict::AskAgain(end) => end,
            };
            let next = timeout_at(end.into(), self.cluster.ask(attempt.server, Role::Replica));
            answer = next.await.or(Err(Doubt::Behind))?;
        }
    }

    /// Counts it as waiting until its end. Returns false if `max_queue` others already wait.
    pub(super) fn may_wait(&self) -> bool {
        self.is_waiting.update(|it| it || self.cluster.begin_wait());
        self.is_waiting.get()
    }

    /// Counts it, after the server of its last attempt has answered.
    pub(super) fn count(&self, request: &Request<'_>) {
        let reader = match self.miss.get() {
            _ if !self.is_at_leader.get() => Reader::Follower,
            Some(Doubt::Behind) => Reader::Behind,
            Some(Doubt::Slow | Doubt::Unfit | Doubt::NewerTerm) => Reader::NoPosition,
            _ => Reader::NoFollower,
        };
        let counters = &request.settings.state.counters;
        counters.count_fresh_read(reader, request.stopwatch.waited());
    }

    /// Is ready when the pool has a leader. [`crate::HttpProxy::review`] wakes the task for that.
    pub(super) fn poll_leader(&self) -> Poll<()> {
        self.cluster
            .leader()
            .map_or(Poll::Pending, |_| Poll::Ready(()))
    }
}

impl Drop for FreshRead {
    fn drop(&mut self) {
        if self.is_waiting.get() {
            self.cluster.end_wait();
        }
    }
}
