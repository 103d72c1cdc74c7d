//! A thread that requests the status every second and sends changes to the agent, so that the view
//! does not have to wait for responses.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use lb_api::{
    AgentEvent, Change, ChangeResponse, Concern, Events, Stats, Status, Urgency, VerdictStats, path,
};

use crate::cli::Failure;
use crate::cli::client::{self, RequestError};

/// Time between two requests.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The responses of the agent at one time.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) status: Status,
    pub(super) stats: Stats,
    /// Sorted by time, newest last.
    pub(super) events: Vec<AgentEvent>,
    pub(super) at: Instant,
}

impl Snapshot {
    /// Requests all data from the agent.
    pub(super) fn fetch(socket: &Path) -> Result<Self, RequestError> {
        Ok(Self {
            status: client::fetch(socket, path::STATUS)?,
            stats: client::fetch(socket, path::STATS)?,
            events: client::fetch::<Events>(socket, path::EVENTS)?.events,
            at: Instant::now(),
        })
    }

    /// Returns the problems and warnings, the most urgent first. `earlier` are the counters of the
    /// previous snapshot.
    pub(super) fn concerns(&self, earlier: &[VerdictStats]) -> Vec<Concern> {
        let Stats {
            table, verdicts, ..
        } = &self.stats;
        let mut concerns = self.status.concerns(table, verdicts, earlier);
        concerns.retain(|concern| concern.urgency != Urgency::Note);
        concerns
    }
}

/// A message from the thread.
#[derive(Debug)]
pub(super) enum Update {
    /// The agent responded.
    Snapshot(Box<Snapshot>),
    /// The agent did not respond, with the reason.
    Disconnected(String),
    /// The result of a change.
    ChangeResult(String),
}

/// The channels to and from the thread.
#[derive(Debug)]
pub(super) struct Poller {
    pub(super) updates: Receiver<Update>,
    pub(super) changes: Sender<Change>,
    pub(super) thread: JoinHandle<()>,
}

impl Poller {
    /// Starts the thread. It ends when the channels are closed.
    pub(super) fn start(socket: PathBuf) -> io::Result<Self> {
        let ((update_sender, updates), (changes, change_receiver)) = (channel(), channel());
        let thread = thread::Builder::new().name("poller".to_owned());
        let thread = thread.spawn(move || run_poller(&socket, &change_receiver, &update_sender))?;
        Ok(Self {
            updates,
            changes,
            thread,
        })
    }
}

fn run_poller(socket: &Path, changes: &Receiver<Change>, updates: &Sender<Update>) {
    loop {
        let result = match changes.recv_timeout(POLL_INTERVAL) {
            Ok(change) => Some(send_change(socket, &change)),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return,
        };
        let update = match Snapshot::fetch(socket) {
            Ok(snapshot) => Update::Snapshot(Box::new(snapshot)),
            Err(error) => Update::Disconnected(error.to_string()),
        };
        let mut new_updates = result.map(Update::ChangeResult).into_iter().chain([update]);
        if new_updates.any(|update| updates.send(update).is_err()) {
            return;
        }
    }
}

/// Sends a change to the agent and returns the result as one line.
fn send_change(socket: &Path, change: &Change) -> String {
    let changed =
        client::post(socket, path::OVERRIDES, change).and_then(|body| client::parse(&body));
    match changed {
        Ok(ChangeResponse { servers, peers }) => {
            let results = servers.iter().map(ToString::to_string);
            let results = results.chain(lb_api::Confirmation::warnings(&peers));
            results.collect::<Vec<_>>().join(", ")
        }
        Err(error) => Failure::from(error).message(),
    }
}
