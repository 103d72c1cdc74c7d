//! Asks the questions that a fresh read needs before each attempt.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use lb_engine::Role;
use lb_engine::traffic::Reader;
use tokio::time::timeout_at;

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
        }))
    }

    /// Returns once the server of `attempt` is known to have the leader's position.
    pub(super) async fn prove<A>(&self, attempt: &Attempt<'_>) -> Result<(), Outcome<A>> {
        loop {
            let leader = self
                .cluster
                .leader()
                .ok_or(Outcome::Doubted(Doubt::NoLeader))?;
            let mut questions = pin!(self.ask(&leader, attempt.server));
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

    async fn ask(&self, leader: &Leader, server: SocketAddr) -> Result<(), Doubt> {
        let (cluster, is_at_leader) = (&self.cluster, server == leader.server);
        self.is_at_leader.set(is_at_leader);
        let needs_leader = self.proof.borrow_mut().begin(&leader.known, is_at_leader);
        let of_leader = needs_leader.then(|| cluster.ask(leader.server, Role::Leader));
        let of_follower = (!is_at_leader).then(|| cluster.ask(server, Role::Replica));
        let (mut of_leader, mut of_follower) =
            (receive(of_leader).await, receive(of_follower).await);
        let result = loop {
            let verdict = self.proof.borrow_mut().judge(
                of_leader.take(),
                of_follower.as_ref(),
                Instant::now(),
            );
            match verdict {
                Verdict::Fresh => break Ok(()),
                Verdict::Doubt(doubt) => break Err(doubt),
                Verdict::AskAgain(end) => {
                    match timeout_at(end.into(), cluster.ask(server, Role::Replica)).await {
                        Ok(answer) => of_follower = Some(answer),
                        Err(_) => break Err(Doubt::Behind),
                    }
                }
            }
        };
        if !is_at_leader {
            cluster.record(server, result, Instant::now());
            self.miss.set(result.err());
        }
        result
    }

    /// Counts it, after the server of its last attempt has answered.
    pub(super) fn count(&self, request: &Request<'_>) {
        let reader = match self.miss.get() {
            _ if !self.is_at_leader.get() => Reader::Follower,
            Some(Doubt::Behind) => Reader::Behind,
            Some(Doubt::Unfit | Doubt::NewerTerm) => Reader::NoPosition,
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

async fn receive<T>(answer: Option<impl Future<Output = T>>) -> Option<T> {
    Some(answer?.await)
}
