//! Waits for the drain of a pause. Long work first finishes while the service still serves, so that it
//! does not stop all other clients.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use lb_api::{DrainingTarget, OpenWork, PauseRequest, PauseResponse, Status, count, path};
use lb_config::ServiceName;
use lb_engine::durations::WINDOW_PROBE_TIME;
use lb_engine::sessions::{Hold, HoldPlan};
use lb_host::process::log;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::Pause;
use crate::cli::change::POLL_INTERVAL;
use crate::cli::client::RequestError;
use crate::cli::scope::Progress;
use crate::cli::{Failure, client};

/// Time between two looks at the open connections during the pause. Clients wait this much longer.
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a command without a drain waits for HTTP writes. Long polls and upgraded connections may never end.
const WRITES_WAIT_MAX: Duration = Duration::from_secs(3);

/// The agent's response to a request.
type Response = Result<Vec<u8>, RequestError>;

/// The pause that this process has begun.
pub(super) struct Paused {
    /// A time before the request.
    pub(super) since: Instant,
    /// The listeners of the service.
    pub(super) services: Vec<ServiceName>,
    /// The other services whose HTTP writes the pause holds.
    pub(super) held: Vec<ServiceName>,
    /// The request that renews the pause.
    pub(super) renewal: PauseRequest,
}

impl Paused {
    /// Returns true if the pause applies to a target of `service`.
    fn applies_to(&self, service: &ServiceName, is_for_reads: bool) -> bool {
        let name = service.without_address();
        self.services.contains(&name) || !is_for_reads && self.held.contains(&name)
    }
}

/// A pause on its way to a service without connections.
pub(super) struct Drain<'a> {
    pub(super) arguments: &'a Pause,
    /// Sleeps. Its error ends the wait.
    pub(super) sleep: &'a dyn Fn(Duration) -> Result<(), Failure>,
    /// Prints the response to the first pause, or returns its error.
    pub(super) report: &'a mut dyn FnMut(Response) -> Result<(), Failure>,
    /// `None` while the service is not paused. An error leaves a pause in force.
    pub(super) paused: Option<Paused>,
}

impl Drain<'_> {
    /// Pauses the service. With `--drain`, returns when it has only subscriptions left.
    pub(super) fn run(&mut self) -> Result<(), Failure> {
        let work = self.watch()?;
        let (started, mut progress) = (Instant::now(), Progress::new());
        let Some(mut work) = work else {
            self.pause(None, true)?;
            return self.wait_for_connections(None, &mut progress).map(drop);
        };
        let drain_timeout = Duration::from_millis(work.drain_timeout_ms);
        let deadline =
            started + lb_config::Pause::drain_time(drain_timeout, self.arguments.timeout);
        let (mut plan, mut is_first) = (HoldPlan::new(started, deadline), true);
        loop {
            let subscribers = BTreeSet::from_iter(&work.subscribers);
            let working = Vec::from_iter(
                work.clients
                    .iter()
                    .filter(|it| !subscribers.contains(it))
                    .copied(),
            );
            if let Some(hold) = plan.update(Instant::now(), &working) {
                let left = deadline.saturating_duration_since(Instant::now());
                self.pause(Some(left), std::mem::take(&mut is_first))?;
                let limit = match hold {
                    Hold::AtMost(time) => Some(time),
                    Hold::ToDeadline => None,
                };
                if self.wait_for_connections(limit, &mut progress)? {
                    return Ok(());
                }
                client::post(
                    self.socket(),
                    path::RESUME,
                    &self.arguments.resume_request(),
                )?;
                self.paused = None;
                plan.record_failure(Instant::now());
            }
            progress.show(&work.sessions, work.clients.len() as u64);
            (self.sleep)(POLL_INTERVAL)?;
            work = self.open_work()?;
        }
    }

    /// Pauses the service, and leaves its drain to the agent.
    pub(super) fn start(&mut self) -> Result<(), Failure> {
        self.watch()?;
        self.pause(None, true)
    }

    /// Waits until the servers have answered the HTTP writes that they got before the pause. After a change
    /// of the leader, it would be unknown whether these were applied.
    pub(super) fn wait_for_writes(&self) -> Result<(), Failure> {
        let Some(paused) = &self.paused else {
            return Ok(());
        };
        loop {
            let status: Status = client::fetch(self.socket(), path::STATUS)?;
            let services = status
                .services
                .iter()
                .filter(|it| paused.applies_to(&it.name, false));
            let open: u64 = services.filter_map(|service| service.open_writes).sum();
            if open == 0 {
                return Ok(());
            }
            if paused.since.elapsed() >= WRITES_WAIT_MAX.min(self.arguments.timeout / 2) {
                let open = count(open, "open HTTP request");
                log::print_line(&format!(
                    "lb: the command starts despite {open}; --drain would end them first"
                ));
                return Ok(());
            }
            (self.sleep)(HOLD_POLL_INTERVAL)?;
        }
    }

    /// Gives the agent the time to see a request on each busy connection, while no client waits yet.
    /// Returns the open work, unless the pause has to begin at once.
    fn watch(&self) -> Result<Option<OpenWork>, Failure> {
        if !self.arguments.drain {
            return Ok(None);
        }
        // A pause that already runs must not be interrupted.
        let list = || Ok(Some(self.open_work()?).filter(|work| !work.paused));
        match list()? {
            Some(work) if work.watched > 0 => {
                (self.sleep)(WINDOW_PROBE_TIME)?;
                list()
            }
            work => Ok(work),
        }
    }

    fn socket(&self) -> &Path {
        &self.arguments.connection.socket
    }

    fn open_work(&self) -> Result<OpenWork, Failure> {
        let service = utf8_percent_encode(self.arguments.service.as_str(), NON_ALPHANUMERIC);
        let path = format!("{}?service={service}", path::SESSIONS);
        Ok(client::fetch(self.socket(), &path)?)
    }

    fn pause(&mut self, drain: Option<Duration>, is_first: bool) -> Result<(), Failure> {
        let request = PauseRequest {
            drain_ms: drain.map(|time| time.as_millis() as u64),
            ..self.arguments.request()
        };
        let since = Instant::now();
        let response = client::post(self.socket(), path::PAUSE, &request);
        if let Ok(body) = &response {
            let PauseResponse { services, held, .. } = client::parse(body)?;
            let renewal = self.arguments.request();
            self.paused = Some(Paused {
                since,
                services,
                held,
                renewal,
            });
        }
        match is_first {
            true => (self.report)(response),
            false => Ok(response.map(drop)?),
        }
    }

    /// Like [`Self::wait_for_work`], and then ends the drain if subscribers are left. They would never
    /// leave, and a clean shutdown of the server still sends them their last messages.
    fn wait_for_connections(
        &mut self,
        limit: Option<Duration>,
        progress: &mut Progress,
    ) -> Result<bool, Failure> {
        let has_ended = self.wait_for_work(limit, progress)?;
        if let Some(Paused { renewal, .. }) = &mut self.paused
            && has_ended
            && progress.may_have_subscribers
        {
            renewal.drain = false;
            client::post(&self.arguments.connection.socket, path::PAUSE, renewal)?;
        }
        Ok(has_ended)
    }

    /// Returns true when only subscribers are left, or false after `limit`. Does not renew the pause,
    /// because that would postpone the end of the drain.
    fn wait_for_work(
        &self,
        limit: Option<Duration>,
        progress: &mut Progress,
    ) -> Result<bool, Failure> {
        let Pause { scope, timeout, .. } = self.arguments;
        (self.sleep)(Duration::ZERO)?;
        let Some(paused @ Paused { since, .. }) =
            self.paused.as_ref().filter(|_| self.arguments.drain)
        else {
            return Ok(true);
        };
        let is_own =
            |target: &DrainingTarget| paused.applies_to(&target.service, target.is_for_reads);
        loop {
            let is_draining = scope.is_draining(self.socket(), is_own, progress)?
                && !progress.has_only_subscribers;
            // An expired pause has no drain either, but new connections.
            if since.elapsed() >= *timeout {
                let problems = vec!["the pause has expired before its drain has ended".to_owned()];
                return Err(Failure::DuringPause { problems });
            }
            if !is_draining || limit.is_some_and(|limit| since.elapsed() >= limit) {
                return Ok(!is_draining);
            }
            (self.sleep)(HOLD_POLL_INTERVAL)?;
        }
    }
}
