//! Step 1: asks the servers and this host. The results are facts, which no later step changes.
//!
//! Only the given hosts and the members that they name are contacted. A password is only sent to a
//! server whose system is known.

mod certificates;
mod client_list;
mod contact;
mod detect;
mod health;
mod list;
mod members;
mod network;
mod pages;
mod ports;
mod positions;
mod protocol;
mod reach;
mod search;
mod variants;

use std::collections::BTreeSet;

pub(super) use certificates::{names_of_port, names_of_server};
pub(super) use contact::Contact;
pub(super) use health::{Health, Status};
use ipnet::IpNet;
use lb_config::System;
use lb_engine::{CheckReport, Outcome, Role};
use lb_host::network::resolver::SystemResolver;
pub(super) use members::{Finding, ListUse, Members, Omission};
pub(super) use network::{Network, peers};
pub(super) use pages::{Answer, Pages, pages};
pub(super) use ports::WRITE_PORT;
pub(super) use positions::{FreshNode, positions};
pub(super) use protocol::ClientProtocol;
pub(super) use reach::Reach;
pub(super) use variants::UNKNOWN_PATH;

use super::target::Target;

/// What is known about a cluster.
pub(super) struct Survey {
    pub contact: Contact,
    pub members: Members,
    pub network: Network,
    /// The networks to which the servers restrict their clients. `None` if that is unknown.
    pub admitted_clients: Option<Vec<IpNet>>,
    /// `None` unless the nodes are asked with gRPC.
    pub health: Option<Health>,
    /// The host that has answered, as the command line names it.
    pub host: String,
    /// The further systems that run there.
    pub other_systems: Vec<&'static System>,
}

impl Survey {
    pub const fn system(&self) -> &'static System {
        self.contact.approach.system
    }
}

/// Examines the cluster of the first host that runs a known system.
///
/// # Errors
/// Lines that say what was tried.
pub(super) async fn survey(
    target: &Target,
    resolver: &SystemResolver,
) -> Result<Survey, Vec<String>> {
    let as_lines = |why| vec![format!("lb: {why}")];
    let detected = detect::find_system(target, resolver).await?;
    let target = &match detected.best.uses_grpc {
        true => target.with_grpc(),
        false => target.clone(),
    };
    let contact = contact::establish(detected.best, target, resolver).await;
    let mut contact = contact.map_err(as_lines)?;
    let mut members = members::find(&contact, contact.given_hosts(target), resolver).await;
    if members
        .as_ref()
        .is_ok_and(|it| has_id_per_node(target, &contact, it))
    {
        contact.approach = contact.approach.with("identity", false);
        members = members::find(&contact, contact.given_hosts(target), resolver).await;
    }
    let members = members.map_err(as_lines)?;
    let network = Network::of(&members.resolved(), &[], Some(members.first_address)).await;
    Ok(Survey {
        health: Health::ask(target, &contact, &members).await,
        admitted_clients: client_list::ask(&contact).await,
        contact,
        members,
        network,
        host: detected.host.name.clone(),
        other_systems: detected.others,
    })
}

/// Returns true if each node of a Raft service has another value in the field for the cluster's ID. The
/// field then names the node, unless several nodes lead, each in a cluster of its own.
fn has_id_per_node(target: &Target, contact: &Contact, members: &Members) -> bool {
    let others = members.findings.iter().filter_map(|finding| match finding {
        Finding::Checked(_, Ok(report)) => Some(&**report),
        _ => None,
    });
    let reports = others.chain([&contact.report]);
    let count_ids = |only_leaders: bool| {
        let reports = reports.clone().filter(|it| !only_leaders || leads(it));
        BTreeSet::from_iter(reports.filter_map(|it| it.identity.cluster.as_ref())).len()
    };
    // All nodes pass a status page. The conclusions refuse a page that shows several leaders.
    contact.approach.system.is_generic()
        && count_ids(false) >= (members.servers.len() + members.strangers.len()).max(2)
        && (target.path.is_some() || count_ids(true) <= 1)
}

/// Returns true if the server wants another login.
pub(super) fn needs_login(report: &CheckReport) -> bool {
    matches!(
        report.outcome,
        Outcome::LoginRejected | Outcome::LoginRequired
    ) || matches!(report.http_status, Some(401 | 403))
}

/// Returns true if the server claims to lead.
pub(super) fn leads(report: &CheckReport) -> bool {
    report
        .role
        .as_ref()
        .is_some_and(|it| it.role == Role::Leader)
}
