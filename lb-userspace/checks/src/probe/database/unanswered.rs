//! Queries that outlast their check.
//!
//! Closing the connection would not end them: PostgreSQL does not notice that while it waits for a
//! lock. So each further check would take another of the server's sessions.

use std::fmt;
use std::time::Duration;

use futures_util::future::BoxFuture;
use lb_host::process::panics::catch_panic;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Response;
use super::connection::Connection;
use super::postgresql::Cancellation;
use crate::probe::check::CheckResult;

/// With only one, a single connection that a firewall has forgotten would make its server DOWN.
const QUERIES_MAX: usize = 2;
/// Time after which a query is canceled.
const WAIT_MAX: Duration = Duration::from_secs(30);

type Answer = (Connection, Result<Response, CheckResult>);

/// The unanswered queries of one server.
#[derive(Default)]
pub struct Unanswered {
    current: Option<(BoxFuture<'static, Answer>, Option<Cancellation>)>,
    overdue: JoinSet<()>,
}

impl fmt::Debug for Unanswered {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Unanswered").finish_non_exhaustive()
    }
}

impl Unanswered {
    /// Runs a query, which stays here if the caller gives up.
    pub async fn run(
        &mut self,
        query: BoxFuture<'static, Answer>,
        cancellation: Option<Cancellation>,
    ) -> Answer {
        let answer = self.current.insert((query, cancellation)).0.as_mut().await;
        self.current = None;
        answer
    }

    /// Returns true if the server may get another query. Late answers are discarded, because the role
    /// in them may be outdated.
    pub fn has_room(&mut self) -> bool {
        if let Some((query, cancellation)) = self.current.take() {
            self.overdue.spawn(async move {
                let query = catch_panic(async { Ok(query.await) });
                if let (Err(_), Some(cancellation)) = (timeout(WAIT_MAX, query).await, cancellation)
                {
                    let _ = timeout(WAIT_MAX, cancellation.send()).await;
                }
            });
        }
        while self.overdue.try_join_next().is_some() {}
        self.overdue.len() < QUERIES_MAX
    }

    /// Waits until a query has ended.
    pub async fn wait(&mut self) {
        self.overdue.join_next().await;
    }
}
