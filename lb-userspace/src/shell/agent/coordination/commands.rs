//! Applies the commands that operators have given on other balancers.

use std::time::Instant;

use lb_api::{AgentEvent, EventKind};
use lb_config::{Change, Clock, Command, DueCommand, Finished, ReportedCommand};
use lb_engine::Action;
use lb_host::process::clock::current_time;
use tracing::{error, info, warn};

use super::Coordination;
use crate::shell::agent::layers::ConfigLayers;
use crate::shell::agent::run::{Balancer, RunError};
use crate::shell::agent::{overrides, pauses};

impl Balancer {
    /// Applies all due commands in one change of the configuration, so that no client sees a state
    /// that a later command has already ended.
    pub(super) async fn apply_commands(
        &mut self,
        coordination: &mut Coordination,
    ) -> Result<(), RunError> {
        if std::mem::take(&mut coordination.must_retry) {
            coordination.saved.commands.retry(&self.layers.overrides);
        }
        let clock = current_time();
        let mut changed: Option<ConfigLayers> = None;
        for due in coordination.saved.commands.due(clock) {
            let result = if matches!(due.command, Command::Accept { .. }) {
                match self.follow_accept(coordination, &due) {
                    Ok(actions) => Ok(self.execute(actions).await?),
                    Err(reason) => Err(reason),
                }
            } else {
                let layers = changed.get_or_insert_with(|| self.layers.clone());
                self.repeat(layers, &due, clock)
            };
            let finished = coordination
                .saved
                .commands
                .finish(due.stamp, result.clone());
            coordination.has_news |= finished != Finished::Unchanged;
            if finished == Finished::News {
                coordination.must_retry |= result.is_ok();
                self.report_command(&due, result);
            }
        }
        let Some(layers) = changed else {
            return Ok(());
        };
        if (&layers.overrides, &layers.pauses) == (&self.layers.overrides, &self.layers.pauses) {
            return Ok(());
        }
        // Unlike a command on this balancer, these commands apply even if they cannot be saved,
        // because the other balancers have already applied them.
        let run_dir = &self.options.run_dir;
        let saved = overrides::save(run_dir, &layers.overrides);
        if let Err(error) = saved.and(pauses::save(run_dir, &layers.pauses)) {
            error!(%error, "cannot save the commands of other balancers");
        }
        (self.layers.overrides, self.layers.pauses) = (layers.overrides, layers.pauses);
        self.apply_config(self.layers.effective(current_time()))
            .await
    }

    /// Applies an override or a pause to `layers`. After an error, `layers` is unchanged.
    fn repeat(
        &self,
        layers: &mut ConfigLayers,
        due: &DueCommand,
        clock: Clock,
    ) -> Result<(), String> {
        let DueCommand { command, age, .. } = due;
        let Command::Change(change) = command else {
            return layers.pauses.repeat(&layers.file, command, *age, clock);
        };
        let (base, before) = (layers.without_overrides(), layers.overrides.clone());
        layers.overrides.repeat(&base, change, clock.before(*age))?;
        // Only a further server can exceed the tables.
        if matches!(change, Change::Add { .. })
            && let Err(blocked) = self.effective_config(layers)
        {
            layers.overrides = before;
            return Err(blocked);
        }
        Ok(())
    }

    fn follow_accept(
        &mut self,
        coordination: &Coordination,
        due: &DueCommand,
    ) -> Result<Vec<Action>, String> {
        let Command::Accept { pool, old_term, .. } = &due.command else {
            return Ok(Vec::new());
        };
        let now = Instant::now();
        let leaders = coordination.peers.values().filter_map(|peer| {
            ReportedCommand::result(peer.commands(), due.stamp, &due.command)?.ok()?;
            peer.outlook(now)?.leaders.get(pool)?.clone()
        });
        let leaders: Vec<_> = leaders.collect();
        self.agent
            .follow_accept(now, pool, (*old_term, due.age), &leaders)
    }

    fn report_command(&self, due: &DueCommand, result: Result<(), String>) {
        let (command, origin) = (&due.command, due.stamp.origin);
        let mut text = format!("an operator ran `{command}` on {origin}");
        if due.age.as_secs() > 0 {
            let age = std::time::Duration::from_secs(due.age.as_secs());
            text += &format!(", {} ago", humantime::format_duration(age));
        }
        match &result {
            Ok(()) => info!("{text}"),
            Err(reason) => {
                text += &format!("; it cannot be applied here yet: {reason}");
                warn!("{text}");
            }
        }
        let (service, (pool, server)) = match command {
            Command::Change(change) => (None, change.scope()),
            Command::Accept { pool, server, .. } => (None, (Some(pool), Some(server))),
            Command::Pause { listener, .. } | Command::Resume { listener } => {
                (Some(listener.clone()), (None, None))
            }
        };
        self.history.add(AgentEvent {
            service,
            pool: pool.cloned(),
            server: server.cloned(),
            bad: result.is_err(),
            ..AgentEvent::new(EventKind::Operator, text)
        });
    }
}
