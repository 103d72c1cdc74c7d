//! Changes the configuration, either completely or not at all.
//!
//! Each change has the same steps: validate, prepare the data paths, save, report, apply, answer.

use std::sync::Arc;

use lb_config::{Clock, Config};

use super::commands::Reply;
use super::{Balancer, BalancerAction, Report, RequestError, StateFile};
use crate::Event;
use crate::layers::Layers;
use crate::layers::blocked::check_change;

/// A change that is not applied yet.
#[derive(Debug)]
pub(super) struct Transaction {
    pub(super) layers: Layers,
    pub(super) saving: Saving,
    /// Actions for the case that the change is applied, such as its reports.
    pub(super) on_commit: Vec<BalancerAction>,
    /// The answer, if an operator has requested the change.
    pub(super) reply: Option<Reply>,
}

/// What a transaction saves, and what happens if that fails.
#[derive(Clone, Copy, Debug)]
pub(super) enum Saving {
    /// The layers that change. The change applies in any case, because it has happened elsewhere.
    Changes,
    /// This file, or else the change is rejected: a restart would silently undo it.
    Required(StateFile),
    /// This file, from which a pause or an override is removed. The change applies in any case,
    /// because a problem with the disk must not keep a service from its clients.
    Undo(StateFile),
}

impl Transaction {
    pub(super) const fn new(layers: Layers, on_commit: Vec<BalancerAction>) -> Self {
        Self {
            layers,
            saving: Saving::Changes,
            on_commit,
            reply: None,
        }
    }
}

impl Balancer {
    /// Returns the effective configuration of new layers, or why it cannot be applied. Pauses need
    /// no validation.
    pub(super) fn validate(&self, layers: &Layers, clock: Clock) -> Result<Config, String> {
        let config = layers.effective(clock);
        check_change(self.config(), &config, self.agent.installed().service_room)?;
        Ok(config)
    }

    /// Saves a valid change. It is committed afterwards, unless the caller reports a failure.
    pub(super) fn begin(&mut self, transaction: Transaction) {
        debug_assert!(
            self.transaction.is_none(),
            "the last actions were not executed"
        );
        let layers = &transaction.layers;
        match transaction.saving {
            Saving::Changes => self.actions.extend(layers.save_changes(&self.layers)),
            // Also if nothing changes, because the operator may be repeating an unsaved command.
            Saving::Required(file) | Saving::Undo(file) => self.actions.extend(layers.save(file)),
        }
        self.transaction = Some(transaction);
    }

    /// Handles the failure of [`BalancerAction::Prepare`].
    pub fn reject_configuration(&mut self, why: String) {
        self.abort(RequestError::Blocked(why));
    }

    /// Handles the failure of [`BalancerAction::Save`].
    pub fn handle_unsaved(&mut self, file: StateFile, error: String) {
        match self
            .transaction
            .as_ref()
            .map(|transaction| transaction.saving)
        {
            Some(Saving::Required(_)) => {
                // The file may have the new content, if only the last step of saving has failed.
                self.abort(RequestError::Unsaved(file, error));
                self.actions.extend(self.layers.save(file));
            }
            Some(Saving::Undo(_)) => self.report(Report::UnsavedUndo(file, error)),
            Some(Saving::Changes) | None => self.report(Report::Unsaved(file, error)),
        }
    }

    fn abort(&mut self, error: RequestError) {
        self.actions.clear();
        if let Some(reply) = self
            .transaction
            .take()
            .and_then(|transaction| transaction.reply)
        {
            self.actions
                .push_back(BalancerAction::Answer(reply.request, Err(error)));
        }
    }

    pub(super) fn commit(&mut self, transaction: Transaction, clock: Clock) {
        let old = std::mem::replace(&mut self.layers, transaction.layers);
        let new = &self.layers;
        let new_file = (!Arc::ptr_eq(&old.file, &new.file)).then_some(&*new.file);
        let has_new_servers =
            old.hosts != new.hosts || old.members != new.members || old.pods != new.pods;
        if let Some(coordination) = &mut self.coordination
            && (new_file.is_some() || has_new_servers)
        {
            coordination.reconfigure(new_file);
            // As for the overrides: in DNS and Kubernetes, a reused address is another server.
            if new_file.is_some() || old.members != new.members {
                let renames = new.renames_since(&old);
                coordination.has_news |= coordination.saved.commands.follow_renames(&renames);
            }
        }
        self.actions.extend(transaction.on_commit);
        self.actions.push_back(BalancerAction::Configure);
        let config = Box::new(new.effective(clock));
        if config.omits_addresses && !self.config().omits_addresses {
            self.report(Report::OmittedAddresses);
        }
        self.handle_events(clock.now, [Event::Configured { config }]);
        self.actions.push_back(BalancerAction::FinishConfiguration);
        if let Some(reply) = transaction.reply {
            self.answer(reply, clock);
        }
    }
}
