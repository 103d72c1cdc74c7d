//! Overrides: changes that operators make at run time.
//!
//! The agent uses the configuration file with the overrides applied to it. An override lasts until
//! it is cleared, or until it conflicts with a new version of the file. In that case the agent
//! removes the override and logs this.

mod host_names;
mod new_server;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use new_server::{check_new_host, check_new_server, find_server};
use serde::{Deserialize, Serialize};

use super::change::Change;
use super::clock::{Clock, StartTime};
use super::renames::Renames;
use crate::base::name::{PoolName, ServerName, check_name};
use crate::model::pool::WEIGHT_RANGE;
use crate::model::{AdminState, Config, Drain, Endpoint, HostServers, Server};

/// Identifies a server by its pool and name.
pub type ServerKey = (PoolName, ServerName);

/// The overrides of all servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<Entry>", into = "Vec<Entry>")]
pub struct Overrides(BTreeMap<ServerKey, Override>);

/// The overrides of one server, as stored in the state file.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Entry {
    pool: PoolName,
    server: ServerName,
    #[serde(flatten)]
    settings: Override,
}

/// The settings of one server that differ from the configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Override {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    weight: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    state: Option<StateOverride>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    presence: Option<Presence>,
}

/// An override of the administrative state. A server without this override has the state in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum StateOverride {
    Drain {
        #[serde(flatten)]
        start: StartTime,
        deadline_ms: Option<u64>,
    },
    Maint,
    /// Only for a server that the file disables.
    Ready,
}

/// Whether a server was added or removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Presence {
    Added {
        address: Endpoint,
        check_port: Option<u16>,
        max_connections: Option<u32>,
    },
    Removed,
}

impl From<Vec<Entry>> for Overrides {
    fn from(entries: Vec<Entry>) -> Self {
        let entries = entries.into_iter();
        Self(
            entries
                .map(|entry| ((entry.pool, entry.server), entry.settings))
                .collect(),
        )
    }
}

impl From<Overrides> for Vec<Entry> {
    fn from(Overrides(all): Overrides) -> Self {
        let entries = all.into_iter();
        entries
            .map(|((pool, server), settings)| Entry {
                pool,
                server,
                settings,
            })
            .collect()
    }
}

impl Overrides {
    /// Returns true if there are no overrides.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns all overrides, sorted by pool and server.
    pub fn iter(&self) -> impl Iterator<Item = (&ServerKey, &Override)> {
        self.0.iter()
    }

    /// Returns true if the server has an override.
    #[must_use]
    pub fn contains(&self, server: &ServerKey) -> bool {
        self.0.contains_key(server)
    }

    /// Makes the drains independent of the system clock. Must be called after loading.
    pub fn anchor(&mut self, clock: Clock) {
        for server_override in self.0.values_mut() {
            if let Some(StateOverride::Drain { start, .. }) = &mut server_override.state {
                start.anchor(clock);
            }
        }
    }

    /// Returns true if `old` contains all of these overrides, so the change from `old` has only
    /// removed overrides.
    #[must_use]
    pub fn is_subset(&self, old: &Self) -> bool {
        self.0.iter().all(|(name, new)| {
            old.0.get(name).is_some_and(|old| {
                (new.weight.is_none() || new.weight == old.weight)
                    && (new.state.is_none() || new.state == old.state)
                    && new.presence == old.presence
            })
        })
    }

    /// Adds `change` to the overrides of `file`. Returns the changed servers.
    ///
    /// # Errors
    /// The reason why the change is invalid, and how to fix it.
    pub fn apply_change(
        &mut self,
        file: &Config,
        change: Change,
        clock: Clock,
    ) -> Result<Vec<ServerKey>, String> {
        match change {
            Change::Weight {
                pool,
                server,
                weight,
            } => {
                // As in HAProxy, 0 stops new connections, and keeps the open ones.
                let weight = if weight == 0 {
                    0
                } else {
                    check_weight(weight)?
                };
                let name = (pool, server);
                let is_configured = find_server(file, &name).is_ok_and(|it| it.weight == weight);
                self.change_server(file, clock, name, |server_override| {
                    // `file` has a server that was added by its host name, with the weight of its
                    // override.
                    let differs = !is_configured || server_override.presence.is_some();
                    server_override.weight = differs.then_some(weight)
                })
            }
            Change::State {
                pool,
                server,
                state,
                deadline_ms,
            } => {
                let name = (pool, server);
                let is_disabled = find_server(file, &name).is_ok_and(|it| it.disabled);
                let state = match state {
                    AdminState::Ready => is_disabled.then_some(StateOverride::Ready),
                    AdminState::Maint => Some(StateOverride::Maint),
                    AdminState::Drain => Some(StateOverride::Drain {
                        start: StartTime::now(clock),
                        deadline_ms,
                    }),
                };
                self.change_server(file, clock, name, |server_override| {
                    server_override.state = state
                })
            }
            Change::Add {
                pool,
                server,
                address,
                weight,
                check_port,
                max_connections,
            } => {
                let added = Override {
                    weight: weight.map(check_weight).transpose()?,
                    state: None,
                    presence: Some(Presence::Added {
                        address,
                        check_port,
                        max_connections,
                    }),
                };
                self.add(file, clock, (pool, server), added)
            }
            Change::Remove { pool, server } => self.remove(file, clock, (pool, server)),
            Change::Clear { pool, server } => self.clear(file, pool, server),
        }
    }

    /// Applies a change from another balancer, which was made at `clock`. Unlike
    /// [`Self::apply_change`], this succeeds if the change was applied before.
    ///
    /// # Errors
    /// The reason why the change does not fit `file`. The overrides are unchanged.
    pub fn repeat(&mut self, file: &Config, change: &Change, clock: Clock) -> Result<(), String> {
        let (pool, server) = change.scope();
        let Some(key) = pool.cloned().zip(server.cloned()) else {
            return self.apply_change(file, change.clone(), clock).map(drop);
        };
        let presence = self.0.get(&key).and_then(|known| known.presence.as_ref());
        match (change, presence) {
            (Change::Clear { .. }, _) if !self.contains(&key) => Ok(()),
            (Change::Remove { .. }, Some(Presence::Removed)) => Ok(()),
            (Change::Add { .. }, Some(Presence::Added { address, .. })) => {
                // `file` has the servers of an added host name, which would look like duplicates.
                let mut file = file.clone();
                if let (Endpoint::Host(host), Some(pool)) = (address, file.pools.get_mut(&key.0)) {
                    pool.host_servers.retain(|known| known.host != *host);
                    pool.servers
                        .retain(|known| known.host.as_ref() != Some(host));
                }
                let mut replaced = self.clone();
                replaced.0.remove(&key);
                replaced.apply_change(&file, change.clone(), clock)?;
                *self = replaced;
                Ok(())
            }
            _ => self.apply_change(file, change.clone(), clock).map(drop),
        }
    }

    fn change_server(
        &mut self,
        file: &Config,
        clock: Clock,
        name: ServerKey,
        change: impl FnOnce(&mut Override),
    ) -> Result<Vec<ServerKey>, String> {
        find_server(&self.apply(file, clock), &name)?;
        let server_override = self.0.entry(name.clone()).or_default();
        change(server_override);
        if *server_override == Override::default() {
            self.0.remove(&name);
        }
        Ok(vec![name])
    }

    fn add(
        &mut self,
        file: &Config,
        clock: Clock,
        name: ServerKey,
        added: Override,
    ) -> Result<Vec<ServerKey>, String> {
        let (pool, server) = &name;
        check_name(server.as_str())?;
        if self
            .0
            .get(&name)
            .is_some_and(|server_override| server_override.presence == Some(Presence::Removed))
        {
            return Err(format!(
                "{pool}/{server} is in the file and was removed; restore it with `lb clear \
                 {pool}/{server}`"
            ));
        }
        let config = self.apply(file, clock);
        if let Some(Presence::Added { address, .. }) = &added.presence {
            match address {
                Endpoint::Address(address) => check_new_server(&config, &name, *address)?,
                Endpoint::Host(host) => check_new_host(&config, &name, host, false)?,
            }
        }
        self.0.insert(name.clone(), added);
        Ok(vec![name])
    }

    fn remove(
        &mut self,
        file: &Config,
        clock: Clock,
        name: ServerKey,
    ) -> Result<Vec<ServerKey>, String> {
        let config = self.apply(file, clock);
        if self.is_unresolved(&config, &name) {
            self.0.remove(&name);
            return Ok(vec![name]);
        }
        find_server(&config, &name)?;
        let (pool, server) = &name;
        if config.pools[pool].servers.len() == 1 {
            return Err(format!(
                "{pool}/{server} is the last server of its pool and cannot be removed; to stop \
                 using it, run `lb set {pool}/{server} state maint`"
            ));
        }
        let server_override = self.0.entry(name.clone()).or_default();
        if matches!(server_override.presence, Some(Presence::Added { .. })) {
            self.0.remove(&name);
        } else {
            *server_override = Override {
                presence: Some(Presence::Removed),
                ..Override::default()
            };
        }
        Ok(vec![name])
    }

    fn clear(
        &mut self,
        file: &Config,
        pool: Option<PoolName>,
        server: Option<ServerName>,
    ) -> Result<Vec<ServerKey>, String> {
        let matches = |(in_pool, name): &ServerKey| {
            pool.as_ref().is_none_or(|pool| pool == in_pool)
                && server.as_ref().is_none_or(|server| server == name)
        };
        let mut remaining = self.clone();
        let cleared = remaining.0.extract_if(.., |name, _| matches(name));
        let cleared: Vec<ServerKey> = cleared.map(|(name, _)| name).collect();
        if let (Some(pool), Some(server), true) = (&pool, &server, cleared.is_empty()) {
            // Clearing a server without overrides is allowed, but the server must exist.
            find_server(file, &(pool.clone(), server.clone()))?;
        }
        // Clearing restores a removed server, but a server that was added in the meantime may have
        // the same address.
        if let Some((name, reason)) = remaining.clone().find_invalid(file) {
            let (pool, server) = name;
            return Err(format!(
                "the override of {pool}/{server} would not be valid any more: {reason}; clear it first"
            ));
        }
        *self = remaining;
        Ok(cleared)
    }

    /// Moves the overrides of renamed servers.
    pub fn follow_renames(&mut self, renames: &Renames) {
        let overrides = std::mem::take(&mut self.0).into_iter();
        let renamed = overrides.map(|((mut pool, mut server), settings)| {
            renames.apply(&mut pool, &mut server);
            ((pool, server), settings)
        });
        self.0 = renamed.collect();
    }

    /// Removes the overrides that conflict with `file`. Returns them with the reasons.
    pub fn remove_invalid(&mut self, file: &Config) -> Vec<(ServerKey, String)> {
        std::iter::from_fn(|| {
            let (name, reason) = self.find_invalid(file)?;
            self.0.remove(&name);
            Some((name, reason))
        })
        .collect()
    }

    /// Returns the first override that conflicts with `file`, and the reason.
    fn find_invalid(&self, file: &Config) -> Option<(ServerKey, String)> {
        let mut config = file.clone();
        for (name, server_override) in &self.0 {
            let outcome = match &server_override.presence {
                Some(Presence::Added { address, .. }) => match address {
                    Endpoint::Address(address) => check_new_server(&config, name, *address),
                    Endpoint::Host(host) => check_new_host(&config, name, host, true),
                },
                Some(Presence::Removed) | None => find_server(&config, name).map(drop),
            };
            if let Err(reason) = outcome {
                return Some((name.clone(), reason));
            }
            server_override.apply_to(name, &mut config, None);
        }
        let has_empty_pool = |name: &&ServerKey| config.pools[&name.0].servers.is_empty();
        let name = self.0.keys().find(has_empty_pool)?;
        Some((name.clone(), "its pool would have no server".to_owned()))
    }

    /// Returns the configuration of `file`, changed by the overrides.
    #[must_use]
    pub fn apply(&self, file: &Config, clock: Clock) -> Config {
        let mut config = file.clone();
        for (name, server_override) in &self.0 {
            server_override.apply_to(name, &mut config, Some(clock));
        }
        copy_tracked_states(&mut config);
        config
    }
}

/// Gives each server with `track` the state of the tracked server, unless its own is stricter.
fn copy_tracked_states(config: &mut Config) {
    let mut states = BTreeMap::new();
    for (name, pool) in &config.pools {
        for server in pool
            .servers
            .iter()
            .filter(|it| it.admin != AdminState::Ready)
        {
            states.insert(
                format!("{name}/{}", server.name),
                (server.admin, server.drain),
            );
        }
    }
    for server in config.pools.values_mut().flat_map(|pool| &mut pool.servers) {
        let tracked = server.track.as_ref().and_then(|name| states.get(name));
        if let Some(&state) = tracked.filter(|(admin, _)| *admin > server.admin) {
            (server.admin, server.drain) = state;
        }
    }
}

impl Override {
    fn apply_to(&self, (pool, name): &ServerKey, config: &mut Config, clock: Option<Clock>) {
        let Some(pool) = config.pools.get_mut(pool) else {
            return;
        };
        match &self.presence {
            Some(Presence::Removed) => pool.servers.retain(|server| server.name != *name),
            Some(Presence::Added {
                address: Endpoint::Host(host),
                ..
            }) => {
                // The servers are in `pool.servers` already, unless the cluster's member list has
                // replaced the configured servers.
                let host_servers = pool
                    .host_servers
                    .iter()
                    .find(|host_servers| host_servers.host == *host);
                let servers: Vec<Server> = host_servers
                    .into_iter()
                    .flat_map(HostServers::servers)
                    .collect();
                for server in servers {
                    let mut known_servers = pool.servers.iter();
                    if !known_servers
                        .any(|known| known.name == server.name || known.address == server.address)
                    {
                        pool.servers.push(server);
                    }
                }
            }
            &Some(Presence::Added {
                address: Endpoint::Address(address),
                check_port,
                max_connections,
            }) => {
                let check_port = check_port.or(pool.check.port);
                let agent_port = pool.check.agent.port;
                pool.servers.push(Server {
                    max_connections,
                    ..Server::new(name.clone(), address, check_port, agent_port)
                });
            }
            None => {}
        }
        let mut servers = pool.servers.iter_mut();
        if let Some(server) = servers.find(|server| server.name == *name) {
            server.weight = self.weight.unwrap_or(server.weight);
            if let (Some(state), Some(clock)) = (self.state, clock) {
                (server.admin, server.drain) = match state {
                    StateOverride::Maint => (AdminState::Maint, None),
                    StateOverride::Ready => (AdminState::Ready, None),
                    StateOverride::Drain { start, deadline_ms } => {
                        let since = clock.now.checked_sub(start.elapsed(clock));
                        let since = since.unwrap_or(clock.now);
                        let deadline = deadline_ms.map(Duration::from_millis);
                        (AdminState::Drain, Some(Drain { since, deadline }))
                    }
                };
            }
        }
    }
}

impl fmt::Display for Override {
    /// Describes the override, for example `weight 5, drain`.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let weight = self.weight.map(|weight| format!("weight {weight}"));
        let state = self.state.map(|state| match state {
            StateOverride::Maint => "maint".to_owned(),
            StateOverride::Ready => "ready".to_owned(),
            StateOverride::Drain {
                deadline_ms: None, ..
            } => "drain".to_owned(),
            StateOverride::Drain {
                deadline_ms: Some(ms),
                ..
            } => {
                let deadline = humantime::format_duration(Duration::from_millis(ms));
                format!("drain within {deadline}")
            }
        });
        let presence = self.presence.as_ref().map(|presence| match presence {
            Presence::Removed => "removed".to_owned(),
            Presence::Added { address, .. } => format!("added, {address}"),
        });
        let words: Vec<String> = [presence, weight, state].into_iter().flatten().collect();
        out.write_str(&words.join(", "))
    }
}

fn check_weight(weight: u32) -> Result<u32, String> {
    if WEIGHT_RANGE.contains(&weight) {
        return Ok(weight);
    }
    let (first, last) = (WEIGHT_RANGE.start(), WEIGHT_RANGE.end());
    let fix = "to stop new connections, set the state to drain";
    Err(format!(
        "weight: {weight} is out of range; write {first} to {last}; {fix}"
    ))
}

#[cfg(test)]
mod tests;
