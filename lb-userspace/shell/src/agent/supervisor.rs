//! Notifies the service manager that started the agent, with the protocol of systemd
//! (`sd_notify(3)`).
//!
//! The main loop sends the notifications. If it hangs, the watchdog notifications stop, and systemd
//! restarts the agent.

use std::time::{Duration, Instant};

use lb_engine::{Agent, Summary};
use sd_notify::NotifyState;
use tracing::warn;

/// How often the agent's status is checked.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// How often the status is checked before the agent is ready. This interval is shorter, because
/// other systemd units may be waiting for the agent.
const STARTUP_INTERVAL: Duration = Duration::from_millis(100);
/// The agent reports that it is ready after this time, even if some servers are not checked yet,
/// so that a slow check does not delay the units that wait for the agent.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// The service manager, and the notifications that it has received so far.
#[derive(Debug)]
pub struct Supervisor {
    /// True if there is a service manager that expects notifications.
    is_present: bool,
    /// How often to notify the watchdog. `None` if there is no watchdog.
    watchdog_interval: Option<Duration>,
    last_watchdog: Option<Instant>,
    started: Instant,
    is_ready: bool,
    last_status: Option<Instant>,
    summary: String,
}

impl Supervisor {
    /// Finds the service manager of this process in the environment.
    pub fn find(now: Instant) -> Self {
        Self {
            is_present: std::env::var_os("NOTIFY_SOCKET").is_some(),
            ..Self::new(sd_notify::watchdog_enabled(), now)
        }
    }

    /// Creates the state for a watchdog with this timeout.
    fn new(watchdog_timeout: Option<Duration>, now: Instant) -> Self {
        Self {
            is_present: true,
            // Half of the timeout, as recommended in sd_watchdog_enabled(3).
            watchdog_interval: watchdog_timeout.map(|watchdog_timeout| watchdog_timeout / 2),
            last_watchdog: None,
            started: now,
            is_ready: false,
            last_status: None,
            summary: String::new(),
        }
    }

    /// Sends the notifications that are due.
    pub fn notify(&mut self, agent: &Agent, now: Instant) {
        if self.is_present {
            send(&self.pending_messages(agent, now));
        }
    }

    /// Notifies that the agent is about to stop.
    pub fn notify_stopping(&self) {
        if self.is_present {
            send(&[NotifyState::Stopping]);
        }
    }

    fn pending_messages(&mut self, agent: &Agent, now: Instant) -> Vec<NotifyState<'_>> {
        let mut messages = Vec::new();
        if let Some(interval) = self.watchdog_interval
            && is_due(self.last_watchdog, interval, now)
        {
            self.last_watchdog = Some(now);
            messages.push(NotifyState::Watchdog);
        }
        let interval = if self.is_ready {
            STATUS_INTERVAL
        } else {
            STARTUP_INTERVAL
        };
        if !is_due(self.last_status, interval, now) {
            return messages;
        }
        self.last_status = Some(now);
        let summary = agent.summary(now);
        let is_overdue = now.saturating_duration_since(self.started) >= READY_TIMEOUT;
        if !self.is_ready && (is_overdue || summary.checked == summary.servers) {
            self.is_ready = true;
            messages.push(NotifyState::Ready);
        }
        let summary = describe(&summary);
        if summary != self.summary {
            self.summary = summary;
            messages.push(NotifyState::Status(&self.summary));
        }
        messages
    }
}

fn is_due(last: Option<Instant>, interval: Duration, now: Instant) -> bool {
    last.is_none_or(|last| now.saturating_duration_since(last) >= interval)
}

fn send(messages: &[NotifyState<'_>]) {
    if !messages.is_empty()
        && let Err(error) = sd_notify::notify(messages)
    {
        warn!(%error, "cannot notify the service manager");
    }
}

/// Returns one line for `systemctl status`.
fn describe(summary: &Summary) -> String {
    let Summary {
        services,
        serving,
        servers,
        up,
        checked: _,
    } = summary;
    format!("{serving} of {services} services have a target, {up} of {servers} servers are UP")
}

#[cfg(test)]
mod tests {
    use lb_common::tables::target::Hop;
    use lb_engine::{CheckReport, Event, KernelTables, NextHop, Outcome, Role, RoleReport};

    use super::*;
    use crate::fixtures::{server_address, write_and_read};

    const TICK: Duration = Duration::from_millis(100);

    fn route_event(number: u8) -> Event {
        Event::RouteChanged {
            server: server_address(number).ip(),
            route: Ok(NextHop {
                hop: Hop::default(),
                mtu: 1500,
                snat: [10, 0, 0, 100].into(),
                local: false,
            }),
        }
    }

    /// Returns the result of a check. A server without a role has refused the connection.
    fn checked(now: Instant, number: u8, role: Option<Role>) -> Event {
        Event::Checked {
            pool: "kv".into(),
            server: format!("n{number}").into(),
            report: CheckReport {
                outcome: role.map_or(Outcome::Refused, |_| Outcome::Answered),
                detail: String::new(),
                role: role.map(|role| RoleReport {
                    role,
                    term: Some(1),
                    ..RoleReport::default()
                }),
                identity: lb_engine::Identity::default(),
                http_status: None,
                began: now,
                took: Duration::ZERO,
                service: None,
                only_service_port_fails: false,
                service_port_reached: None,
                certificate: None,
            },
        }
    }

    fn agent(now: Instant) -> Agent {
        let (mut agent, _) = Agent::new(write_and_read(), KernelTables::default(), now);
        let _ = agent.handle_all(now, (1..=3).map(route_event));
        agent
    }

    fn sent_messages(supervisor: &mut Supervisor, agent: &Agent, now: Instant) -> Vec<String> {
        let messages = supervisor.pending_messages(agent, now);
        messages.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn the_agent_is_ready_after_every_server_was_checked() {
        let mut now = Instant::now();
        let (mut agent, mut supervisor) = (agent(now), Supervisor::new(None, now));
        let none_up = "STATUS=0 of 2 services have a target, 0 of 3 servers are UP";
        assert_eq!(sent_messages(&mut supervisor, &agent, now), [none_up]);
        let roles = [Role::Leader, Role::Replica];
        for (number, role) in (1..).zip(roles) {
            now += TICK;
            let _ = agent.handle(now, checked(now, number, Some(role)));
        }
        let two_up = "STATUS=1 of 2 services have a target, 2 of 3 servers are UP";
        assert_eq!(sent_messages(&mut supervisor, &agent, now), [two_up]);
        now += TICK;
        // A server with a failed check also counts as checked.
        let _ = agent.handle(now, checked(now, 3, None));
        assert_eq!(sent_messages(&mut supervisor, &agent, now)[0], "READY=1");
        now += STATUS_INTERVAL;
        assert_eq!(sent_messages(&mut supervisor, &agent, now), [""; 0]);
    }

    #[test]
    fn the_agent_is_ready_after_a_timeout() {
        let now = Instant::now();
        let (agent, mut supervisor) = (agent(now), Supervisor::new(None, now));
        let _ = sent_messages(&mut supervisor, &agent, now);
        let late = now + READY_TIMEOUT;
        assert_eq!(sent_messages(&mut supervisor, &agent, late - TICK), [""; 0]);
        assert_eq!(sent_messages(&mut supervisor, &agent, late), ["READY=1"]);
    }

    #[test]
    fn the_watchdog_is_notified_twice_per_timeout() {
        let now = Instant::now();
        let watchdog_timeout = Duration::from_secs(1);
        let (agent, mut supervisor) = (agent(now), Supervisor::new(Some(watchdog_timeout), now));
        let mut watchdog_count = 0;
        for tick in 0..100 {
            let messages = sent_messages(&mut supervisor, &agent, now + tick * TICK);
            watchdog_count += usize::from(messages.iter().any(|message| message == "WATCHDOG=1"));
        }
        assert_eq!(watchdog_count, 20);
    }
}
