//! Applies a new configuration to the running agent, either completely or not at all.
//!
//! First, checks of removed and changed servers stop, and the engine processes their last reports.
//! Then the engine gets the new configuration. In the opposite order, a late report about a removed
//! server would be used for a new server with the same name.

use std::fmt;
use std::time::Instant;

use lb_api::{AgentEvent, EventKind, OverrideStatus};
use lb_config::{Config, LoadError, Member, PoolName, ResolvedHosts, ServerKey};
use lb_engine::{Event, Notice};
use lb_host::process::clock::current_time;
use lb_kernel::load::Families;
use tracing::{error, info};

use crate::shell::agent::config_reader::ReloadWaiter;
use crate::shell::agent::layers::ConfigLayers;
use crate::shell::agent::options::ValidFile;
use crate::shell::agent::run::{Balancer, RunError};
use crate::shell::agent::{last_valid, overrides};
use crate::shell::operator::admin::QueryError;

/// Changes that cannot be applied while the agent runs.
#[derive(Debug, PartialEq, Eq)]
struct BlockedChanges {
    /// These need a restart of the agent. The data path can stay attached meanwhile.
    restart: Vec<&'static str>,
    /// These need new connection tables, which ends all connections.
    new_tables: Vec<&'static str>,
}

impl BlockedChanges {
    /// Returns the blocked changes between `old` and `new`. `services` is the number of services
    /// for which the maps have room.
    fn find(old: &Config, new: &Config, services: u32) -> Self {
        let (old_families, new_families) = (Families::of(old), Families::of(new));
        // After an upgrade, the agent may already have more services than `services`.
        let max_services = old.services.len().max(services as usize);
        let restart = [
            ("interface", old.interfaces != new.interfaces),
            ("cgroup", old.cgroup != new.cgroup),
            ("hook", old.hook != new.hook),
            (
                "limits.max_connections",
                old.limits.max_connections != new.limits.max_connections,
            ),
            ("peers", old.peers != new.peers),
            ("snat", old.snat != new.snat),
        ];
        let table_sizes = |config: &Config| (config.limits.connections, config.limits.half_open);
        let new_tables = [
            ("limits", table_sizes(old) != table_sizes(new)),
            (
                "the first IPv4 service",
                new_families.v4 && !old_families.v4,
            ),
            (
                "the first IPv6 service",
                new_families.v6 && !old_families.v6,
            ),
            (
                "more services than the BPF maps have room for",
                new.services.len() > max_services,
            ),
        ];
        let changed = |(what, is_changed): (&'static str, bool)| is_changed.then_some(what);
        Self {
            restart: restart.into_iter().filter_map(changed).collect(),
            new_tables: new_tables.into_iter().filter_map(changed).collect(),
        }
    }
}

impl fmt::Display for BlockedChanges {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (restart, new_tables) = (self.restart.join(", "), self.new_tables.join(", "));
        if !restart.is_empty() {
            write!(out, "needs a restart of the agent: {restart}")?;
        }
        if !restart.is_empty() && !new_tables.is_empty() {
            write!(out, "; ")?;
        }
        if !new_tables.is_empty() {
            write!(
                out,
                "needs a stop with SIGTERM and a new start, which ends all connections: \
                 {new_tables}"
            )?;
        }
        Ok(())
    }
}

/// Returns the first line of an error message, and the number of the other lines.
fn summarize(message: &str) -> String {
    let mut lines = message.lines();
    let first = lines.next().unwrap_or_default();
    match lines.count() {
        0 => first.to_owned(),
        more => format!("{first}; and {more} more"),
    }
}

impl Balancer {
    /// Applies the configuration that was read from the configuration file, and answers the reload
    /// requests in `waiters`.
    ///
    /// # Errors
    /// A BPF map cannot be read or written. Errors in the configuration file are logged and sent to
    /// the `waiters`.
    pub(crate) async fn reload(
        &mut self,
        file: Result<ValidFile, LoadError>,
        waiters: Vec<ReloadWaiter>,
    ) -> Result<(), RunError> {
        let checked = match file {
            Ok(ValidFile { config, text, .. }) => {
                let prepared = self.prepare_file(config).await?;
                prepared.map(|prepared| (prepared, text))
            }
            Err(error) => Err(error.to_string()),
        };
        let outcome = match checked {
            Ok(((layers, config), text)) => {
                (self.reload_error, self.uses_last_valid_file) = (None, false);
                let reloaded = self.apply_file(layers, config).await?;
                last_valid::save(&self.options, &text);
                Ok(reloaded)
            }
            Err(message) => {
                self.report_unused_file("not reloaded", &message);
                Err(QueryError::Invalid(message))
            }
        };
        for waiter in waiters.into_iter().flatten() {
            // The client may have disconnected.
            drop(waiter.send(outcome.clone()));
        }
        Ok(())
    }

    /// Reports that the agent could not start with its file, because of `message`.
    pub(super) fn report_last_valid_file(&mut self, message: &str) {
        self.uses_last_valid_file = true;
        self.report_unused_file("running with the last valid file", message);
    }

    fn report_unused_file(&mut self, effect: &str, message: &str) {
        self.reload_error = Some(summarize(message));
        // One log line per problem, as in `lb check`.
        for line in message.lines() {
            error!("{effect}: {line}");
        }
        let lines: Vec<&str> = message.lines().collect();
        let text = format!("{effect}: {}", lines.join("; "));
        self.history.add(AgentEvent {
            bad: true,
            ..AgentEvent::new(EventKind::Configuration, text)
        });
    }

    async fn apply_file(
        &mut self,
        layers: ConfigLayers,
        config: Config,
    ) -> Result<lb_api::ReloadResponse, RunError> {
        let reloaded = lb_api::ReloadResponse {
            services: config.services.len(),
            pools: config.pools.len(),
            servers: config.pools.values().map(|pool| pool.servers.len()).sum(),
        };
        self.set_layers(layers);
        self.apply_config(config).await?;
        self.pod_watches
            .set_services(&self.layers.file.kubernetes_services());
        // This is needed even if `[web]` has not changed, because the certificate file or the token
        // file may have new content.
        self.web_server.configure(&self.config.web);
        info!(
            services = reloaded.services,
            pools = reloaded.pools,
            servers = reloaded.servers,
            "reloaded the configuration"
        );
        let text = format!(
            "reloaded the configuration: services={} pools={} servers={}",
            reloaded.services, reloaded.pools, reloaded.servers
        );
        let event = AgentEvent::new(EventKind::Configuration, text);
        self.history.add(event);
        Ok(reloaded)
    }

    /// Replaces the configuration's layers, such as the configuration file and the overrides. Saves
    /// overrides and host addresses if they changed. If saving fails, they are saved with their
    /// next change.
    pub(crate) fn set_layers(&mut self, layers: ConfigLayers) {
        if layers.overrides != self.layers.overrides
            && let Err(error) = overrides::save(&self.options.run_dir, &layers.overrides)
        {
            error!(%error, "cannot save the overrides");
        }
        if layers.hosts != self.layers.hosts {
            layers.hosts.save();
        }
        if let Some(coordination) = &mut self.coordination {
            coordination.reconfigure(Some(&layers.file).filter(|file| **file != self.layers.file));
        }
        self.layers = layers;
    }

    /// Returns the effective configuration of new layers, or why it cannot be applied.
    pub(super) fn effective_config(&self, layers: &ConfigLayers) -> Result<Config, String> {
        let config = layers.effective(current_time());
        config.check_wildcard_loops()?;
        let room = self.paths.service_room();
        let mut blocked = BlockedChanges::find(&self.config, &config, room.unwrap_or(u32::MAX));
        // The proxy's tables grow as needed.
        blocked.new_tables.retain(|_| room.is_some());
        match blocked.restart.is_empty() && blocked.new_tables.is_empty() {
            true => Ok(config),
            false => Err(blocked.to_string()),
        }
    }

    /// Returns the layers with the configuration file replaced by `file`, and the effective
    /// configuration, for which it prepares the data paths. The inner error is a reason to reject
    /// the file.
    async fn prepare_file(
        &mut self,
        file: Config,
    ) -> Result<Result<(ConfigLayers, Config), String>, RunError> {
        let mut layers = ConfigLayers {
            file,
            ..self.layers.clone()
        };
        layers
            .hosts
            .update(&layers.overrides.add_host_names(&layers.file));
        let dropped = layers.overrides.remove_invalid(&layers.without_overrides());
        let config = match self.effective_config(&layers) {
            Ok(config) => self.paths.prepare(&config).await?.map(|()| config),
            blocked => blocked,
        };
        Ok(match config {
            Ok(config) => {
                overrides::log_dropped(dropped);
                Ok((layers, config))
            }
            Err(why) => Err(format!(
                "{}: {why}; nothing has changed",
                self.options.source
            )),
        })
    }

    /// Applies an operator's change to a server, which lasts until it is cleared. Returns the changed
    /// servers.
    ///
    /// # Errors
    /// A BPF map cannot be read or written. If the change is rejected, the inner result is an
    /// error, which is sent to the operator.
    pub(crate) async fn apply_override(
        &mut self,
        change: lb_api::Change,
    ) -> Result<Result<Vec<OverrideStatus>, QueryError>, RunError> {
        let (config, servers) = match self.save_override(change) {
            Ok(changed) => changed,
            Err(error) => return Ok(Err(error)),
        };
        for status @ OverrideStatus { pool, server, what } in &servers {
            let what = what.as_deref().unwrap_or("no override");
            info!(%pool, %server, what, "an operator changed a server");
            let text = format!("an operator changed {status}");
            self.history.add(AgentEvent {
                pool: Some(pool.clone()),
                server: Some(server.clone()),
                ..AgentEvent::new(EventKind::Operator, text)
            });
        }
        self.apply_config(config).await?;
        Ok(Ok(servers))
    }

    /// Saves an operator's change. Returns the new effective configuration, and the overrides of
    /// the changed servers.
    fn save_override(
        &mut self,
        change: lb_api::Change,
    ) -> Result<(Config, Vec<OverrideStatus>), QueryError> {
        let mut layers = self.layers.clone();
        let base = layers.without_overrides();
        let changed = layers.overrides.apply_change(&base, change, current_time());
        let changed = changed.map_err(|why| QueryError::Invalid(format!("lb: {why}")))?;
        let config = self.effective_config(&layers).map_err(|blocked| {
            QueryError::Invalid(format!("lb: {blocked}; nothing has changed"))
        })?;
        if let Err(error) = overrides::save(&self.options.run_dir, &layers.overrides) {
            if !layers.overrides.is_subset(&self.layers.overrides) {
                let why = format!("cannot save the override, nothing has changed: {error}");
                return Err(QueryError::Failed(why));
            }
            self.report_unsaved_undo(overrides::FILE_NAME, &error);
        }
        self.layers = layers;
        let status = |(pool, server): ServerKey| {
            let mut all = self.layers.overrides.iter();
            let found = all.find(|((p, s), _)| (p, s) == (&pool, &server));
            let what = found.map(|(_, server_override)| server_override.to_string());
            OverrideStatus { pool, server, what }
        };
        Ok((config, changed.into_iter().map(status).collect()))
    }

    /// Applies new addresses of host names and new member lists of clusters.
    ///
    /// # Errors
    /// A BPF map cannot be read or written.
    pub(crate) async fn apply_discovery(&mut self) -> Result<(), RunError> {
        let found = self.resolver.take_new();
        if !found.is_empty() {
            self.apply_host_addresses(found).await?;
        }
        while let Some((pool, members)) = self.pending_members.pop_first() {
            let file = self.layers.with_host_addresses();
            if !self.layers.members.is_known(&file, &pool, &members) {
                self.apply_members(&file, pool, members).await?;
            }
        }
        Ok(())
    }

    /// Applies the current addresses of this host to the services that listen on all of them.
    ///
    /// # Errors
    /// A BPF map cannot be read or written.
    pub(crate) async fn apply_own_addresses(&mut self) -> Result<(), RunError> {
        let network = self.layers.network.with_addresses_of(&self.nics.borrow());
        let has_wildcard = self
            .config
            .services
            .values()
            .any(|service| service.is_wildcard);
        if network == self.layers.network || !has_wildcard {
            self.layers.network = network;
            return Ok(());
        }
        let layers = ConfigLayers {
            network,
            ..self.layers.clone()
        };
        match self.effective_config(&layers) {
            Ok(config) => {
                layers.network.warn_about_omitted_addresses(&config);
                self.layers = layers;
                self.apply_config(config).await
            }
            Err(blocked) => {
                error!("cannot listen on the new addresses of this host: {blocked}");
                Ok(())
            }
        }
    }

    async fn apply_host_addresses(&mut self, found: ResolvedHosts) -> Result<(), RunError> {
        let mut layers = self.layers.clone();
        layers.hosts.extend(found.clone());
        let config = match self.effective_config(&layers) {
            Ok(config) => config,
            Err(blocked) => {
                error!("cannot use the new addresses of host names: {blocked}");
                return Ok(());
            }
        };
        self.set_layers(layers);
        for (host, addresses) in found {
            self.history
                .record_notice(&Notice::HostAddresses { host, addresses });
        }
        self.apply_config(config).await
    }

    async fn apply_members(
        &mut self,
        file: &Config,
        pool: PoolName,
        members: Vec<Member>,
    ) -> Result<(), RunError> {
        let mut layers = self.layers.clone();
        layers.members.set(file, pool.clone(), members.clone());
        let dropped = layers.overrides.remove_invalid(&layers.without_overrides());
        let config = match self.effective_config(&layers) {
            Ok(config) => config,
            Err(blocked) => {
                error!("pool {pool}: cannot use its new members: {blocked}");
                self.layers.members.reject(pool, members);
                return Ok(());
            }
        };
        overrides::log_dropped(dropped);
        layers.members.save();
        self.set_layers(layers);
        // A server of the file keeps its name, whatever the cluster calls it.
        let servers = config
            .pools
            .get(&pool)
            .map_or(&[][..], |pool| &pool.servers);
        let name_in_status = |member: Member| {
            let server = servers
                .iter()
                .find(|server| server.address == member.address);
            server.map_or(member.name, |server| server.name.clone())
        };
        let members = members.into_iter().map(name_in_status).collect();
        self.history
            .record_notice(&Notice::Members { pool, members });
        self.apply_config(config).await
    }

    /// Switches to a new effective configuration.
    ///
    /// # Errors
    /// A BPF map cannot be read or written.
    pub(crate) async fn apply_config(&mut self, config: Config) -> Result<(), RunError> {
        self.probes.stop_removed(&config).await;
        // Process the last reports before the engine gets the new configuration.
        let queued_events = std::iter::from_fn(|| self.events.try_recv().ok());
        let earlier_events: Vec<Event> = self
            .probes
            .take_reports()
            .into_iter()
            .chain(queued_events)
            .collect();
        let actions = self.agent.handle_all(Instant::now(), earlier_events);
        self.execute(actions).await?;
        let event = Event::Configured {
            config: Box::new(config.clone()),
        };
        let actions = self.agent.handle(Instant::now(), event);
        self.probes.start_missing(&config);
        self.paths.configure(&config);
        self.config = config;
        self.execute(actions).await?;
        self.history.retain_pools(&self.config);
        self.paths.finish_configuration(&self.agent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::fixtures::SMALLEST_CONFIG;

    fn config(text: &str) -> Config {
        Config::parse(text).unwrap()
    }

    #[test]
    fn changes_that_need_a_restart_are_listed() {
        let file = format!("interface = \"eth0\"\n{SMALLEST_CONFIG}");
        let old = config(&file);
        let changes_after =
            |from: &str, to: &str| BlockedChanges::find(&old, &config(&file.replace(from, to)), 1);
        let none = || BlockedChanges {
            restart: Vec::new(),
            new_tables: Vec::new(),
        };
        let restart = |what| BlockedChanges {
            restart: vec![what],
            ..none()
        };
        let tables = |what| BlockedChanges {
            new_tables: vec![what],
            ..none()
        };
        assert_eq!(changes_after("n1", "n2"), none());
        assert_eq!(
            changes_after("\"any\"", "\"any\"\nalgorithm = \"random\""),
            none()
        );
        assert_eq!(changes_after("eth0", "eth1"), restart("interface"));
        let hook = "\"eth0\"\nhook = \"tc\"";
        assert_eq!(changes_after("\"eth0\"", hook), restart("hook"));
        let snat = "\"eth0\"\nsnat = { ports = \"2000-3000\" }";
        assert_eq!(changes_after("\"eth0\"", snat), restart("snat"));
        let limits = "\"eth0\"\nlimits = { connections = 1000 }";
        assert_eq!(changes_after("\"eth0\"", limits), tables("limits"));
        let local = "\"any\"\nmode = \"local\"";
        assert_eq!(changes_after("\"any\"", local), none());
        let v6 = "[fd00::1]:80";
        let v6 = file
            .replace("10.0.0.11:80", v6)
            .replace("10.0.0.100:80", "[fd00::100]:80");
        let first = tables("the first IPv6 service");
        assert_eq!(BlockedChanges::find(&old, &config(&v6), 1), first);
        let second =
            "\n[service.second]\nlisten = \"10.0.0.100:81\"\npool = \"p\"\nroute = \"any\"\n";
        let two = config(&(file.clone() + second));
        let many = tables("more services than the BPF maps have room for");
        assert_eq!(BlockedChanges::find(&old, &two, 1), many);
        assert_eq!(BlockedChanges::find(&two, &two, 1), none());
    }

    #[test]
    fn the_error_says_what_each_change_needs() {
        let blocked = BlockedChanges {
            restart: vec!["hook", "snat"],
            new_tables: vec!["limits"],
        };
        assert_eq!(
            blocked.to_string(),
            "needs a restart of the agent: hook, snat; needs a stop with SIGTERM and a new start, \
             which ends all connections: limits"
        );
    }
}
