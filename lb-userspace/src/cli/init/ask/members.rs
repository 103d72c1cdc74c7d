//! Finds the other servers of a cluster: in its member list, or among the given hosts and their
//! neighbours.

use std::net::SocketAddr;

use lb_config::Endpoint;
use lb_engine::CheckReport;
use lb_host::network::resolver::SystemResolver;

use super::contact::Contact;
use super::list;
use super::search::Search;
use crate::cli::init::server_line::{Resolved, ServerLine};
use crate::cli::init::target::GivenHost;

/// The servers of a cluster.
pub struct Members {
    /// Sorted, because the order of a member list can change from one call to the next.
    pub servers: Vec<Member>,
    pub list: ListUse,
    /// The address of the server that was found first.
    pub first_address: SocketAddr,
    /// The hosts on the command line that belong to another cluster.
    pub strangers: Vec<ServerLine>,
    /// The source of the only given server, if both accept writes. Either of them may be the leader.
    pub writable_source: Option<Endpoint>,
    /// True if a server was left out because of its certificate.
    pub has_unverified: bool,
    pub findings: Vec<Finding>,
}

/// A server for the configuration.
pub struct Member {
    pub line: ServerLine,
    /// `None` if its name cannot be resolved.
    pub address: Option<SocketAddr>,
    /// True if the command line names it.
    pub is_given: bool,
}

/// Whether the servers are from the list in `discover`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ListUse {
    Used,
    /// There is no list, or it does not work.
    Missing,
    /// The list would replace a port that the operator has given.
    Refused,
}

/// A step of the search that the operator should see.
pub enum Finding {
    /// The result of a server's check, or why there is none.
    Checked(ServerLine, Result<Box<CheckReport>, String>),
    Unchecked(Endpoint),
    LeftOut(Endpoint, Omission),
    /// The request for the member list has failed for this reason.
    ListFailed(String),
    /// The member list has another port for this host.
    ListHasOtherPort(Endpoint),
    /// No member answers at its listed address.
    ListUnreachable,
}

/// Why a server is no part of the configuration.
pub enum Omission {
    /// It has not answered, and must not get the login.
    Unrecognized,
    AliasOf(Endpoint),
    /// It accepts writes beside this leader.
    RivalOf(Endpoint),
    Loopback,
}

impl Members {
    /// Returns the servers that have an address.
    pub fn resolved(&self) -> Vec<Resolved> {
        let resolve = |member: &Member| {
            Some(Resolved {
                line: member.line.clone(),
                address: member.address?,
                // The agent sends the login to each server in the file, too.
                is_identified: true,
            })
        };
        self.servers.iter().filter_map(resolve).collect()
    }
}

/// Finds and checks the servers. `given` has the servers of the command line.
pub(super) async fn find(
    contact: &Contact,
    given: &[GivenHost],
    resolver: &SystemResolver,
) -> Result<Members, String> {
    let (first, report) = (&contact.server, &contact.report);
    let mut search = Search::new(&contact.approach, resolver);
    let other_lines = other_given_servers(contact, given)?;
    let mut named = Resolved::look_up_all(&other_lines, resolver).await;

    let mut list = ListUse::Missing;
    match ask_for_list(contact, given, resolver).await {
        Ok(listed) => search.add_listed(listed, &named).await,
        Err(finding) => {
            if matches!(finding, Finding::ListHasOtherPort(_)) {
                list = ListUse::Refused;
            }
            search.findings.push(finding);
        }
    }
    named.push(first.clone());

    let mut strangers = Vec::new();
    if search.servers.is_empty() {
        search
            .servers
            .push((first.line.clone(), Some(first.address)));
        if contact.needs_login() {
            search.add_given(other_lines.clone()).await;
        } else {
            strangers = search.check_given(other_lines.clone(), report).await;
            if let Some(request) = &contact.approach.system.init.members {
                search.add_neighbours(request, first).await;
            }
        }
    } else {
        list = ListUse::Used;
        strangers = search.add_unlisted(&named, report).await;
    }

    leave_out_loopback(&mut search, first);
    if search.servers.is_empty() {
        let why = "the servers only have loopback addresses; write the address of this host in \
                   the network";
        return Err(why.to_owned());
    }
    let first_address = search.servers.iter().find_map(|(_, address)| *address);
    let servers = search.servers.into_iter().map(|(line, address)| {
        let has_named_address = named.iter().any(|host| Some(host.address) == address);
        Member {
            // A monitor can select each of its servers, so all of them count as named.
            is_given: has_named_address || other_lines.contains(&line) || contact.is_from_monitor,
            line,
            address,
        }
    });
    let mut servers = Vec::from_iter(servers);
    servers.sort_by_cached_key(|member| member.line.address.to_string());
    Ok(Members {
        servers,
        list,
        first_address: first_address.unwrap_or(first.address),
        strangers,
        writable_source: search.writable_source,
        has_unverified: search.has_unverified,
        findings: search.findings,
    })
}

/// Returns the members in the list of `discover`, or why that list cannot be used.
async fn ask_for_list(
    contact: &Contact,
    given: &[GivenHost],
    resolver: &SystemResolver,
) -> Result<Vec<ServerLine>, Finding> {
    if contact.needs_login() {
        return Ok(Vec::new());
    }
    let (approach, first) = (&contact.approach, &contact.server);
    let listed = list::complete(approach, first, is_port_given(first, given), resolver).await;
    let listed = listed.map_err(Finding::ListFailed)?;
    match list::find_dropped_port(given, &listed, approach.system, resolver).await {
        Some(host) => Err(Finding::ListHasOtherPort(host)),
        None => Ok(listed),
    }
}

fn is_port_given(server: &Resolved, given: &[GivenHost]) -> bool {
    let port = server.address.port();
    given.iter().any(|host| host.port == Some(port))
}

/// Returns the given servers besides the contact. If that has an unusual check port, those of the
/// others are found in the same way.
fn other_given_servers(contact: &Contact, given: &[GivenHost]) -> Result<Vec<ServerLine>, String> {
    let (system, first) = (contact.approach.system, &contact.server);
    let port = first.address.port();
    let mut lines = ServerLine::of_hosts(system, given, Some(port));
    let check_port = first.line.check_port;
    let is_unusual = check_port.is_some() && check_port != system.check_port();
    let is_check_port_given = given.iter().any(|host| host.port == check_port);
    for (line, host) in lines.iter_mut().zip(given) {
        if !is_unusual || host.check_port.is_some() {
            continue;
        }
        let own_check_port = if is_check_port_given {
            if !is_port_given(first, given) {
                line.address = host.with_port(port)?;
            }
            host.port
        } else {
            let own_port = line.address.port();
            own_port.and_then(|port| system.numbered_check_port(port))
        };
        line.check_port = own_check_port.or(check_port);
    }
    lines.retain(|line| line.address != first.line.address);
    Ok(lines)
}

/// In a cluster of several hosts, a loopback address is a second address of a member. In the list of
/// another host, it is not even an address of the cluster.
fn leave_out_loopback(search: &mut Search<'_>, first: &Resolved) {
    let is_loopback =
        |address: &Option<SocketAddr>| address.is_some_and(|address| address.ip().is_loopback());
    let are_all_local = search
        .servers
        .iter()
        .all(|(_, address)| is_loopback(address));
    if first.address.ip().is_loopback() && are_all_local {
        return;
    }
    let left_out = search
        .servers
        .extract_if(.., |(_, address)| is_loopback(address));
    let findings = left_out.map(|(line, _)| Finding::LeftOut(line.address, Omission::Loopback));
    search.findings.extend(findings);
}
