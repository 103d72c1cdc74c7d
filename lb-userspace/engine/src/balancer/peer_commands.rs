//! Applies the commands that operators have given on other balancers.

use lb_api::{AgentEvent, EventKind};
use lb_config::{Change, Clock, Command, DueCommand, Finished};

use super::transaction::Transaction;
use super::{Balancer, Report};
use crate::coordination::Coordination;
use crate::layers::Layers;

impl Balancer {
    /// Applies all due commands in one change of the configuration, so that no client sees a state
    /// that a later command has already ended.
    pub(super) fn apply_peer_commands(&mut self, coordination: &mut Coordination, clock: Clock) {
        if std::mem::take(&mut coordination.must_retry) {
            coordination.saved.commands.retry(&self.layers.overrides);
        }
        let mut changed: Option<Layers> = None;
        for due in coordination.saved.commands.due(clock) {
            let result = if let Command::Accept {
                pool,
                old_term,
                server,
            } = &due.command
            {
                let leaders = coordination.leaders_after(&due, pool, clock.now);
                let accepted = self.agent.follow_accept(
                    clock.now,
                    pool,
                    (server, *old_term, due.age),
                    &leaders,
                );
                accepted.map(|actions| self.add_actions(actions))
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
        if let Some(layers) = changed
            && (layers.overrides != self.layers.overrides || layers.pauses != self.layers.pauses)
        {
            self.begin(Transaction::new(layers, Vec::new()));
        }
    }

    /// Applies an override or a pause to `layers`. After an error, `layers` is unchanged.
    fn repeat(&self, layers: &mut Layers, due: &DueCommand, clock: Clock) -> Result<(), String> {
        let DueCommand { command, age, .. } = due;
        let Command::Change(change) = command else {
            return layers.pauses.repeat(&layers.file, command, *age, clock);
        };
        let (base, before) = (layers.without_overrides(), layers.overrides.clone());
        layers.overrides.repeat(&base, change, clock.before(*age))?;
        // Only a further server can exceed the tables.
        if matches!(change, Change::Add { .. })
            && let Err(blocked) = self.validate(layers, clock)
        {
            layers.overrides = before;
            return Err(blocked);
        }
        Ok(())
    }

    fn report_command(&mut self, due: &DueCommand, result: Result<(), String>) {
        let (command, origin) = (&due.command, due.stamp.origin);
        let mut text = format!("an operator ran `{command}` on {origin}");
        if due.age.as_secs() > 0 {
            let age = std::time::Duration::from_secs(due.age.as_secs());
            text += &format!(", {} ago", humantime::format_duration(age));
        }
        if let Err(reason) = &result {
            text += &format!("; it cannot be applied here yet: {reason}");
        }
        let (service, (pool, server)) = match command {
            Command::Change(change) => (None, change.scope()),
            Command::Accept { pool, server, .. } => (None, (Some(pool), Some(server))),
            Command::Pause { listener, .. } | Command::Resume { listener } => {
                (Some(listener.clone()), (None, None))
            }
        };
        self.report(Report::Event(AgentEvent {
            service,
            pool: pool.cloned(),
            server: server.cloned(),
            bad: result.is_err(),
            ..AgentEvent::new(EventKind::Operator, text)
        }));
    }
}
