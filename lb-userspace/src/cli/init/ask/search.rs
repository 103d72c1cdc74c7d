//! Finds the other servers of a cluster, and checks them.

use std::net::{IpAddr, SocketAddr};

use futures_util::future::join_all;
use lb_config::{Endpoint, ListEntry, MemberSearch, System};
use lb_engine::{CheckReport, Outcome, Role};
use lb_host::network::resolver::SystemResolver;

use super::detect::{Approach, Cluster, Resolved, needs_login};
use super::file::ServerLine;
use super::ports::select_write_port;
use super::reach::Reach;
use super::target::GivenHost;

/// Sets the servers of `cluster`, and adds a finding for each one. `first` is the server that has
/// answered.
pub(super) async fn find(
    cluster: &mut Cluster<'_>,
    approach: &Approach,
    (first, report): (Resolved, &CheckReport),
    (given, resolver): (&[GivenHost], &SystemResolver),
) -> Result<(), String> {
    let mut search = Search {
        approach,
        resolver,
        servers: Vec::new(),
        listed: Vec::new(),
        findings: Vec::new(),
        has_unverified: false,
        doubt: None,
    };
    let port = first.address.port();
    let is_port_given = given.iter().any(|host| host.port == Some(port));
    let mut listed = match cluster.needs_login {
        true => Ok(Vec::new()),
        false => complete_list(approach, &first, is_port_given, resolver).await,
    };
    let mut others = ServerLine::of_hosts(cluster.system, given, Some(port));
    // If the first host has an unusual check port, those of the others are found in the same way.
    let check_port = first
        .line
        .check_port
        .filter(|&port| Some(port) != cluster.system.check_port());
    let is_check_port_given = given.iter().any(|host| host.port == check_port);
    for (line, host) in others.iter_mut().zip(given) {
        if check_port.is_none() || host.check_port.is_some() {
            continue;
        }
        if is_check_port_given && !is_port_given {
            line.address = host.with_port(port)?;
        }
        let own = match is_check_port_given {
            true => host.port,
            false => line
                .address
                .port()
                .and_then(|port| cluster.system.numbered_check_port(port)),
        };
        line.check_port = own.or(check_port);
    }
    others.retain(|line| line.address != first.line.address);
    if let Ok(lines) = &mut listed
        && let Some(address) = find_dropped_port(given, lines, cluster.system, resolver).await
    {
        search.findings.push(format!(
            "The member list has another port for {address}, so it is not used: name all servers."
        ));
        cluster.discover = Some(false.into());
        lines.clear();
    }
    let mut given = Resolved::look_up_all(&others, resolver).await;
    match listed {
        Ok(listed) => search.add_listed(listed, &given).await,
        Err(why) => search
            .findings
            .push(format!("Its members cannot be listed: {why}.")),
    }
    given.push(first.clone());
    cluster.has_list = !search.servers.is_empty();
    if cluster.has_list {
        cluster.discover = approach.keys.get("discover").cloned();
        cluster.strangers = search.add_unlisted(&given, report).await;
    } else {
        search
            .servers
            .push((first.line.clone(), Some(first.address)));
        match cluster.needs_login {
            true => search.add_given(others.clone()).await,
            false => cluster.strangers = search.check_given(others.clone(), report).await,
        }
        if let Some(request) = &cluster.system.init.members
            && !cluster.needs_login
        {
            search.add_neighbours(request, &first).await;
        }
    }
    // In a cluster of several hosts, a loopback address is a second address of a member. In the list
    // of another host, it is not even an address of the cluster.
    let is_loopback =
        |address: &Option<SocketAddr>| address.is_some_and(|address| address.ip().is_loopback());
    let mut servers = search.servers.iter();
    if !first.address.ip().is_loopback() || !servers.all(|(_, address)| is_loopback(address)) {
        let left_out = search
            .servers
            .extract_if(.., |(_, address)| is_loopback(address));
        search.findings.extend(left_out.map(|(line, _)| {
            format!(
                "{} is left out: other members need its address in the network.",
                line.address
            )
        }));
    }
    match &search.servers[..] {
        [] => return Err("the servers only have loopback addresses; write the address of this host in the network".to_owned()),
        [_] if search.has_unverified => cluster.obstacle = Some("the certificates of the other servers cannot be verified; name all servers as their certificates do, or add --server-name".to_owned()),
        [_] => search.findings.push("No other server was found. If there are more, name all of them.".to_owned()),
        _ => {}
    }
    cluster.examined = search
        .servers
        .iter()
        .find_map(|(_, address)| *address)
        .unwrap_or(first.address);
    let addresses = search
        .servers
        .iter()
        .map(|&(_, address)| Some(address?.ip()));
    cluster.addresses = addresses.collect();
    let addresses: Vec<IpAddr> = cluster.addresses.iter().flatten().copied().collect();
    cluster.reach = Reach::of(&addresses).await;
    // The order of a member list can change from one call to the next.
    search
        .servers
        .sort_by_cached_key(|(line, _)| line.address.to_string());
    for (line, address) in search.servers {
        if others.contains(&line) || given.iter().any(|host| Some(host.address) == address) {
            cluster.given.push(line.clone());
        }
        // The agent sends the login to each server in the file, too.
        cluster.resolved.extend(address.map(|address| Resolved {
            is_identified: true,
            ..Resolved::new(line.clone(), address)
        }));
        cluster.servers.push(line);
    }
    let taken = Vec::from_iter(cluster.resolved.iter().flat_map(Resolved::addresses));
    cluster.write_port = select_write_port(&taken, cluster.reach).await;
    cluster.doubt = search.doubt;
    cluster.findings.extend(search.findings);
    Ok(())
}

/// Returns a given host that `listed` only has with another port than the operator has written.
async fn find_dropped_port(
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
pub(super) async fn add_optional_list(
    approach: &mut Approach,
    server: &Resolved,
    check_port: Option<u16>,
) {
    for list in &approach.system.init.optional_lists {
        let mut with_list = approach.clone();
        with_list
            .keys
            .insert("discover".to_owned(), list.clone().into());
        let can_check = list.contains_key("check_address") || server.line.check_port == check_port;
        if can_check && entries(&with_list, server).await.is_ok() {
            *approach = with_list;
            return;
        }
    }
}

/// Returns true if the request for an optional list fails in a way that may pass, as on a node
/// without a leader.
pub(super) async fn is_list_unavailable(approach: &Approach, server: &Resolved) -> bool {
    let list = approach.system.init.optional_lists.first();
    let Some(path) = list.and_then(|list| list.get("path")?.as_str()) else {
        return false;
    };
    let page = async { approach.inspector(server)?.page(path).await }.await;
    !page.is_ok_and(|page| matches!(page.status, 200 | 400..500))
}

/// Returns the servers that claim to lead.
pub(super) async fn find_claimants<'a>(
    approach: &Approach,
    servers: &'a [Resolved],
) -> Vec<&'a Resolved> {
    let checks = servers.iter().map(|server| async move {
        let report = approach.inspector(server).ok()?.check().await;
        leads(&report).then_some(server)
    });
    join_all(checks).await.into_iter().flatten().collect()
}

/// Returns the result of a check in a few words.
pub(super) fn summarize(report: &CheckReport) -> String {
    match report.role.as_ref().map(|role| role.role) {
        Some(role @ (Role::Leader | Role::Replica)) => role.to_string(),
        _ if report.outcome.passed() => "healthy".to_owned(),
        _ if needs_login(report) && report.outcome != Outcome::LoginRejected => {
            "it needs a login".to_owned()
        }
        _ => report.detail.clone(),
    }
}

/// Returns the members in the list of `discover`, or nothing if the system has none.
async fn complete_list(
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
    let mut approach = approach.clone();
    approach
        .keys
        .insert("discover".to_owned(), request.to_discover().into());
    let entries = entries(&approach, server).await.unwrap_or_default();
    entries
        .into_iter()
        .map(|entry| ServerLine::at(entry.address))
        .collect()
}

fn is_stranger(report: &CheckReport, first: &CheckReport) -> bool {
    let clusters = report
        .identity
        .cluster
        .as_ref()
        .zip(first.identity.cluster.as_ref());
    clusters.is_some_and(|(own, first)| own != first)
}

/// Returns true if a server accepts writes beside `leader`, and is not its replica.
fn is_rival(report: &CheckReport, leader: &CheckReport) -> bool {
    let roles = report.role.as_ref().zip(leader.role.as_ref());
    let follows = roles.is_some_and(|(own, leader)| {
        own.has_both_roles && own.leader.is_some() && own.leader == leader.node_id
    });
    leads(report) && leads(leader) && !follows
}

pub(super) fn leads(report: &CheckReport) -> bool {
    report
        .role
        .as_ref()
        .is_some_and(|it| it.role == Role::Leader)
}

/// Returns true if two checks have reached the same server. Vault has no ID for a server, but only
/// one active node.
fn is_same_server(a: &CheckReport, b: &CheckReport) -> bool {
    a.identity == b.identity
        && (a.identity.server.is_some()
            || leads(a) && a.identity.cluster.is_some() && a.role == b.role)
}

struct Search<'a> {
    approach: &'a Approach,
    resolver: &'a SystemResolver,
    /// The servers for the configuration, with their addresses if they are known.
    servers: Vec<(ServerLine, Option<SocketAddr>)>,
    /// The checks of the members in a complete list.
    listed: Vec<CheckReport>,
    findings: Vec<String>,
    /// True if a server was left out because of its certificate.
    has_unverified: bool,
    /// Why the answers do not show which server leads.
    doubt: Option<String>,
}

impl Search<'_> {
    /// Adds the members of a complete list, unless this host reaches none of them.
    async fn add_listed(&mut self, listed: Vec<ServerLine>, given: &[Resolved]) {
        let checked = self.check_all(listed).await;
        if checked.iter().any(|member| member.has_answered) {
            for member in checked {
                let is_given = given
                    .iter()
                    .any(|host| Some(host.address) == member.address);
                // The agent would send the login to any server in the file.
                if member.is_unrecognized && !is_given {
                    self.findings.push(format!(
                        "{} is left out: lb adds it when it answers.",
                        member.line.address
                    ));
                } else {
                    self.listed.extend(member.report);
                    self.servers.push((member.line, member.address));
                }
            }
        } else if !checked.is_empty() {
            self.findings.push(
                "No member answers at its listed address, so the list is not used.".to_owned(),
            );
        }
    }

    /// Adds the `given` servers that answer, and that the list has at no working address. Returns those
    /// of them that have another cluster than `first` instead.
    async fn add_unlisted(&mut self, given: &[Resolved], first: &CheckReport) -> Vec<ServerLine> {
        let is_listed = |host: &Resolved| {
            self.servers
                .iter()
                .any(|(_, listed)| *listed == Some(host.address))
        };
        let unlisted = given
            .iter()
            .filter(|host| !is_listed(host))
            .map(|host| host.line.clone());
        let mut strangers = Vec::new();
        for host in self.check_all(unlisted.collect()).await {
            let Some(report) = host.report.filter(|_| host.has_answered) else {
                continue;
            };
            if is_stranger(&report, first) {
                strangers.push(host.line);
            } else if report.identity.server.is_some()
                && !self
                    .listed
                    .iter()
                    .any(|listed| is_same_server(listed, &report))
            {
                self.add(host.line, host.address);
            }
        }
        strangers
    }

    /// Adds the servers that `first` names if they answer, and the servers that these name. A replica
    /// usually only knows its primary, which knows the other replicas.
    async fn add_neighbours(&mut self, request: &MemberSearch, first: &Resolved) {
        let named = named_by(self.approach, request, first).await;
        let mut neighbours = Vec::new();
        let approach = self.approach;
        let known = self
            .servers
            .iter()
            .cloned()
            .map(|(line, address)| async move {
                let server = Resolved::new(line, address?);
                Some((approach.inspector(&server).ok()?.check().await, server))
            });
        let known = join_all(known).await;
        let answering = known
            .iter()
            .flatten()
            .skip(1)
            .filter(|(report, _)| report.outcome.passed());
        neighbours.extend(answering.map(|(_, server)| server.clone()));
        for member in self.check_all(named).await {
            let is_known = self
                .servers
                .iter()
                .any(|(_, address)| *address == member.address);
            self.has_unverified |= !is_known
                && member
                    .report
                    .as_ref()
                    .is_some_and(|report| report.outcome == Outcome::TlsFailed);
            let is_same = |(report, _): &&(_, _)| {
                member
                    .report
                    .as_ref()
                    .is_some_and(|own| is_same_server(own, report))
            };
            if let Some((_, server)) = known.iter().flatten().find(is_same)
                && member.address != Some(server.address)
            {
                self.findings.push(format!(
                    "{} is left out: it is a second address of {}.",
                    member.line.address, server.line.address
                ));
                continue;
            }
            let mut reports = known.iter().flatten();
            if !is_known
                && let Some(own) = &member.report
                && let Some((report, leader)) = reports.find(|(report, _)| is_rival(own, report))
            {
                if known.len() == 1 && report.role.as_ref().is_some_and(|role| role.has_both_roles)
                {
                    self.doubt = Some(format!(
                        "{} accepts writes, and replicates from {}, which does too; name all servers of the cluster",
                        leader.line.address, member.line.address
                    ));
                }
                self.findings.push(format!(
                    "{} is left out: it accepts writes beside {}, so it is a source or a copy.",
                    member.line.address, leader.line.address
                ));
                continue;
            }
            if let Some(address) = member.address.filter(|_| member.has_answered)
                && self.add(member.line.clone(), Some(address))
            {
                neighbours.push(Resolved::new(member.line, address));
            }
        }
        for neighbour in neighbours {
            let mut named = named_by(self.approach, request, &neighbour).await;
            named.retain(|line| self.servers.iter().all(|(known, _)| known != line));
            for member in self.check_all(named).await {
                let is_rival = member.report.as_ref().is_some_and(|own| {
                    known
                        .iter()
                        .flatten()
                        .any(|(report, _)| is_rival(own, report))
                });
                let is_alias = member.report.as_ref().is_some_and(|own| {
                    known
                        .iter()
                        .flatten()
                        .any(|(report, _)| is_same_server(own, report))
                });
                if member.has_answered && !is_rival && !is_alias {
                    self.add(member.line, member.address);
                }
            }
        }
    }

    /// Adds the servers of the command line. Returns those that have another cluster than `first` instead.
    async fn check_given(
        &mut self,
        lines: Vec<ServerLine>,
        first: &CheckReport,
    ) -> Vec<ServerLine> {
        let mut strangers = Vec::new();
        for host in self.check_all(lines).await {
            match host
                .report
                .is_some_and(|report| is_stranger(&report, first))
            {
                true => strangers.push(host.line),
                false => _ = self.add(host.line, host.address),
            }
        }
        strangers
    }

    /// Adds the servers of the command line without contacting them.
    async fn add_given(&mut self, lines: Vec<ServerLine>) {
        for line in lines {
            let resolved = Resolved::look_up(line.clone(), self.resolver).await;
            let finding = match &resolved {
                Ok(_) => format!("  {}: given, not checked", line.address),
                Err(why) => format!("  {}: {why}", line.address),
            };
            if self.add(line, resolved.ok().map(|server| server.address)) {
                self.findings.push(finding);
            }
        }
    }

    /// Adds a server. Returns false if it is known already.
    fn add(&mut self, line: ServerLine, address: Option<SocketAddr>) -> bool {
        let mut known = self.servers.iter();
        let is_new = !known.any(|other| {
            other.0.address == line.address || address.is_some() && other.1 == address
        });
        if is_new {
            self.servers.push((line, address));
        }
        is_new
    }

    /// Checks the servers, and adds a finding for each one.
    async fn check_all(&mut self, lines: Vec<ServerLine>) -> Vec<Checked> {
        let (approach, resolver) = (self.approach, self.resolver);
        let checks = lines.into_iter().map(|line| async move {
            let resolved = Resolved::look_up(line.clone(), resolver).await;
            let address = resolved.as_ref().ok().map(|server| server.address);
            let inspector = resolved.and_then(|server| approach.inspector(&server));
            let report = match &inspector {
                Ok(inspector) => Ok(inspector.check().await),
                Err(why) => Err(why.clone()),
            };
            let is_unrecognized = match &inspector {
                Ok(inspector) => inspector.withholds_login(),
                Err(_) => approach.keys.contains_key("login"),
            };
            let has_answered = !is_unrecognized
                && report.as_ref().is_ok_and(|report| {
                    report.outcome.passed()
                        || report.outcome.is_rejection()
                        || report.role.is_some()
                        || report.outcome == lb_engine::Outcome::UnexpectedContent
                });
            let name = line
                .name
                .as_ref()
                .map(|name| format!("{name} at "))
                .unwrap_or_default();
            let result = report.as_ref().map_or_else(String::clone, summarize);
            let finding = format!("  {name}{}: {result}", line.address);
            (
                Checked {
                    line,
                    address,
                    has_answered,
                    is_unrecognized,
                    report: report.ok(),
                },
                finding,
            )
        });
        let (checked, findings): (Vec<_>, Vec<_>) = join_all(checks).await.into_iter().unzip();
        let is_new = |host: &Checked| {
            host.address.is_none() || self.servers.iter().all(|(_, known)| *known != host.address)
        };
        let findings = checked
            .iter()
            .zip(findings)
            .filter(|(host, _)| is_new(host));
        self.findings.extend(findings.map(|(_, finding)| finding));
        checked
    }
}

/// A member after its check.
struct Checked {
    line: ServerLine,
    address: Option<SocketAddr>,
    has_answered: bool,
    /// True if the member must not get the login.
    is_unrecognized: bool,
    report: Option<CheckReport>,
}
