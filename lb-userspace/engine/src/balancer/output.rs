//! The actions of a [`Balancer`](super::Balancer).

use std::net::{IpAddr, SocketAddr};

use lb_api::{AgentEvent, OverrideStatus};
use lb_config::{Config, PoolName, ServerKey, ServerName};

use super::{RequestError, Response, StateFile};
use crate::coordination::{self, RequestId};
use crate::{Action, Notice};

/// An action for the `shell`.
#[derive(Clone, Debug, PartialEq)]
pub enum BalancerAction {
    /// An action for the tables, the checks or the VIPs.
    Agent(Action),
    /// Give the data paths what this configuration needs, or else call
    /// [`reject_configuration`](super::Balancer::reject_configuration).
    Prepare(Box<Config>),
    /// Replace a file, or delete it if there is no content. If that fails, call
    /// [`handle_unsaved`](super::Balancer::handle_unsaved).
    Save(StateFile, Option<String>),
    /// The configuration has changed, and its plan follows. Start and stop checks, and discard the
    /// last results of the stopped checks: a new server can have the name of a removed server.
    Configure,
    /// The plan for the new configuration was applied.
    FinishConfiguration,
    /// Remove the packets that wait for this service, without an answer to their clients.
    AbandonWaiting(SocketAddr),
    /// Reset the proxy's connections at this address, which has left the host.
    ResetProxied(IpAddr),
    /// Send this notice to the other balancers.
    Publish(Box<coordination::Notice>),
    /// Answer a request.
    Answer(RequestId, Result<Response, RequestError>),
    /// Log a message.
    Report(Report),
}

/// A message about the configuration, for the log and for `lb events`.
#[derive(Clone, Debug, PartialEq)]
pub enum Report {
    /// An event whose text is also its line in the log.
    Event(AgentEvent),
    /// An operator has changed a server.
    ChangedServer(OverrideStatus),
    /// An operator has accepted a leader, with this term.
    Accepted(PoolName, ServerName, Option<u64>),
    /// An override no longer fits the servers, for this reason.
    DroppedOverride(ServerKey, String),
    /// New servers or addresses cannot be used.
    Unusable(String),
    /// A service on all addresses does not get all addresses of the host.
    OmittedAddresses,
    /// A file cannot be saved because of this error.
    Unsaved(StateFile, String),
    /// A pause or an override has ended, but is still in its file because of this error.
    UnsavedUndo(StateFile, String),
}

impl From<Notice> for BalancerAction {
    fn from(notice: Notice) -> Self {
        Self::Agent(Action::Notice(notice))
    }
}

impl From<Report> for BalancerAction {
    fn from(report: Report) -> Self {
        Self::Report(report)
    }
}

/// Returns the reports about overrides that no longer fit the servers.
pub(super) fn report_dropped(dropped: Vec<(ServerKey, String)>) -> Vec<BalancerAction> {
    let report = |(server, why)| Report::DroppedOverride(server, why).into();
    dropped.into_iter().map(report).collect()
}
