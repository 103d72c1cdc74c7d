//! Asks a server for the members of its cluster.

use futures_util::future::join_all;
use lb_config::{Endpoint, ListEntry, MemberSearch, System};
use lb_host::network::resolver::SystemResolver;

use crate::cli::init::approach::Approach;
use crate::cli::init::server_line::{Resolved, ServerLine};
use crate::cli::init::target::GivenHost;

/// Returns a given host that `listed` only has with another port than the operator has written.
pub(super) async fn find_dropped_port(
    given: &[GivenHost],
    listed: &[ServerLine],
    system: &System,
    resolver: &SystemResolver,
) -> Option<Endpoint> {
    let with_ports = given
        .iter()
        .filter_map(|host| host.with_port(host.port?).ok());
    let given =
        Resolved::look_up_all(&Vec::from_iter(with_ports.map(ServerLine::at)), resolver).await;
    let listed = Resolved::look_up_all(listed, resolver).await;
    let is_dropped = |host: &Resolved| {
        let mut on_host = listed
            .iter()
            .filter(|it| it.address.ip() == host.address.ip())
            .peekable();
        let has_port = |it: &Resolved| {
            it.address == host.address
                || it.line.check_port.or(system.check_port()) == Some(host.address.port())
        };
        on_host.peek().is_some() && !on_host.any(has_port)
    };
    Some(given.into_iter().find(is_dropped)?.line.address)
}

/// Adds the first of the system's optional member lists that `server` has. `check_port` is the one
/// that the pool has for all servers.
pub(super) async fn add_optional(
    approach: &mut Approach,
    server: &Resolved,
    check_port: Option<u16>,
) {
    for list in &approach.system.init.optional_lists {
        let with_list = approach.with("discover", list.clone());
        let can_check = list.contains_key("check_address") || server.line.check_port == check_port;
        if can_check && entries(&with_list, server).await.is_ok() {
            *approach = with_list;
            return;
        }
    }
}

/// Returns true if the request for an optional list fails in a way that may pass, as on a node
/// without a leader.
pub(super) async fn is_unavailable(approach: &Approach, server: &Resolved) -> bool {
    let list = approach.system.init.optional_lists.first();
    let Some(path) = list.and_then(|list| list.get("path")?.as_str()) else {
        return false;
    };
    let page = async { approach.inspector(server)?.page(path).await }.await;
    !page.is_ok_and(|page| matches!(page.status, 200 | 400..500))
}

/// Returns the members in the list of `discover`, or nothing if the system has none.
pub(super) async fn complete(
    approach: &Approach,
    server: &Resolved,
    is_port_given: bool,
    resolver: &SystemResolver,
) -> Result<Vec<ServerLine>, String> {
    let mut entries = entries(approach, server).await?;
    if approach.pool(server)?.check.tls.is_some() {
        join_all(
            entries
                .iter_mut()
                .map(|entry| use_name_of_check(entry, resolver)),
        )
        .await;
    }
    // Consul lists its Raft ports, and Patroni lists PostgreSQL although clients use PgBouncer.
    let port = server.address.port();
    let has_client_ports = entries.iter().any(|entry| {
        entry.address.port() == Some(port) || entry.check_address.is_some() && !is_port_given
    });
    let lines = entries.into_iter().map(|entry| {
        Ok(ServerLine {
            name: entry.name,
            check_port: entry.check_address.and_then(|address| address.port()),
            address: match has_client_ports {
                true => entry.address,
                false => Endpoint::parse(&entry.address.host(), Some(port))?,
            },
        })
    });
    lines.collect()
}

/// Gives a member the host name of its check port, which its certificate has, if that name stands for
/// the same address.
async fn use_name_of_check(entry: &mut ListEntry, resolver: &SystemResolver) {
    if let Some(Endpoint::Host(host)) = &entry.check_address
        && let Ok(named) = Endpoint::parse(host.name(), entry.address.port())
        && let lines = [named, entry.address.clone()].map(ServerLine::at)
        && let [named, listed] = &Resolved::look_up_all(&lines, resolver).await[..]
        && named.address == listed.address
    {
        entry.address = named.line.address.clone();
    }
}

/// Returns the usable entries in the list of `discover`.
pub(super) async fn entries(
    approach: &Approach,
    server: &Resolved,
) -> Result<Vec<ListEntry>, String> {
    let Some(discover) = approach.pool(server)?.discover else {
        return Ok(Vec::new());
    };
    let answer = approach.inspector(server)?.member_list().await?;
    let entries = discover.parse_entries(&answer, server.address.port())?;
    match entries.iter().any(Result::is_ok) {
        true => Ok(entries.into_iter().flatten().collect()),
        false => entries.into_iter().collect(),
    }
}

/// Returns the servers that `server` names. Errors are ignored: the user of the checks need not
/// have the privileges for this request.
pub(super) async fn named_by(
    approach: &Approach,
    request: &MemberSearch,
    server: &Resolved,
) -> Vec<ServerLine> {
    let approach = approach.with("discover", request.to_discover());
    let entries = entries(&approach, server).await.unwrap_or_default();
    entries
        .into_iter()
        .map(|entry| ServerLine::at(entry.address))
        .collect()
}
