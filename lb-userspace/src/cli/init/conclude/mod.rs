//! Step 2: derives a `Plan` from the answers, or says why there is none. Does no IO.

mod advice;
mod findings;
mod for_file;
mod for_url;
mod fresh_reads;
mod grpc;
mod http;
mod status_page;
mod tls;

pub(super) use for_file::{Host, for_file};
pub(super) use for_url::{UrlPool, pool_of_silent_url, pool_of_url};
pub(super) use fresh_reads::{check_positions, check_system, note_on_stale_port};
pub(super) use grpc::why_wait;
pub(super) use http::{GRPC_READS, check_http, needs_server_tls, note_on_trusted_cas};
use lb_config::text::printable_lines;
pub(super) use status_page::further_paths;
pub(super) use tls::{describe_server_names, describe_tls_port};
use toml::Value;

use super::ask::{ListUse, Network, Reach, Survey, WRITE_PORT};
use super::plan::{Offers, Plan, PoolPlan, RolePlan};
use super::target::{AccessOptions, Target};
use crate::cli::Failure;

/// Returns the pool with all servers that were found, and the options of the command line.
fn plain_pool(target: &Target, survey: &Survey) -> PoolPlan {
    let members = survey.members.servers.iter();
    PoolPlan {
        system: survey.system(),
        servers: members.map(|member| member.line.clone()).collect(),
        tls: survey.contact.tls,
        has_server_tls: false,
        servers_verify_clients: false,
        access: AccessOptions {
            grpc_service: survey.health.as_ref().map(|it| it.service.clone()),
            ..target.access.clone()
        },
        admitted_clients: survey.admitted_clients.clone().unwrap_or_default(),
        has_session_login: survey.contact.has_session_login,
        discover: discover_of(survey),
        cluster_id: survey.contact.approach.keys.get("identity").cloned(),
        cluster_name: survey.contact.cluster_name.clone(),
        role: RolePlan::default(),
        offers: Offers::default(),
    }
}

/// Returns the value of `discover`, if it is not the system's.
pub(super) fn discover_of(survey: &Survey) -> Option<Value> {
    match survey.members.list {
        ListUse::Used => survey.contact.approach.keys.get("discover").cloned(),
        ListUse::Refused => Some(false.into()),
        ListUse::Missing => None,
    }
}

/// Returns the plan for one balancer with the privileges for eBPF.
pub(super) fn single_balancer(pool: PoolPlan, network: Network) -> Plan {
    Plan {
        write_port: pool.access.listen_port.unwrap_or(network.free_port()),
        has_hook: network.reach == Reach::Ethernet,
        peers: None,
        pool,
        network,
    }
}

/// Returns a note if the services have other ports than the operator expects.
pub(super) fn describe_ports(plan: &Plan) -> Option<String> {
    if !plan.pool.has_layer_4_ports() {
        let note = "Only the port of --http is open: the ports for writes and reads at layer 4 would admit \
                    clients without a certificate, unless the servers demand one. If you want them anyway, \
                    add their services to the file of `lb init`.";
        return Some(note.to_owned());
    }
    let (write, read) = (plan.write_port, plan.write_port + 1);
    (plan.pool.access.listen_port.is_none() && write != WRITE_PORT).then(|| {
        format!(
            "A server on this host has one of the usual ports, so writes use port {write} and \
             reads port {read}; --listen-port selects other ports."
        )
    })
}

/// Returns why no configuration would work, and what is needed.
fn obstacle(survey: &Survey) -> Option<String> {
    let (contact, members) = (&survey.contact, &survey.members);
    if members.servers.len() == 1 && members.has_unverified {
        let why = "the certificates of the other servers cannot be verified; name all servers as \
                   their certificates do, or add --server-name";
        return Some(why.to_owned());
    }
    let why = contact.obstacle.as_ref()?;
    Some(format!("cannot use {}: {why}", contact.server.line.address))
}

/// Returns why a configuration might send the writes to a wrong server.
fn doubt(survey: &Survey) -> Option<String> {
    let source = survey.members.writable_source.as_ref()?;
    let server = &survey.contact.server.line.address;
    Some(format!(
        "{server} accepts writes, and replicates from {source}, which does too; name all servers \
         of the cluster"
    ))
}

/// Returns the failure that prints the `findings`, and then `why` there is no configuration.
fn refusal(findings: &[String], why: &str) -> Failure {
    let why = format!("lb: {why}");
    let lines = findings.iter().chain([&why]);
    Failure::Problems(lines.map(|line| printable_lines(line)).collect())
}
