//! What the connections of a thread share. A connection stays on its thread, and so do those to the servers.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant};

use slab::Slab;
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::{Activity, Session};
use crate::service::Shared;
use crate::transport::{IdleSockets, LimitedServers};

/// Time between two searches for connections to servers that were idle for too long.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

/// The same for all idle connections, while requests wait for a file descriptor.
const SCARCITY_INTERVAL: Duration = Duration::from_millis(200);

/// The steps towards the end of the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Serving,
    /// Connections with TLS end after their answers, because the next agent cannot continue them.
    Finishing,
    /// No further request is read, except from these connections.
    Holding,
    /// Running requests end, and the other connections are collected.
    Stopping,
}

pub(crate) struct Thread {
    pub(crate) shared: Arc<Shared>,
    pub(super) sessions: RefCell<Slab<Weak<Session>>>,
    /// The connections that any client may use.
    pub(crate) idle: IdleSockets,
    pub(crate) limited: Arc<LimitedServers>,
    /// Lets the handshakes with clients take turns with the requests.
    pub(crate) handshake_turns: Mutex<()>,
    is_sweeping: Cell<bool>,
    stage: Cell<Stage>,
}

impl Thread {
    pub(crate) fn start(shared: Arc<Shared>, limited: Arc<LimitedServers>) -> Rc<Self> {
        let thread = Rc::new(Self {
            shared,
            sessions: RefCell::default(),
            idle: IdleSockets::default(),
            limited,
            handshake_turns: Mutex::default(),
            is_sweeping: Cell::new(false),
            stage: Cell::new(Stage::Serving),
        });
        spawn_local(Rc::clone(&thread).free_descriptors());
        thread
    }

    pub(crate) fn stage(&self) -> Stage {
        self.stage.get()
    }

    pub(crate) fn enter(&self, stage: Stage) {
        self.stage.set(stage);
        self.for_each_session(|session| {
            // The next agent cannot continue HTTP/2, so the end of such a connection is awaited like an answer.
            if let Activity::Multiplexed(_) = session.activity.get() {
                session
                    .activity
                    .set(Activity::Multiplexed(Some(Instant::now())));
            }
            session.wake();
        });
    }

    pub(crate) fn for_each_session(&self, mut visit: impl FnMut(&Session)) {
        let sessions = self.sessions.borrow();
        sessions
            .iter()
            .filter_map(|(_, it)| it.upgrade())
            .for_each(|it| visit(&it));
    }

    pub(crate) fn map_sessions<T>(&self, read: impl Fn(&Session) -> Option<T>) -> Vec<T> {
        let mut results = Vec::new();
        self.for_each_session(|session| results.extend(read(session)));
        results
    }

    pub(crate) fn has_session(&self, matches: impl Fn(&Session) -> bool) -> bool {
        let sessions = self.sessions.borrow();
        sessions
            .iter()
            .filter_map(|(_, it)| it.upgrade())
            .any(|it| matches(&it))
    }

    /// Must be called for each idle connection to a server. The sweep runs while there are any.
    pub(crate) fn start_sweep(self: &Rc<Self>) {
        if self.is_sweeping.replace(true) {
            return;
        }
        let thread = Rc::clone(self);
        spawn_local(async move {
            while thread.is_sweeping.get() {
                sleep(SWEEP_INTERVAL).await;
                let mut has_idle = thread.idle.sweep() | thread.limited.sweep();
                // A login would be lost with its connection.
                thread
                    .for_each_session(|it| has_idle |= it.login.get().is_none() && it.idle.sweep());
                thread.is_sweeping.set(has_idle);
            }
        });
    }

    /// Closes the idle connections to servers that any client may use.
    pub(crate) fn close_shared_connections(&self) {
        self.idle.close_all();
        self.limited.idle.close_all();
    }

    /// Closes the idle connections to servers whenever a request or a client lacks a descriptor.
    async fn free_descriptors(self: Rc<Self>) {
        let descriptors = &self.shared.descriptors;
        loop {
            if !descriptors.are_scarce() {
                descriptors.become_scarce().await;
            }
            self.close_shared_connections();
            self.for_each_session(|session| match session.activity.get() {
                Activity::Multiplexed(_) => session.wake(),
                _ if session.login.get().is_none() => session.idle.close_all(),
                _ => {}
            });
            sleep(SCARCITY_INTERVAL).await;
        }
    }
}
