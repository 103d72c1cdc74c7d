//! Checks the servers that may be members of a cluster, and leaves out strangers and duplicates.

use std::net::SocketAddr;

use futures_util::future::join_all;
use lb_config::{Endpoint, MemberSearch};
use lb_engine::{CheckReport, Outcome};
use lb_host::network::resolver::SystemResolver;

use super::list::named_by;
use super::{Finding, Omission, leads};
use crate::cli::init::approach::Approach;
use crate::cli::init::server_line::{Resolved, ServerLine};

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

/// Returns true if two checks have reached the same server. Vault has no ID for a server, but only
/// one active node.
fn is_same_server(a: &CheckReport, b: &CheckReport) -> bool {
    a.identity == b.identity
        && (a.identity.server.is_some()
            || leads(a) && a.identity.cluster.is_some() && a.role == b.role)
}

/// The servers that have been found so far.
pub(super) struct Search<'a> {
    approach: &'a Approach,
    resolver: &'a SystemResolver,
    /// The servers for the configuration, with their addresses if they are known.
    pub servers: Vec<(ServerLine, Option<SocketAddr>)>,
    /// The checks of the members in a complete list.
    listed: Vec<CheckReport>,
    pub findings: Vec<Finding>,
    /// True if a server was left out because of its certificate.
    pub has_unverified: bool,
    /// See `Members::writable_source`.
    pub writable_source: Option<Endpoint>,
}

impl<'a> Search<'a> {
    pub const fn new(approach: &'a Approach, resolver: &'a SystemResolver) -> Self {
        Self {
            approach,
            resolver,
            servers: Vec::new(),
            listed: Vec::new(),
            findings: Vec::new(),
            has_unverified: false,
            writable_source: None,
        }
    }

    /// Adds the members of a complete list, unless this host reaches none of them.
    pub async fn add_listed(&mut self, listed: Vec<ServerLine>, given: &[Resolved]) {
        let checked = self.check_all(listed).await;
        if checked.iter().any(|member| member.has_answered) {
            for member in checked {
                let is_given = given
                    .iter()
                    .any(|host| Some(host.address) == member.address);
                // The agent would send the login to any server in the file.
                if member.is_unrecognized && !is_given {
                    self.leave_out(member.line, Omission::Unrecognized);
                } else {
                    self.listed.extend(member.report);
                    self.servers.push((member.line, member.address));
                }
            }
        } else if !checked.is_empty() {
            self.findings.push(Finding::ListUnreachable);
        }
    }

    /// Adds the `given` servers that answer, and that the list has at no working address. Returns those
    /// of them that have another cluster than `first` instead.
    pub async fn add_unlisted(
        &mut self,
        given: &[Resolved],
        first: &CheckReport,
    ) -> Vec<ServerLine> {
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
    pub async fn add_neighbours(&mut self, request: &MemberSearch, first: &Resolved) {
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
                self.leave_out(member.line, Omission::AliasOf(server.line.address.clone()));
                continue;
            }
            let mut reports = known.iter().flatten();
            if !is_known
                && let Some(own) = &member.report
                && let Some((report, leader)) = reports.find(|(report, _)| is_rival(own, report))
            {
                if known.len() == 1 && report.role.as_ref().is_some_and(|role| role.has_both_roles)
                {
                    self.writable_source = Some(member.line.address.clone());
                }
                self.leave_out(member.line, Omission::RivalOf(leader.line.address.clone()));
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
    pub async fn check_given(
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
    pub async fn add_given(&mut self, lines: Vec<ServerLine>) {
        for line in lines {
            let resolved = Resolved::look_up(line.clone(), self.resolver).await;
            let finding = match &resolved {
                Ok(_) => Finding::Unchecked(line.address.clone()),
                Err(why) => Finding::Checked(line.clone(), Err(why.clone())),
            };
            if self.add(line, resolved.ok().map(|server| server.address)) {
                self.findings.push(finding);
            }
        }
    }

    fn leave_out(&mut self, line: ServerLine, why: Omission) {
        self.findings.push(Finding::LeftOut(line.address, why));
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
            let finding = Finding::Checked(line.clone(), report.clone().map(Box::new));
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
