//! Asks the nodes of a Raft service for their status in gRPC's health service.

use futures_util::future::join_all;
use lb_config::Endpoint;
use lb_engine::{CheckReport, Outcome};

use super::{Contact, Members, leads, needs_login};
use crate::cli::init::server_line::Resolved;
use crate::cli::init::target::Target;

/// What the nodes have answered at the same time.
pub struct Health {
    /// The empty name stands for the whole server.
    pub service: String,
    /// Each node with its status, and the words of its check.
    pub nodes: Vec<(Endpoint, Status, String)>,
}

/// The answer of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Serving,
    NotServing,
    /// It has no health service, or that does not know the name.
    UnknownService,
    NeedsLogin,
    /// It has not answered, or with an error.
    Failed,
}

impl Status {
    fn of(report: &CheckReport) -> Self {
        match report.outcome {
            _ if leads(report) => Self::Serving,
            _ if report.role.is_some() => Self::NotServing,
            _ if needs_login(report) => Self::NeedsLogin,
            Outcome::UnknownService => Self::UnknownService,
            _ => Self::Failed,
        }
    }
}

impl Health {
    /// Returns `None` unless the checks use gRPC.
    pub(super) async fn ask(target: &Target, contact: &Contact, members: &Members) -> Option<Self> {
        let service = target.access.grpc_service.clone()?;
        let checks = members.servers.iter().map(|member| async move {
            let report = match member.address {
                // A wrong login could lock the account.
                _ if needs_login(&contact.report) => Ok(contact.report.clone()),
                Some(address) => {
                    let server = Resolved {
                        is_identified: true,
                        ..Resolved::new(member.line.clone(), address)
                    };
                    async { Ok(contact.approach.inspector(&server)?.check().await) }.await
                }
                None => Err("its name has no address".to_owned()),
            };
            let (status, text) = match report {
                Ok(report) => match Status::of(&report) {
                    Status::Serving => (Status::Serving, "SERVING".to_owned()),
                    Status::NotServing => (Status::NotServing, "NOT_SERVING".to_owned()),
                    status => (status, report.detail),
                },
                Err(why) => (Status::Failed, why),
            };
            (member.line.address.clone(), status, text)
        });
        let nodes = join_all(checks).await;
        Some(Self { service, nodes })
    }

    /// Returns the number of nodes with this status.
    pub fn count(&self, status: Status) -> usize {
        self.nodes.iter().filter(|node| node.1 == status).count()
    }
}
