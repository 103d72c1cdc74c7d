//! The conclusions of `lb run URL`, which has to start whenever the agent can serve.

use std::net::SocketAddr;

use lb_config::secrets::hide_query;
use lb_config::{Evidence, Member, System};
use toml::Value;

use super::status_page::{follower_status_key, follower_statuses};
use super::{advice, discover_of, doubt, findings, grpc, obstacle, plain_pool, refusal};
use crate::cli::Failure;
use crate::cli::init::ask::{ListUse, Pages, Survey};
use crate::cli::init::keys::asks_another_program;
use crate::cli::init::plan::{Offers, PoolPlan, RolePlan};
use crate::cli::init::server_line::ServerLine;
use crate::cli::init::target::Target;

/// The pool for a URL, and the lines for the log.
pub struct UrlPool {
    pub pool: PoolPlan,
    pub findings: Vec<String>,
    pub warnings: Vec<String>,
}

/// Returns the pool for a cluster that has answered. `stored` has the members of the last agent.
pub fn pool_of_url(
    target: &Target,
    survey: &Survey,
    pages: Option<&Pages>,
    stored: &[Member],
) -> Result<UrlPool, Failure> {
    let (contact, members) = (&survey.contact, &survey.members);
    let statuses = survey.health.as_ref().map(grpc::summarize);
    let mut findings = findings::describe(target, survey, &statuses.unwrap_or_default());
    if let Some(why) = obstacle(survey) {
        return Err(refusal(&findings, &why));
    }
    let mut warnings = Vec::from_iter(doubt(survey));
    let mut role = role_of(survey.system(), target, pages);
    if let Some(health) = &survey.health {
        warnings.extend(grpc::check_for_url(target, health)?);
        findings.push(grpc::describe_assumption(health));
        role = role_of(survey.system(), &target.with_grpc(), None);
    } else if contact.needs_login() && !target.access.has_secret() {
        return Err(missing_login(target, survey, findings));
    }
    if let Some(pages) = pages.filter(|_| target.path.is_some()) {
        warnings.extend(check_claims(pages)?);
    }
    if members.servers.len() == 1 {
        let warning =
            "only one server is known, so there is no failover until lb finds another one";
        warnings.push(warning.to_owned());
    }
    if contact.needs_ca {
        let warning = "the checks fail until the servers' certificates can be verified; add \
                       --ca-file FILE";
        warnings.push(warning.to_owned());
    }
    findings.extend(advice::note(target, survey));
    if let Some(advice) = advice::about_sessions(target, survey) {
        findings.push(Vec::from_iter(advice.split_whitespace()).join(" "));
    }

    let mut discover = discover_of(survey);
    if members.list != ListUse::Used {
        discover = discover.or_else(|| repeated_search(survey.system()));
    }
    if contact.may_have_list {
        discover = discover.or_else(|| list_of_stored(survey.system(), target, stored));
    }
    let pool = PoolPlan {
        servers: named_servers(survey),
        discover,
        role,
        ..plain_pool(target, survey)
    };
    Ok(UrlPool {
        pool,
        findings,
        warnings,
    })
}

/// Returns the pool with the hosts of the command line, for a cluster that does not answer.
pub fn pool_of_silent_url(system: &'static System, target: &Target, stored: &[Member]) -> PoolPlan {
    let access = &target.access;
    PoolPlan {
        system,
        servers: ServerLine::of_hosts(system, &target.hosts, system.port()),
        tls: access.implies_plain_servers().then_some(false),
        has_server_tls: false,
        servers_verify_clients: false,
        access: access.clone(),
        admitted_clients: Vec::new(),
        has_session_login: asks_another_program(system) && access.token_file.is_none(),
        discover: repeated_search(system).or_else(|| list_of_stored(system, target, stored)),
        cluster_id: None,
        cluster_name: None,
        role: role_of(system, target, None),
        offers: Offers::default(),
    }
}

/// Returns the keys of `role`. Without `--reads followers`, a follower needs the path for replicas:
/// some followers refuse reads, and some programs rely on fresh ones.
fn role_of(system: &System, target: &Target, pages: Option<&Pages>) -> RolePlan {
    if target.access.grpc_service.is_some() {
        return grpc::role_of(target);
    }
    let mut keys = target.role_keys();
    let evidence = system
        .pool_default(&["role", "evidence"])
        .and_then(Value::as_str);
    let may_lack_replica_path =
        system.leader_path().is_some() && evidence == Some(Evidence::Raft.word());
    if may_lack_replica_path && target.access.wants_followers() {
        let statuses = pages.map(Pages::statuses).unwrap_or_default();
        keys.extend(follower_status_key(&follower_statuses(
            &statuses,
            target.path.is_none(),
        )));
    }
    RolePlan {
        keys,
        ..RolePlan::default()
    }
}

fn missing_login(target: &Target, survey: &Survey, mut lines: Vec<String>) -> Failure {
    let option = if survey.system().init.uses_token {
        "--token-file"
    } else {
        "--password-file"
    };
    lines.extend(advice::setup_steps(target, survey));
    lines.push(format!("\nlb: the checks must log in; add {option} FILE"));
    Failure::Problems(lines)
}

/// Checks that only the leader passes the URL's path. Returns a warning if that is doubtful.
fn check_claims(pages: &Pages) -> Result<Option<String>, Failure> {
    let answers = pages.answers.iter();
    let count = answers.filter(|answer| answer.passes(&pages.path)).count();
    let problem = format!(
        "{count} nodes answer {} with status 200, which only the leader may do; if the page's content \
         shows the role, run `lb init URL > lb.toml` with this URL, and then `lb run lb.toml`",
        hide_query(&pages.path)
    );
    match count {
        0 | 1 => Ok(None),
        // A leader that is cut off must not prevent the start.
        2 => Ok(Some(problem)),
        _ => Err(refusal(&[], &problem)),
    }
}

/// Returns the servers of the command line. The agent finds and stores the other servers. In the
/// configuration, they would differ from start to start, as if an operator had replaced them, and the
/// agent would forget the cluster.
fn named_servers(survey: &Survey) -> Vec<ServerLine> {
    let members = &survey.members;
    let given = members.servers.iter().filter(|member| member.is_given);
    let given = Vec::from_iter(given.map(|member| member.line.clone()));
    if given.is_empty() {
        return Vec::from_iter(members.servers.iter().map(|member| member.line.clone()));
    }
    [given, members.strangers.clone()].concat()
}

/// Returns the `discover` with which the agent repeats the search for servers, because a URL has no
/// file to which an operator could add them.
fn repeated_search(system: &System) -> Option<Value> {
    Some(system.init.members.as_ref()?.to_discover().into())
}

/// Returns the optional list from which the last agent had the `stored` members. Without `discover`,
/// the agent would forget them.
fn list_of_stored(system: &System, target: &Target, stored: &[Member]) -> Option<Value> {
    if stored.is_empty() || target.access.grpc_service.is_some() {
        return None;
    }
    let has_check_addresses = stored.iter().any(|member| {
        let port = target.access.common_check_port();
        let port = port.unwrap_or(member.address.port());
        member.check_address != SocketAddr::new(member.address.ip(), port)
    });
    let mut lists = system.init.optional_lists.iter();
    let list = lists.find(|list| list.contains_key("check_address") == has_check_addresses)?;
    Some(list.clone().into())
}
