//! Sends the engine's answers to the clients of the admin API. Errors of `send` are ignored: the
//! client may have disconnected.

use std::collections::BTreeMap;
use std::fmt::Display;

use lb_api::{AcceptResponse, ChangeResponse, ForgetRequest, PauseResponse};
use lb_engine::balancer::{RequestError, Response, StateFile};
use lb_engine::coordination::RequestId;

use crate::agent::config_reader::ReloadWaiter;
use crate::operator::admin::{QueryError, Reply};

/// The requests that the engine has not answered yet.
pub(super) type Waiters = BTreeMap<RequestId, Waiter>;

/// The receiver of an answer.
pub(super) enum Waiter {
    /// With the text of the file.
    Reload(Vec<ReloadWaiter>, String),
    Change(Reply<ChangeResponse>),
    Pause(Reply<PauseResponse>),
    Accept(Reply<AcceptResponse>),
    Forget(Reply<ForgetRequest>),
}

impl Waiter {
    pub(super) fn send(self, response: Response) {
        match (self, response) {
            (Self::Reload(replies, _), Response::Reload(response)) => {
                for reply in replies.into_iter().flatten() {
                    drop(reply.send(Ok(response.clone())));
                }
            }
            (Self::Change(reply), Response::Change(response)) => drop(reply.send(Ok(response))),
            (Self::Pause(reply), Response::Pause(response)) => drop(reply.send(Ok(response))),
            (Self::Accept(reply), Response::Accept(response)) => drop(reply.send(Ok(response))),
            (Self::Forget(reply), Response::Forget(response)) => drop(reply.send(Ok(response))),
            (_, response) => unreachable!("{response:?} answers another kind of request"),
        }
    }

    pub(super) fn refuse(self, error: QueryError) {
        match self {
            Self::Reload(replies, _) => {
                for reply in replies.into_iter().flatten() {
                    drop(reply.send(Err(error.clone())));
                }
            }
            Self::Change(reply) => drop(reply.send(Err(error))),
            Self::Pause(reply) => drop(reply.send(Err(error))),
            Self::Forget(reply) => drop(reply.send(Err(error))),
            Self::Accept(reply) => drop(reply.send(Err(error))),
        }
    }
}

/// Returns the error for the operator. `source` is the file or the program that it is about.
pub(super) fn explain(error: RequestError, source: impl Display) -> QueryError {
    match error {
        RequestError::Invalid(why) => QueryError::Invalid(format!("{source}: {why}")),
        RequestError::Blocked(why) => {
            QueryError::Invalid(format!("{source}: {why}; nothing has changed"))
        }
        RequestError::Unsaved(file, error) => {
            let what = if file == StateFile::Pauses {
                "pause"
            } else {
                "override"
            };
            QueryError::Failed(format!(
                "cannot save the {what}, nothing has changed: {error}"
            ))
        }
    }
}
