//! Describes for the operator what the servers have answered.

use lb_config::Endpoint;
use lb_engine::{CheckReport, Outcome, Role};

use crate::cli::init::ask::{Finding, ListUse, Omission, Survey, needs_login};
use crate::cli::init::target::Target;

/// The role of a server by the rule that was derived from its page. It replaces the result of the
/// first check, which only knew the page's status.
pub(super) type Summary = (Endpoint, String);

/// Returns a line for each finding.
pub(super) fn describe(target: &Target, survey: &Survey, roles: &[Summary]) -> Vec<String> {
    let (contact, system) = (&survey.contact, survey.system());
    let address = &contact.server.line.address;
    let summary = summarize_server(address, &contact.report, roles);
    let mut lines = vec![format!(
        "Found {} on {}: {summary}.",
        system.title,
        address.host()
    )];
    if let Some(variant) = contact.variant {
        let (title, name) = (&variant.title, &variant.name);
        lines.push(format!("It runs {title}: for that, write {name}://."));
    }
    let may_be_monitor = system.init.monitor.is_some()
        && !contact.is_from_monitor
        && system.port() != Some(contact.server.address.port());
    if may_be_monitor && contact.needs_login() {
        let line = "If this port belongs to a Sentinel, the result is wrong: add --password-file, \
                    and try again.";
        lines.push(line.to_owned());
    }
    if contact.needs_ca && target.access.has_secret() {
        let line = "The login is not sent to a server whose certificate cannot be verified: \
                    correct --ca-file or --server-name.";
        lines.push(line.to_owned());
    }
    let members = &survey.members;
    lines.extend((members.findings.iter()).map(|finding| describe_finding(finding, roles)));
    if members.servers.len() == 1 && !members.has_unverified {
        lines.push("No other server was found. If there are more, name all of them.".to_owned());
    } else if members.list == ListUse::Missing && members.servers.iter().any(|it| !it.is_given) {
        // Vault names the address for its clients, which is often that of a balancer.
        let line = "There is no member list, so a server can be missing, or be another balancer. To be \
                    sure, name all servers.";
        lines.push(line.to_owned());
    }
    lines.extend(describe_client_list(survey));
    for other in &survey.other_systems {
        let (title, name, host) = (&other.title, &other.name, &survey.host);
        lines.push(format!(
            "{title} also answers: `lb init {name}://{host}` selects it."
        ));
    }
    lines
}

/// Returns a line if the servers restrict their clients by address, or may do so.
fn describe_client_list(survey: &Survey) -> Option<String> {
    let setting = &survey.system().init.client_list.as_ref()?.setting;
    let reason = "Behind lb, all clients have its address, so only `allow` can restrict them.";
    match survey.admitted_clients.as_deref() {
        Some([]) => None,
        Some(networks) if networks.iter().any(|it| it.prefix_len() == 0) => None,
        Some(_) => Some(format!(
            "The servers have {setting}. {reason} It gets those networks, unless you give --allow."
        )),
        None => Some(format!(
            "If the servers have {setting}, give its networks to --allow. {reason}"
        )),
    }
}

fn describe_finding(finding: &Finding, roles: &[Summary]) -> String {
    match finding {
        Finding::Checked(line, result) => {
            let name = line.name.as_ref().map(|name| format!("{name} at "));
            let summary = match result {
                Ok(report) => summarize_server(&line.address, report, roles),
                Err(why) => why.clone(),
            };
            format!("  {}{}: {summary}", name.unwrap_or_default(), line.address)
        }
        Finding::Unchecked(server) => format!("  {server}: given, not checked"),
        Finding::LeftOut(server, omission) => {
            let why = match omission {
                Omission::Unrecognized => "lb adds it when it answers".to_owned(),
                Omission::AliasOf(other) => format!("it is a second address of {other}"),
                Omission::RivalOf(leader) => {
                    format!("it accepts writes beside {leader}, so it is a source or a copy")
                }
                Omission::Loopback => "other members need its address in the network".to_owned(),
            };
            format!("{server} is left out: {why}.")
        }
        Finding::ListFailed(why) => format!("Its members cannot be listed: {why}."),
        Finding::ListHasOtherPort(host) => format!(
            "The member list has another port for {host}, so it is not used: name all servers."
        ),
        Finding::ListUnreachable => {
            "No member answers at its listed address, so the list is not used.".to_owned()
        }
    }
}

fn summarize_server(server: &Endpoint, report: &CheckReport, roles: &[Summary]) -> String {
    match roles.iter().find(|(address, _)| address == server) {
        Some((_, role)) => role.clone(),
        None => summarize(report),
    }
}

fn only_follows(report: &CheckReport) -> bool {
    let may_follow = report.role.as_ref().is_some_and(|role| role.may_follow);
    may_follow && report.outcome == Outcome::LastResort
}

/// Returns the result of a check in a few words.
pub(super) fn summarize(report: &CheckReport) -> String {
    match report.role.as_ref().map(|role| role.role) {
        // It gets no reads while there is a leader, so "replica" would promise too much.
        _ if only_follows(report) => "follower".to_owned(),
        Some(role @ (Role::Leader | Role::Replica)) => role.to_string(),
        _ if report.outcome.passed() => "healthy".to_owned(),
        _ if needs_login(report) && report.outcome != Outcome::LoginRejected => {
            "it needs a login".to_owned()
        }
        _ => report.detail.clone(),
    }
}
