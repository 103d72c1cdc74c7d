//! The requests of operators. A command is applied here first, and is only passed to the other
//! balancers if it is valid.

use std::collections::BTreeSet;
use std::iter::once;
use std::sync::Arc;
use std::time::Duration;

use lb_api::{
    AcceptRequest, AcceptResponse, AgentEvent, Change, ChangeRequest, ChangeResponse, Confirmation,
    EventKind, ForgetRequest, OverrideStatus, PauseRequest, PauseResponse, ReloadResponse,
    ResumeRequest,
};
use lb_config::{Clock, Command, Config, Pauses, ServerKey, ServiceName};

use super::output::report_dropped;
use super::transaction::{Saving, Transaction};
use super::{Balancer, BalancerAction, Report, StateFile};
use crate::coordination::RequestId;

/// A request of an operator.
#[derive(Clone, Debug)]
pub enum Request {
    /// `lb reload`, with the content of the file and the addresses of its host names.
    Reload(Box<Config>),
    /// `lb set`, `lb drain` and similar commands.
    Change(ChangeRequest),
    /// `lb pause` and `lb handover`.
    Pause(PauseRequest),
    /// `lb resume`.
    Resume(ResumeRequest),
    /// `lb accept`.
    Accept(AcceptRequest),
    /// `lb forget`.
    Forget(ForgetRequest),
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// For [`Request::Reload`].
    Reload(ReloadResponse),
    /// For [`Request::Change`].
    Change(ChangeResponse),
    /// For [`Request::Pause`] and [`Request::Resume`].
    Pause(PauseResponse),
    /// For [`Request::Accept`].
    Accept(AcceptResponse),
    /// For [`Request::Forget`].
    Forget(ForgetRequest),
}

impl Response {
    pub(super) fn set_confirmations(&mut self, confirmations: Vec<Confirmation>) {
        match self {
            Self::Reload(_) | Self::Forget(_) => {}
            Self::Change(ChangeResponse { peers, .. })
            | Self::Pause(PauseResponse { peers, .. })
            | Self::Accept(AcceptResponse { peers, .. }) => *peers = confirmations,
        }
    }
}

/// Why a request has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestError {
    /// It does not fit the configuration or the cluster.
    Invalid(String),
    /// The running agent cannot apply the resulting configuration.
    Blocked(String),
    /// This file cannot be saved, because of this error.
    Unsaved(StateFile, String),
}

/// What remains to be done for a request when it has been applied.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) request: RequestId,
    response: Response,
    /// The entries for the log of commands.
    commands: Vec<Command>,
    /// True if the other balancers do not get the commands.
    is_local: bool,
}

impl Balancer {
    /// Handles a request. With `[peers]`, the answer to a command comes in a later
    /// [round](Self::coordinate).
    pub fn request(&mut self, request: Request, clock: Clock) -> RequestId {
        self.last_request.0 += 1;
        let result = match request {
            Request::Reload(file) => self.reload(*file, clock),
            Request::Change(request) => self.change(request, clock),
            Request::Pause(request) => self.pause(request, clock),
            Request::Resume(request) => self.resume(request),
            Request::Accept(request) => self.accept(request, clock),
            Request::Forget(request) => self.forget(request, clock),
        };
        if let Err(error) = result {
            self.actions
                .push_back(BalancerAction::Answer(self.last_request, Err(error)));
        }
        self.last_request
    }

    const fn reply(&self, response: Response, commands: Vec<Command>, is_local: bool) -> Reply {
        Reply {
            request: self.last_request,
            response,
            commands,
            is_local,
        }
    }

    pub(super) fn answer(&mut self, reply: Reply, clock: Clock) {
        match &mut self.coordination {
            Some(coordination)
                if !matches!(reply.response, Response::Reload(_) | Response::Forget(_)) =>
            {
                coordination.share(reply.request, reply.commands, reply.is_local, clock);
                self.unconfirmed.insert(reply.request, reply.response);
            }
            _ => self
                .actions
                .push_back(BalancerAction::Answer(reply.request, Ok(reply.response))),
        }
    }

    fn reload(&mut self, file: Config, clock: Clock) -> Result<(), RequestError> {
        let mut layers = self.layers.clone();
        layers.file = Arc::new(file);
        layers.update_hosts(&layers.with_host_names());
        layers.follow_file();
        layers
            .overrides
            .follow_renames(&layers.renames_since(&self.layers));
        let dropped = report_dropped(layers.remove_invalid_overrides());
        let config = self
            .validate(&layers, clock)
            .map_err(RequestError::Blocked)?;
        let response = Response::Reload(ReloadResponse {
            services: config.configured_services().count(),
            pools: config.pools.len(),
            servers: config.pools.values().map(|pool| pool.servers.len()).sum(),
        });
        self.actions
            .push_back(BalancerAction::Prepare(Box::new(config)));
        self.begin(Transaction {
            reply: Some(self.reply(response, Vec::new(), true)),
            ..Transaction::new(layers, dropped)
        });
        Ok(())
    }

    fn change(&mut self, request: ChangeRequest, clock: Clock) -> Result<(), RequestError> {
        let (mut layers, base) = (self.layers.clone(), self.layers.without_overrides());
        let changed = layers
            .overrides
            .apply_change(&base, request.change.clone(), clock);
        let changed = changed.map_err(RequestError::Invalid)?;
        self.validate(&layers, clock)
            .map_err(RequestError::Blocked)?;
        let status = |key: ServerKey| {
            let found = layers.overrides.iter().find(|(other, _)| **other == key);
            let what = found.map(|(_, server_override)| server_override.to_string());
            let (pool, server) = key;
            OverrideStatus {
                pool,
                server,
                what,
                configured_weight: None,
            }
        };
        let servers: Vec<OverrideStatus> = changed.into_iter().map(status).collect();
        let change = match request.change {
            // An added server leaves no override, and a balancer that never had it has nothing to do.
            Change::Remove { pool, server } if servers.iter().all(|s| s.what.is_none()) => {
                let (pool, server) = (Some(pool), Some(server));
                Change::Clear { pool, server }
            }
            change => change,
        };
        let reports = servers.iter().cloned().map(Report::ChangedServer);
        let (on_commit, peers) = (reports.map(Into::into).collect(), Vec::new());
        let response = Response::Change(ChangeResponse { servers, peers });
        self.begin(Transaction {
            saving: match layers.overrides.is_subset(&self.layers.overrides) {
                true => Saving::Undo(StateFile::Overrides),
                false => Saving::Required(StateFile::Overrides),
            },
            layers,
            on_commit,
            reply: Some(self.reply(response, vec![Command::Change(change)], request.local)),
        });
        Ok(())
    }

    fn pause(&mut self, request: PauseRequest, clock: Clock) -> Result<(), RequestError> {
        let PauseRequest {
            service,
            further_services,
            timeout_ms,
            drain,
            drain_ms,
            handover,
            local,
        } = request;
        let (mut layers, timeout) = (self.layers.clone(), Duration::from_millis(timeout_ms));
        layers.pauses.delete_unknown(&layers.file);
        let length = humantime::format_duration(timeout);
        let drained = if drain { ", with a drain" } else { "" };
        let purpose = if handover { ", for a handover" } else { "" };
        let (mut paused, mut held) = (BTreeSet::new(), BTreeSet::new());
        let mut on_commit = Vec::new();
        for service in once(service).chain(further_services) {
            // It can be a further listener of an earlier service.
            if paused.contains(&service) {
                continue;
            }
            let listeners = layers
                .pauses
                .pause(&layers.file, &service, timeout, drain, clock);
            let listeners = listeners.map_err(RequestError::Invalid)?;
            let text = format!("an operator paused {service} for {length}{drained}{purpose}");
            on_commit.extend(report_pauses(service, &listeners, text));
            held.extend(self.writes_held_by(&listeners));
            paused.extend(listeners);
        }
        let mut commands = Vec::new();
        for listener in paused.clone() {
            layers.pauses.limit_drain(&listener, drain_ms);
            match handover {
                true => layers
                    .pauses
                    .mark_handover(&listener, self.own_addresses_of(&listener)),
                false => commands.push(Command::Pause {
                    listener,
                    timeout_ms,
                    drain,
                    drain_ms,
                }),
            }
        }
        let held = held.difference(&paused).cloned().collect();
        let response = pause_response(Vec::from_iter(paused), held);
        self.begin(Transaction {
            layers,
            saving: Saving::Required(StateFile::Pauses),
            on_commit,
            reply: Some(self.reply(response, commands, local || handover)),
        });
        Ok(())
    }

    fn resume(&mut self, request: ResumeRequest) -> Result<(), RequestError> {
        let ResumeRequest {
            service,
            further_services,
            local,
        } = request;
        let (mut layers, held) = (self.layers.clone(), self.held_writes());
        let (mut resumed, mut commands, mut on_commit) = (Vec::new(), Vec::new(), Vec::new());
        for service in once(service).chain(further_services) {
            let changed = layers.pauses.resume(&layers.file, &service);
            let changed = changed.map_err(RequestError::Invalid)?;
            if let Some(paused) = held.get(&service.without_address()) {
                return Err(RequestError::Invalid(format!(
                    "{service} has no pause of its own: its writes wait because {paused} is paused; \
                     run `lb resume {paused}`"
                )));
            }
            // A listener that is not paused here may be paused on another balancer.
            let listeners = Pauses::listeners(&layers.file, &service).into_iter();
            commands.extend(listeners.map(|listener| Command::Resume { listener }));
            let text = format!("an operator resumed {service}");
            on_commit.extend(report_pauses(service, &changed, text));
            resumed.extend(changed);
        }
        self.begin(Transaction {
            layers,
            saving: Saving::Undo(StateFile::Pauses),
            on_commit,
            reply: Some(self.reply(pause_response(resumed, Vec::new()), commands, local)),
        });
        Ok(())
    }

    fn forget(&mut self, request: ForgetRequest, clock: Clock) -> Result<(), RequestError> {
        let (mut layers, pool) = (self.layers.clone(), &request.pool);
        if !layers.file.pools.contains_key(pool) {
            return Err(RequestError::Invalid(format!(
                "there is no pool {pool}; `lb state` lists them"
            )));
        }
        layers.members.remove(pool);
        let mut reports = report_dropped(layers.remove_invalid_overrides());
        self.validate(&layers, clock)
            .map_err(RequestError::Blocked)?;
        let text = format!("an operator made lb forget the cluster of {pool}");
        let event = AgentEvent {
            pool: Some(pool.clone()),
            ..AgentEvent::new(EventKind::Operator, text)
        };
        reports.push(Report::Event(event).into());
        let actions = self.agent.forget(clock.now, pool);
        self.add_actions(actions);
        self.begin(Transaction {
            reply: Some(self.reply(Response::Forget(request), Vec::new(), true)),
            ..Transaction::new(layers, reports)
        });
        Ok(())
    }

    /// Confirms the leader of a cluster that was rebuilt with lower terms.
    fn accept(&mut self, request: AcceptRequest, clock: Clock) -> Result<(), RequestError> {
        let (pool, server) = (request.pool, request.server);
        let command = Command::Accept {
            old_term: self.agent.highest_term(&pool),
            pool: pool.clone(),
            server: server.clone(),
        };
        let accepted = self.agent.accept(clock.now, &pool, &server);
        let (term, actions) =
            accepted.map_err(|why| RequestError::Invalid(format!("not accepted: {why}")))?;
        self.report(Report::Accepted(pool.clone(), server.clone(), term));
        self.add_actions(actions);
        let response = Response::Accept(AcceptResponse {
            pool,
            server,
            term,
            peers: Vec::new(),
        });
        self.answer(self.reply(response, vec![command], request.local), clock);
        Ok(())
    }
}

const fn pause_response(services: Vec<ServiceName>, held: Vec<ServiceName>) -> Response {
    let peers = Vec::new();
    Response::Pause(PauseResponse {
        services,
        held,
        peers,
    })
}

/// Returns the report about a pause or its end, unless no listener has `changed`.
fn report_pauses(
    service: ServiceName,
    changed: &[ServiceName],
    text: String,
) -> Vec<BalancerAction> {
    let event = AgentEvent {
        service: Some(service),
        ..AgentEvent::new(EventKind::Operator, text)
    };
    Vec::from_iter((!changed.is_empty()).then(|| Report::Event(event).into()))
}
