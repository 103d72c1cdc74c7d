//! The last events, and how often each pool changed its leader.
//!
//! The history is saved in the run directory, so that it survives a restart of the agent. The file
//! is written in the background, at most once per second, so adding an event never blocks on the
//! disk.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lb_api::{AgentEvent, EventFilter, EventKind, Events, PoolStatus};
use lb_config::{Config, PoolName, ServerName};
use lb_engine::balancer::StateFile;
use lb_engine::{Notice, ProblemSource};
use lb_host::process::host_events::HostEvents;
use lb_host::process::state_files::StateFiles;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

/// Number of events that are kept.
const EVENTS_MAX: usize = 1000;

/// Maximum length of an event's text, in characters.
const TEXT_MAX: usize = 1000;

/// Minimum time between two writes of the file.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// How long the start and the stop of the agent wait for their write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The history. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct History(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    record: Mutex<Record>,
    /// ID of the last event. Subscribers watch this ID to wait for a new event.
    latest_id: watch::Sender<u64>,
    file: Mutex<HistoryFile>,
}

#[derive(Debug, Default)]
struct HistoryFile {
    files: StateFiles,
    /// True if the last write failed. Only the first failure is logged.
    has_failed: bool,
}

/// Contents of the file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Record {
    /// The newest event is the last one.
    events: VecDeque<Arc<AgentEvent>>,
    pools: BTreeMap<PoolName, LeaderHistory>,
    /// The process of the agent, from the end of its start until its stop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    running_pid: Option<u32>,
}

/// Leadership of a pool, across restarts of the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct LeaderHistory {
    /// The current leader, if any.
    leader: Option<ServerName>,
    /// When the current leader took over, or when the pool lost its leader, in Unix time. `None` if
    /// the pool never had a leader.
    since_ms: Option<u64>,
    /// Number of leader changes.
    changes: u64,
    /// Total of all past times without a leader.
    without_leader_ms: u64,
}

impl LeaderHistory {
    /// Records the new leader, or that there is none. `leaderless_time` is the time without a
    /// leader, if the engine knows it. If a period without a leader has just ended, returns its
    /// length in milliseconds.
    fn record_leader(
        &mut self,
        now: u64,
        leader: Option<&ServerName>,
        leaderless_time: Option<Duration>,
    ) -> Option<u64> {
        let leaderless_time = leaderless_time.map(milliseconds);
        let Some(leader) = leader else {
            self.leader = None;
            self.since_ms = Some(now.saturating_sub(leaderless_time.unwrap_or(0)));
            return None;
        };
        // A previous agent may have recorded the loss of the leader.
        let leaderless_since = self.since_ms.filter(|_| self.leader.is_none());
        let leaderless_time = leaderless_time
            .or(leaderless_since.map(|leaderless_since| now.saturating_sub(leaderless_since)));
        if self.leader.as_ref() != Some(leader) {
            self.changes += u64::from(self.since_ms.is_some());
            self.since_ms = Some(now);
            self.leader = Some(leader.clone());
        }
        self.without_leader_ms += leaderless_time.unwrap_or(0);
        leaderless_time
    }
}

impl History {
    /// Loads the history from `files`, and saves it there after changes. Adds an event if the
    /// previous agent has died. Must be called in a tokio runtime.
    #[must_use]
    pub fn open(files: StateFiles) -> Self {
        let history = Self::default();
        *history.0.record.lock() = files.load_json(StateFile::Events);
        history.0.file.lock().files = files;
        let latest_id = history.subscribe();
        tokio::spawn(history.clone().save_changes(latest_id));
        let dead_pid = history.0.record.lock().running_pid.take();
        if let Some(pid) = dead_pid {
            let text = format!(
                "the previous agent (pid {pid}) has died: it was killed, ran out of memory or \
                 crashed; see the end of its log, for example with `journalctl -u lb`"
            );
            history.record(AgentEvent {
                bad: true,
                ..AgentEvent::new(EventKind::Agent, text)
            });
        }
        history
    }

    /// Stores that the start has succeeded. If [`Self::close`] does not follow, the next agent
    /// reports that this agent has died.
    pub async fn mark_running(&self) {
        self.save_with_pid(Some(std::process::id())).await;
    }

    /// Logs a notice of the engine and adds it to the history.
    pub fn record_notice(&self, notice: &Notice) {
        let mut event = notice_event(notice);
        if let Notice::Leader {
            pool,
            to,
            leaderless_time,
            ..
        } = notice
        {
            let mut record = self.0.record.lock();
            let leadership = record.pools.entry(pool.clone()).or_default();
            let leaderless_ms =
                leadership.record_leader(unix_time(), to.as_ref(), *leaderless_time);
            drop(record);
            event.without_leader_ms = leaderless_ms;
            if let Some(leaderless_ms @ 1..) = leaderless_ms {
                let duration = humantime::format_duration(Duration::from_millis(leaderless_ms));
                event.text += &format!(", after {duration} without a leader");
            }
        }
        self.record(event);
    }

    /// Logs an event and adds it to the history.
    pub fn record(&self, event: AgentEvent) {
        match event.bad {
            true => warn!("{}", event.text),
            false => info!("{}", event.text),
        }
        self.add(event);
    }

    /// Adds an event without logging it.
    pub fn add(&self, mut event: AgentEvent) {
        if let Some((end, _)) = event.text.char_indices().nth(TEXT_MAX) {
            event.text.truncate(end);
            event.text.push('…');
        }
        event.at_ms = unix_time();
        let events = &mut self.0.record.lock().events;
        event.id = events.back().map_or(1, |last| last.id + 1);
        self.0.latest_id.send_replace(event.id);
        events.push_back(Arc::new(event));
        events.drain(..events.len().saturating_sub(EVENTS_MAX));
    }

    /// Returns a sender for events about this host, and starts a task that adds these events to the
    /// history. Must be called in a tokio runtime.
    #[must_use]
    pub fn record_host_events(&self) -> HostEvents {
        let (sender, mut events) = HostEvents::channel();
        let history = self.clone();
        tokio::spawn(async move {
            while let Some(event) = events.recv().await {
                history.add(event);
            }
        });
        sender
    }

    /// Returns a channel with the ID of the last event.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.latest_id.subscribe()
    }

    /// Returns the events that match the filter. If `after` is higher than the last event's ID, it
    /// is ignored, because it must come from an earlier history that was lost.
    #[must_use]
    pub fn events(&self, filter: &EventFilter) -> Events {
        let events = self.0.record.lock().events.clone();
        let newest = events.back().map_or(0, |last| last.id);
        let after = filter.after.filter(|&after| after <= newest).unwrap_or(0);
        let matching = events.iter().filter(|event| {
            event.id > after
                && (filter.pool.is_none() || filter.pool == event.pool)
                && filter.since_ms.is_none_or(|since| event.at_ms >= since)
        });
        Events {
            events: matching.map(|event| AgentEvent::clone(event)).collect(),
        }
    }

    /// Adds the leadership history to the status of the pools.
    pub fn add_leader_history(&self, pools: &mut [PoolStatus]) {
        let now = unix_time();
        let record = self.0.record.lock();
        for pool in pools {
            let Some(leadership) = record.pools.get(&pool.name) else {
                continue;
            };
            let since = leadership.since_ms.map(|since| now.saturating_sub(since));
            let current_gap = since.filter(|_| leadership.leader.is_none());
            pool.leader_since_ms = since;
            pool.leader_changes = leadership.changes;
            pool.without_leader_ms = leadership.without_leader_ms + current_gap.unwrap_or(0);
        }
    }

    /// Removes the leadership history of pools that no longer exist or have no roles.
    pub fn retain_pools(&self, config: &Config) {
        let has_roles = |name: &PoolName| {
            config
                .pools
                .get(name)
                .is_some_and(|pool| pool.role.is_some())
        };
        self.0.record.lock().pools.retain(|name, _| has_roles(name));
    }

    /// Stores that the agent has stopped, and waits until everything is written, with a timeout.
    pub async fn close(&self) {
        self.save_with_pid(None).await;
    }

    async fn save_with_pid(&self, pid: Option<u32>) {
        self.0.record.lock().running_pid = pid;
        // Ignore a timeout: neither the start nor the stop may depend on the history.
        let _ = timeout(WRITE_TIMEOUT, self.save()).await;
    }

    /// Writes the file after each change, until the runtime ends.
    async fn save_changes(self, mut latest_id: watch::Receiver<u64>) {
        while latest_id.changed().await.is_ok() {
            self.save().await;
            sleep(WRITE_INTERVAL).await;
        }
    }

    async fn save(&self) {
        let history = self.clone();
        let write = move || {
            let mut file = history.0.file.lock();
            // Copy the record after `file` is locked, so that an older record never replaces a
            // newer one.
            let record = history.0.record.lock().clone();
            let saved = file.files.save_json(StateFile::Events, &record);
            if let (Err(error), false) = (&saved, file.has_failed) {
                let path = file.files.path(StateFile::Events);
                warn!(path = %path.display(), %error, "cannot save the history");
            }
            file.has_failed = saved.is_err();
        };
        // This fails only if the runtime ends.
        let _ = spawn_blocking(write).await;
    }
}

/// Returns the event for a notice.
fn notice_event(notice: &Notice) -> AgentEvent {
    let (kind, pool, server, service) = match notice {
        Notice::Server { pool, server, .. }
        | Notice::Replication { pool, server, .. }
        | Notice::Path { pool, server, .. } => (EventKind::Server, Some(pool), Some(server), None),
        Notice::Leader { pool, from, to, .. } => {
            let server = to.as_ref().or(from.as_ref());
            (EventKind::Leader, Some(pool), server, None)
        }
        Notice::Problem { source, .. } => match source {
            ProblemSource::Leader(pool) | ProblemSource::Checks(pool) => {
                (EventKind::Problem, Some(pool), None, None)
            }
            ProblemSource::MemberList(pool) => (EventKind::Members, Some(pool), None, None),
            ProblemSource::HostName(_) => (EventKind::Members, None, None, None),
        },
        Notice::Members { pool, .. } | Notice::Cluster { pool, .. } => {
            (EventKind::Members, Some(pool), None, None)
        }
        Notice::UnusedFollowers { pool, .. } => (EventKind::Service, Some(pool), None, None),
        Notice::HostAddresses { .. } => (EventKind::Members, None, None, None),
        Notice::Service { service, .. } | Notice::WaitEnded { service, .. } => {
            (EventKind::Service, None, None, Some(&service.name))
        }
        Notice::Move {
            service,
            pool,
            server,
            ..
        } => (EventKind::Service, Some(pool), Some(server), Some(service)),
        Notice::Requests {
            service,
            pool,
            server,
            ..
        } => (
            EventKind::Problem,
            Some(pool),
            server.as_ref(),
            Some(service),
        ),
        Notice::TablesFull { service, .. } => (EventKind::Problem, None, None, Some(&service.name)),
    };
    AgentEvent {
        pool: pool.cloned(),
        server: server.cloned(),
        service: service.cloned(),
        bad: notice.needs_attention(),
        ..AgentEvent::new(kind, notice.to_string())
    }
}

/// Returns the current Unix time in milliseconds.
pub(super) fn unix_time() -> u64 {
    // The clock may be set to a time before 1970.
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, milliseconds)
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
