//! Schedules the health checks of all servers. Each check runs in its own task.
//!
//! If the limit for open connections is reached, the oldest running check is aborted. This is
//! usually a check of a server that does not answer. So silent servers do not delay the checks of
//! other servers. An aborted check says nothing about the server, so the next check of this server
//! is protected: it is not aborted. Protected checks use at most half of the connections.
//!
//! A quarter of the connections is reserved for checks that the leader decision needs. These checks
//! are only aborted to start another check of the same kind.
//!
//! A single task waits for the next check of all servers. A timer and a task per server would be
//! slower, because each task's data would have left the CPU's caches by the time the task wakes up.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lb_engine::{CheckInterval, CheckReport, Event, Outcome, RoleReport};
use lb_host::process::open_files;
use lb_host::process::panics::catch_panic;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use super::ServerKey;
use super::check::Check;
use super::reports::Reports;
use super::schedule::Schedule;

/// Minimum time for a check before it can be aborted to start another check.
const MIN_CHECK_TIME: Duration = Duration::from_millis(100);

/// Time until the next attempt to start a check if no running one can be aborted.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// While more servers than this have no result, a first result does not wake the agent.
const UNCHECKED_MAX: usize = 16;

/// ID of a server's checks. IDs are never used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckId(u64);

/// A server, and the results of its checks.
pub struct CheckedServer {
    name: ServerKey,
    check: Check,
    schedule: Schedule,
    /// Number of successful checks in a row until the server is UP.
    rise: u32,
    state: CheckState,
    /// True if the last check was aborted.
    was_aborted: bool,
    /// The result of the last check.
    last_result: Option<(Outcome, Option<RoleReport>)>,
    /// How often `last_result` was repeated in a row.
    repetitions: u32,
}

/// State of a server's checks.
enum CheckState {
    Waiting {
        due: Instant,
    },
    Running {
        check: RunningCheck,
        task: AbortHandle,
        /// True if the check was requested, and is not a regular one.
        requested: bool,
    },
}

/// A running check. If the connection limit is reached, the check that sorts first is aborted, so
/// the order of the fields matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RunningCheck {
    /// True if the check must not be aborted.
    is_protected: bool,
    /// True if the leader decision needs the check. Then it is only aborted to start another check
    /// that finds a role.
    finds_role: bool,
    began: Instant,
    id: CheckId,
}

impl CheckedServer {
    /// Creates a server without a result.
    pub fn new(name: ServerKey, check: Check, schedule: Schedule, rise: u32) -> Self {
        let due = schedule.due();
        Self {
            name,
            check,
            schedule,
            rise,
            state: CheckState::Waiting { due },
            was_aborted: false,
            last_result: None,
            repetitions: 0,
        }
    }

    /// Stores the result. Returns true if the same result has already been repeated `rise` times,
    /// and therefore can no longer change the server's state in the engine.
    fn record_result(&mut self, report: &CheckReport) -> bool {
        let last_result = self.last_result.as_ref();
        if last_result.is_some_and(|(outcome, role)| report.repeats(*outcome, role.as_ref())) {
            self.repetitions = self.repetitions.saturating_add(1);
        } else {
            self.repetitions = 0;
            self.last_result = Some((report.outcome, report.role.clone()));
        }
        self.repetitions >= self.rise
    }
}

enum Command {
    Add(CheckId, Box<CheckedServer>),
    Remove(Vec<CheckId>, oneshot::Sender<()>),
    CheckNow(CheckId),
    SetInterval(CheckId, CheckInterval),
}

/// Sends commands to the task that runs the checks. The task ends when this is dropped.
#[derive(Debug)]
pub struct CheckScheduler {
    commands: mpsc::UnboundedSender<Command>,
    last_id: u64,
}

impl CheckScheduler {
    /// Starts the task without servers. It adds results to `reports`, and has at most
    /// `max_connections` open connections.
    pub fn start(thread: &Handle, reports: Arc<Reports>, max_connections: usize) -> Self {
        let (commands, command_receiver) = mpsc::unbounded_channel();
        thread.spawn(Runner::new(reports, max_connections).run(command_receiver));
        Self {
            commands,
            last_id: 0,
        }
    }

    /// Starts the checks of a server.
    pub fn add(&mut self, checked_server: CheckedServer) -> CheckId {
        self.last_id += 1;
        let id = CheckId(self.last_id);
        self.send(Command::Add(id, Box::new(checked_server)));
        id
    }

    /// Stops the checks of these servers, including running ones. After this, no more results are
    /// reported for them.
    pub async fn remove(&self, ids: Vec<CheckId>) {
        let (done, removed) = oneshot::channel();
        self.send(Command::Remove(ids, done));
        // If the task has ended, there are no checks to stop.
        let _ = removed.await;
    }

    /// Requests a check at once. If a check is running, the next one starts right after it.
    pub fn check_now(&self, id: CheckId) {
        self.send(Command::CheckNow(id));
    }

    /// Changes the check interval of a server.
    pub fn set_interval(&self, id: CheckId, interval: CheckInterval) {
        self.send(Command::SetInterval(id, interval));
    }

    fn send(&self, command: Command) {
        // The task only ends with its runtime.
        let _ = self.commands.send(command);
    }
}

#[derive(Default)]
struct Runner {
    /// All servers by ID. Servers that are due at the same time have neighboring IDs.
    /// Boxed, because ascending keys leave the nodes of the map half empty.
    servers: BTreeMap<CheckId, Box<CheckedServer>>,
    /// IDs of waiting servers by the time of their next check. Many have the same time.
    waiting: BTreeMap<Instant, Vec<CheckId>>,
    tasks: JoinSet<(RunningCheck, CheckReport)>,
    running: BTreeSet<RunningCheck>,
    /// The limit for open connections.
    max_connections: usize,
    /// The number of connections that are reserved for the running checks.
    open_connections: usize,
    /// The part of `open_connections` that is reserved for protected checks.
    protected_connections: usize,
    /// The number of servers without a result.
    unchecked: usize,
    /// True if the warning about the limit was logged.
    has_warned: bool,
    reports: Arc<Reports>,
}

impl Runner {
    fn new(reports: Arc<Reports>, max_connections: usize) -> Self {
        Self {
            max_connections,
            reports,
            ..Self::default()
        }
    }

    /// Runs the checks until the sender of the commands is dropped.
    async fn run(mut self, mut commands: mpsc::UnboundedReceiver<Command>) {
        let [mut timer, mut later] = [(); 2].map(|()| Box::pin(sleep_until(Instant::now())));
        loop {
            // tokio wakes its own thread with a system call for each timer that is earlier than all
            // others. While the tick after the next one is set, too, no timeout of a check is.
            for (timer, &due) in [&mut timer, &mut later]
                .into_iter()
                .zip(self.waiting.keys())
            {
                if timer.deadline() != due {
                    timer.as_mut().reset(due);
                }
            }
            tokio::select! {
                () = &mut timer, if !self.waiting.is_empty() => self.start_due(Instant::now()),
                // Aborted checks return an error here. Their abort has already been handled.
                Some(ended) = self.tasks.join_next() => if let Ok((check, report)) = ended {
                    self.finish_check(check, report);
                },
                command = commands.recv() => match command {
                    Some(command) => self.execute(command),
                    None => return,
                },
            }
        }
    }

    /// Starts all checks that are due.
    fn start_due(&mut self, now: Instant) {
        while let Some(entry) = self.waiting.first_entry()
            && *entry.key() <= now
        {
            for id in entry.remove() {
                self.start_check(id, now);
            }
        }
    }

    /// Starts a check. If the limit is reached, aborts the oldest check, or postpones the new check
    /// if the oldest one cannot be aborted yet.
    fn start_check(&mut self, id: CheckId, now: Instant) {
        // Kept connections are not counted, so they must fit into the part that the proxy leaves.
        let has_room = self.servers.len() <= self.max_connections / 4;
        let Some(checked_server) = self.servers.get_mut(&id) else {
            return;
        };
        // A check is requested after a client has failed, so it must test a new connection.
        let may_keep = has_room && !checked_server.schedule.is_urgent();
        checked_server.check.allow_keeping(may_keep);
        let do_clients_wait = checked_server.schedule.do_clients_wait();
        checked_server.check.expect_failures(do_clients_wait);
        let check = checked_server.check.clone();
        let connections = check.connections();
        // The last quarter of the connections is for the leader decision.
        let max_connections = match check.finds_role() {
            true => self.max_connections,
            false => self.max_connections - self.max_connections / 4,
        };
        while self.open_connections + connections > max_connections
            && let Some(&oldest) = self.running.first()
        {
            let due = oldest.began + MIN_CHECK_TIME;
            let must_keep_running = oldest.is_protected || oldest.finds_role && !check.finds_role();
            if must_keep_running || now < due {
                return self.schedule_at(due.max(now + RETRY_DELAY), id);
            }
            self.abort_check(oldest);
        }
        let Some(checked_server) = self.servers.get_mut(&id) else {
            return;
        };
        let requested = checked_server.schedule.begin(now);
        let running = RunningCheck {
            is_protected: checked_server.was_aborted
                && self.protected_connections + connections <= max_connections / 2,
            finds_role: check.finds_role(),
            began: now,
            id,
        };
        self.open_connections += connections;
        if running.is_protected {
            self.protected_connections += connections;
        }
        self.running.insert(running);
        let task = self.tasks.spawn(async move {
            let report = catch_panic(async { Ok(check.run().await) }).await;
            let failed = |why| aborted_report(now, Outcome::InvalidAnswer, why);
            (running, report.unwrap_or_else(failed))
        });
        checked_server.state = CheckState::Running {
            check: running,
            task,
            requested,
        };
    }

    fn abort_check(&mut self, check: RunningCheck) {
        if !std::mem::replace(&mut self.has_warned, true) {
            warn!(
                limit = open_files::limit(),
                "checks of servers that do not answer are aborted early, because the limit on open \
                 files is too low; raise it (LimitNOFILE=)"
            );
        }
        if let Some(CheckState::Running { task, .. }) = self
            .servers
            .get(&check.id)
            .map(|checked_server| &checked_server.state)
        {
            task.abort();
        }
        let waited = check.began.elapsed();
        let why = format!(
            "the check was aborted after {waited:.0?}, because the limit on open files is too low; \
             raise it (LimitNOFILE=)"
        );
        let report = aborted_report(check.began, Outcome::NotChecked, why);
        self.finish_check(check, report);
        if let Some(checked_server) = self.servers.get_mut(&check.id) {
            checked_server.was_aborted = true;
        }
    }

    /// Removes a running check. Returns its server, or `None` if the check was removed before.
    fn remove_running(&mut self, check: RunningCheck) -> Option<&mut CheckedServer> {
        if !self.running.remove(&check) {
            return None;
        }
        let checked_server = self.servers.get_mut(&check.id)?;
        let connections = checked_server.check.connections();
        self.open_connections -= connections;
        if check.is_protected {
            self.protected_connections -= connections;
        }
        Some(checked_server)
    }

    fn finish_check(&mut self, check: RunningCheck, report: CheckReport) {
        let id = check.id;
        let Some(checked_server) = self.remove_running(check) else {
            return;
        };
        checked_server.was_aborted = false;
        let was_requested = matches!(
            checked_server.state,
            CheckState::Running {
                requested: true,
                ..
            }
        );
        let is_first = checked_server.last_result.is_none();
        let is_unchanged = checked_server.record_result(&report);
        let is_new = !is_unchanged || was_requested || checked_server.schedule.is_urgent();
        checked_server.schedule.end(Instant::now(), report.outcome);
        let (pool, server) = checked_server.name.clone();
        self.schedule_next(id);
        let report = Event::Checked {
            pool,
            server,
            report,
        };
        // Each plan takes time for every service. So the agent reads the first results of a large
        // file at its ticks, and the cost of a start grows linearly.
        self.unchecked -= usize::from(is_first);
        match is_new && !(is_first && self.unchecked > UNCHECKED_MAX) {
            true => self.reports.push_and_notify(report),
            false => self.reports.push(report),
        }
    }

    fn execute(&mut self, command: Command) {
        match command {
            Command::Add(id, checked_server) => {
                self.servers.insert(id, checked_server);
                self.unchecked += 1;
                self.schedule_next(id);
            }
            Command::Remove(ids, done) => {
                for id in ids {
                    self.remove(id);
                }
                // The caller may have stopped waiting.
                let _ = done.send(());
            }
            Command::CheckNow(id) => self.reschedule(id, Schedule::request_now),
            Command::SetInterval(id, interval) => {
                self.reschedule(id, |schedule| schedule.set_interval(interval))
            }
        }
    }

    fn remove(&mut self, id: CheckId) {
        match self
            .servers
            .get(&id)
            .map(|checked_server| &checked_server.state)
        {
            Some(&CheckState::Waiting { due }) => self.unschedule(due, id),
            Some(CheckState::Running { check, task, .. }) => {
                task.abort();
                let check = *check;
                let _ = self.remove_running(check);
            }
            None => {}
        }
        let removed = self.servers.remove(&id);
        self.unchecked -= usize::from(removed.is_some_and(|it| it.last_result.is_none()));
    }

    fn reschedule(&mut self, id: CheckId, change: impl FnOnce(&mut Schedule)) {
        let Some(checked_server) = self.servers.get_mut(&id) else {
            return;
        };
        change(&mut checked_server.schedule);
        if let CheckState::Waiting { due } = checked_server.state {
            self.unschedule(due, id);
            self.schedule_next(id);
        }
    }

    /// Schedules the next check of a server.
    fn schedule_next(&mut self, id: CheckId) {
        if let Some(checked_server) = self.servers.get(&id) {
            let due = checked_server.schedule.due();
            self.schedule_at(due, id);
        }
    }

    fn schedule_at(&mut self, due: Instant, id: CheckId) {
        if let Some(checked_server) = self.servers.get_mut(&id) {
            checked_server.state = CheckState::Waiting { due };
            self.waiting.entry(due).or_default().push(id);
        }
    }

    /// Removes a server from the schedule.
    fn unschedule(&mut self, due: Instant, id: CheckId) {
        if let Entry::Occupied(mut entry) = self.waiting.entry(due) {
            entry.get_mut().retain(|&other| other != id);
            if entry.get().is_empty() {
                entry.remove();
            }
        }
    }
}

/// Returns the result of a check that was aborted or has panicked.
fn aborted_report(began: Instant, outcome: Outcome, why: String) -> CheckReport {
    CheckReport {
        outcome,
        detail: why,
        role: None,
        identity: lb_engine::Identity::default(),
        http_status: None,
        began: began.into_std(),
        took: began.elapsed(),
        service: None,
        only_service_port_fails: false,
        service_port_reached: None,
        certificate: None,
    }
}
