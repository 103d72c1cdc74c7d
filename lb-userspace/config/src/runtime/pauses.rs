//! Paused services: see `lb pause`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::clock::{Clock, StartTime};
use super::command::Command;
use crate::base::name::ServiceName;
use crate::model::{Config, Pause, Service};

/// How long a pause can last.
const TIMEOUT_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(24);

/// The pauses of all services, as stored in the run directory. The agent deletes a pause when it
/// ends the pause. So if a stored pause has expired, it expired while no agent was running.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pauses(BTreeMap<ServiceName, StoredPause>);

/// One stored pause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredPause {
    #[serde(flatten)]
    start: StartTime,
    timeout_ms: u64,
    /// True if open connections are drained.
    #[serde(default)]
    drain: bool,
    /// The length of the drain, if a part of the usual time has passed before the pause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    drain_ms: Option<u64>,
    /// For a pause of `lb handover`: the addresses of the service that this host had at its start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    handover: Option<Vec<IpAddr>>,
}

impl StoredPause {
    fn effective(&self, service: &Service, clock: Clock) -> Pause {
        let timeout = Duration::from_millis(self.timeout_ms);
        let remaining = timeout.saturating_sub(self.start.elapsed(clock));
        let drain = Pause::drain_time(service.drain_timeout, timeout);
        let after_drain = timeout - drain.min(self.drain_ms.map_or(drain, Duration::from_millis));
        Pause {
            is_handover: self.handover.is_some(),
            until: clock.now + remaining,
            reset_at: self
                .drain
                .then(|| clock.now + remaining.saturating_sub(after_drain)),
        }
    }
}

impl Pauses {
    /// Returns true if no pause is stored.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Makes the pauses independent of the system clock. Must be called after loading.
    pub fn anchor(&mut self, clock: Clock) {
        for pause in self.0.values_mut() {
            pause.start.anchor(clock);
        }
    }

    /// Pauses all listeners of the service `name`. With `drain`, its open connections are drained.
    /// Returns the names of the listeners.
    ///
    /// # Errors
    /// The service does not exist, or the timeout is out of range.
    pub fn pause(
        &mut self,
        config: &Config,
        name: &ServiceName,
        timeout: Duration,
        drain: bool,
        clock: Clock,
    ) -> Result<Vec<ServiceName>, String> {
        let listeners = find_listeners(config, name)?;
        if !TIMEOUT_RANGE.contains(&timeout) {
            let timeout = humantime::format_duration(timeout);
            return Err(format!(
                "timeout: {timeout} is out of range; write 1s to 24h"
            ));
        }
        let pause = StoredPause {
            start: StartTime::now(clock),
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
            drain,
            drain_ms: None,
            handover: None,
        };
        let paused = listeners.iter().map(|name| (name.clone(), pause.clone()));
        self.0.extend(paused);
        Ok(listeners)
    }

    /// Ends the pause of all listeners of the service `name`. Returns the names of those that were
    /// paused.
    ///
    /// # Errors
    /// The service does not exist.
    pub fn resume(
        &mut self,
        config: &Config,
        name: &ServiceName,
    ) -> Result<Vec<ServiceName>, String> {
        let mut listeners = find_listeners(config, name)?;
        listeners.retain(|name| self.delete(name));
        Ok(listeners)
    }

    /// Applies a pause or a resume from another balancer, which was given `age` ago. Ignores other
    /// commands.
    ///
    /// # Errors
    /// The paused service does not exist.
    pub fn repeat(
        &mut self,
        config: &Config,
        command: &Command,
        age: Duration,
        clock: Clock,
    ) -> Result<(), String> {
        match *command {
            Command::Pause {
                ref listener,
                timeout_ms,
                drain,
                drain_ms,
            } if age < Duration::from_millis(timeout_ms) => {
                find_listeners(config, listener)?;
                let pause = StoredPause {
                    start: StartTime::now(clock.before(age)),
                    timeout_ms,
                    drain,
                    drain_ms,
                    handover: None,
                };
                self.0.insert(listener.clone(), pause);
            }
            Command::Pause { ref listener, .. } | Command::Resume { ref listener } => self
                .0
                .retain(|name, pause| name != listener || pause.handover.is_some()),
            Command::Change(_) | Command::Accept { .. } => {}
        }
        Ok(())
    }

    /// Ends the drain of a paused listener this long after the start of its pause, at the latest.
    pub fn limit_drain(&mut self, listener: &ServiceName, drain_ms: Option<u64>) {
        if let Some(pause) = self.0.get_mut(listener) {
            pause.drain_ms = drain_ms;
        }
    }

    /// Marks the pause of a listener as a pause of `lb handover`. `addresses` are the addresses of
    /// the listener that this host has.
    pub fn mark_handover(&mut self, listener: &ServiceName, addresses: Vec<IpAddr>) {
        if let Some(pause) = self.0.get_mut(listener) {
            pause.handover = Some(addresses);
        }
    }

    /// Returns the listeners that `lb handover` has paused, each with its addresses.
    pub fn handovers(&self) -> impl Iterator<Item = (&ServiceName, &[IpAddr])> {
        let pauses = self.0.iter();
        pauses.filter_map(|(name, pause)| Some((name, pause.handover.as_deref()?)))
    }

    /// Returns the names of all listeners of the service `name`, or none if it does not exist.
    pub fn listeners(config: &Config, name: &ServiceName) -> Vec<ServiceName> {
        find_listeners(config, name).unwrap_or_default()
    }

    /// Deletes the pause of one listener. Returns false if it was not paused.
    pub fn delete(&mut self, listener: &ServiceName) -> bool {
        self.0.remove(listener).is_some()
    }

    /// Deletes the pauses of services that were removed from `config` while they were paused.
    pub fn delete_unknown(&mut self, config: &Config) {
        self.0.retain(|name, _| config.services.contains_key(name));
    }

    /// Sets the pause of each service in `config`.
    pub fn apply_to(&self, config: &mut Config, clock: Clock) {
        for (name, pause) in &self.0 {
            if let Some(service) = config.services.get_mut(name) {
                service.pause = Some(pause.effective(service, clock));
            }
        }
    }
}

/// Returns the names of all listeners of a service: `name`, and if it has several `listen`
/// addresses, `name.2` and so on. A separate service may also be called `name.2`, so a service only
/// counts as a listener if its settings are the same as those of `name`.
///
/// # Errors
/// The service does not exist.
pub fn find_listeners(config: &Config, name: &ServiceName) -> Result<Vec<ServiceName>, String> {
    let name = &name.without_address();
    let first = config.services.get(name).ok_or_else(|| {
        let names = Vec::from_iter(config.configured_services().map(|it| it.name.as_str()));
        format!("there is no service {name}; known: {}", names.join(", "))
    })?;
    let is_listener = |service: &&Service| {
        let suffix = service.name.as_str().strip_prefix(name.as_str());
        let index = suffix.and_then(|suffix| suffix.strip_prefix('.'));
        let normalized_service = Service {
            name: first.name.clone(),
            listen: first.listen,
            server_port: first.server_port,
            ..(*service).clone()
        };
        index.is_some_and(|index| index.parse::<usize>().is_ok()) && normalized_service == *first
    };
    let further_listeners = config.services_with_prefix(name).filter(is_listener);
    let further_listeners = further_listeners.map(|service| service.name.clone());
    Ok([name.clone()]
        .into_iter()
        .chain(further_listeners)
        .collect())
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn config() -> Config {
        let file = "[pool.p]
            server = [{ name = \"a\", address = \"10.0.0.1:80\" }]
            [service.s]
            listen = [\"10.0.0.9:80\", \"10.0.0.9:81\"]
            pool = \"p\"
            route = \"any\"
            [service.\"s.9\"]
            listen = \"10.0.0.9:82\"
            drain_timeout = \"10s\"
            pool = \"p\"
            route = \"any\"";
        Config::parse(file).unwrap()
    }

    fn pause_of(pauses: &Pauses, service: &str, clock: Clock) -> Option<Pause> {
        let mut config = config();
        pauses.apply_to(&mut config, clock);
        config.services[service].pause
    }

    #[test]
    fn all_listeners_of_a_service_are_paused_and_resumed() {
        let (config, clock) = (config(), Clock::for_test());
        let mut pauses = Pauses::default();
        let paused = pauses.pause(&config, &"s".into(), TIMEOUT, false, clock);
        assert_eq!(paused.unwrap(), ["s".into(), "s.2".into()]);
        assert!(pause_of(&pauses, "s.2", clock).is_some());
        assert_eq!(pause_of(&pauses, "s.9", clock), None);
        let resumed = pauses.resume(&config, &"s".into()).unwrap();
        assert_eq!(resumed, ["s".into(), "s.2".into()]);
        assert_eq!(pauses, Pauses::default());
        assert_eq!(pauses.resume(&config, &"s".into()).unwrap(), []);
    }

    #[test]
    fn a_pause_ends_at_its_timeout_also_for_the_next_agent() {
        let (config, clock) = (config(), Clock::for_test());
        let mut pauses = Pauses::default();
        pauses
            .pause(&config, &"s.9".into(), TIMEOUT, true, clock)
            .unwrap();
        let json = serde_json::to_string(&pauses).unwrap();
        let pauses: Pauses = serde_json::from_str(&json).unwrap();
        let later = clock.after(TIMEOUT / 2);
        let pause = pause_of(&pauses, "s.9", later).unwrap();
        let is_about = |at: Instant, expected: Duration| {
            let after_start = at.saturating_duration_since(clock.now);
            after_start.abs_diff(expected) <= Duration::from_millis(2)
        };
        assert!(is_about(pause.until, TIMEOUT), "{pause:?}");
        // The drain timeout of 10 s has expired before.
        assert!(pause.reset_at.unwrap() <= later.now, "{pause:?}");
        let end = clock.after(TIMEOUT * 2);
        assert_eq!(pause_of(&pauses, "s.9", end).unwrap().until, end.now);
        for hours in [-1, 1] {
            let pause = pause_of(&pauses, "s.9", later.stepped(hours)).unwrap();
            assert!(is_about(pause.until, TIMEOUT), "{pause:?}");
        }
    }

    #[test]
    fn a_drain_ends_at_the_latest_after_half_of_the_pause() {
        let (config, clock) = (config(), Clock::for_test());
        let reset_after = |service: &str, timeout: Duration| {
            let mut pauses = Pauses::default();
            let name = service.into();
            pauses.pause(&config, &name, timeout, true, clock).unwrap();
            pause_of(&pauses, service, clock).unwrap().reset_at.unwrap() - clock.now
        };
        assert_eq!(reset_after("s", TIMEOUT / 2), TIMEOUT / 4);
        assert_eq!(reset_after("s.9", TIMEOUT), Duration::from_secs(10));
    }

    #[test]
    fn a_shorter_drain_is_stored_and_a_pause_of_0_3_has_the_usual_one() {
        let (config, clock) = (config(), Clock::for_test());
        let (mut pauses, name) = (Pauses::default(), "s.9".into());
        pauses.pause(&config, &name, TIMEOUT, true, clock).unwrap();
        for (drain_ms, seconds) in [(None, 10), (Some(4000), 4), (Some(u64::MAX), 10)] {
            pauses.limit_drain(&name, drain_ms);
            let json = serde_json::to_string(&pauses).unwrap();
            assert_eq!(json.contains("drain_ms"), drain_ms.is_some());
            let pause = pause_of(&serde_json::from_str(&json).unwrap(), "s.9", clock).unwrap();
            assert_eq!(
                pause.reset_at,
                Some(clock.now + Duration::from_secs(seconds))
            );
        }
    }

    #[test]
    fn unknown_services_and_timeouts_are_rejected() {
        let (config, clock) = (config(), Clock::for_test());
        let mut pauses = Pauses::default();
        let error = pauses.pause(&config, &"t".into(), TIMEOUT, false, clock);
        assert_eq!(
            error.unwrap_err(),
            "there is no service t; known: s, s.2, s.9"
        );
        let error = pauses.pause(&config, &"s".into(), Duration::ZERO, false, clock);
        assert_eq!(
            error.unwrap_err(),
            "timeout: 0s is out of range; write 1s to 24h"
        );
        assert!(pauses.is_empty());
    }
}
