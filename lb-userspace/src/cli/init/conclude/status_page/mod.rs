//! Compares the pages of the nodes of a Raft service, and derives the table `role`.
//!
//! `fields` splits the pages into values, `claims` finds those that show the leader, and `replicas`
//! those that show a follower. `rule` selects among them.

mod claims;
mod fields;
mod identity;
mod labels;
mod offers;
mod replicas;
mod report;
mod rule;
#[cfg(test)]
mod tests;
mod vocabulary;

use fields::Field;
use lb_checks::probe::interpret::Interpreter;
use lb_config::secrets::HIDDEN;
use lb_config::{Password, Sender};
use lb_engine::{CheckReport, Outcome};
use replicas::is_server_error;
pub(super) use replicas::{follower_status_key, follower_statuses};
use rule::{Observation, Rule, Unclear};
use toml::toml;
use vocabulary::NOT_READY;

use super::findings::{self, Summary};
use super::{plain_pool, refusal, single_balancer};
use crate::cli::Failure;
use crate::cli::init::ask::{Answer, Pages, Survey, UNKNOWN_PATH, leads};
use crate::cli::init::plan::{Offers, RolePlan};
use crate::cli::init::server_line::Resolved;
use crate::cli::init::target::Target;

/// The path that only a replica answers with status 200, if the service has it.
const REPLICA_PATH: &str = "/replica";

/// The settings for a Raft service.
#[derive(Default)]
pub(super) struct Proposal {
    pub role: RolePlan,
    pub offers: Offers,
    /// The value of `identity.cluster`, if it is not the system's.
    pub cluster_id: Option<toml::Value>,
    /// What each node is by this rule.
    pub roles: Vec<Summary>,
    /// Why some nodes get no reads now.
    pub remark: Option<String>,
}

/// Returns the paths whose statuses are needed besides the page with the role.
pub fn further_paths() -> Vec<&'static str> {
    [&[REPLICA_PATH, UNKNOWN_PATH][..], &offers::READINESS_PATHS].concat()
}

/// Returns the settings that the `pages` suggest.
///
/// # Errors
/// Lines that say why the answers name no leader, and what to do.
pub(super) fn propose(
    target: &Target,
    survey: &Survey,
    pages: &Pages,
) -> Result<Proposal, Failure> {
    let bodies = Vec::from_iter(pages.answers.iter().map(|answer| &answer.page().body[..]));
    let fields = Field::all_of(&bodies);
    let role = match target.path {
        Some(_) => by_own_page(target, survey, pages, &bodies, &fields)?,
        None => by_contract(pages),
    };
    let roles = pages.answers.iter().filter_map(|answer| {
        let report = interpret(survey, &role, answer)?;
        let summary = match (report.outcome, report.http_status) {
            (Outcome::LastResort, Some(status)) => {
                format!("status {status}, so only the last resort")
            }
            _ => answer.quote(&findings::summarize(&report)),
        };
        Some((answer.server.line.address.clone(), summary))
    });
    Ok(Proposal {
        roles: roles.collect(),
        remark: describe_failing_nodes(pages, &role).filter(|_| target.path.is_some()),
        offers: offers::find(pages),
        cluster_id: identity::find(survey.system(), &fields),
        role,
    })
}

/// Returns the rule for a URL without a path: only the leader passes `/primary`.
fn by_contract(pages: &Pages) -> RolePlan {
    // 503 is the answer of a node that has the path, and is no replica now.
    let knows_path = |answer: &Answer| matches!(answer.status_at(REPLICA_PATH), Some(200 | 503));
    if pages.answers.iter().any(knows_path) {
        return RolePlan::default();
    }
    RolePlan {
        keys: follower_status_key(&follower_statuses(&pages.statuses(), true)),
        comment: vec![format!(
            "Unless a node has {REPLICA_PATH}, it is a replica if it answers {} with this status.",
            pages.path
        )],
        last_resort: None,
        hides_cut_off: true,
    }
}

/// Returns the rule for the page at the URL's path.
fn by_own_page(
    target: &Target,
    survey: &Survey,
    pages: &Pages,
    bodies: &[&[u8]],
    fields: &[Field],
) -> Result<RolePlan, Failure> {
    if survey.contact.needs_login() {
        let findings = findings::describe(target, survey, &[]);
        return Err(refusal(
            &findings,
            &report::ask_for_login(pages, &target.access),
        ));
    }
    let answers = &pages.answers;
    if answers.len() < 2 {
        let why = "the answers of the leader and a follower are needed; start all nodes, and name \
                   them in the URL";
        return Err(refusal(&report::quote_answers(pages, &[]), why));
    }
    let replicas = (0..answers.len()).filter(|&node| answers[node].passes(REPLICA_PATH));
    let seen = Observation {
        path: &pages.path,
        statuses: &pages.statuses(),
        bodies,
        fields,
        servers: &senders(survey, pages),
        replicas: &Vec::from_iter(replicas),
        passes_any_path: passes_any_path(pages),
        has_loading_node: answers.iter().any(|answer| is_loading(answer, pages)),
    };
    let role = rule::find(&seen).and_then(|rule| verify(survey, pages, rule));
    role.map_err(|problem| explain(&problem, &outline(target, survey), pages, fields))
}

/// Returns the addresses of the nodes that have answered, and then those of the other servers.
fn senders(survey: &Survey, pages: &Pages) -> Vec<Sender> {
    let mut senders = Vec::from_iter(pages.answers.iter().map(|answer| answer.server.as_sender()));
    let mut silent = Vec::from_iter(survey.members.resolved().iter().map(Resolved::as_sender));
    silent.retain(|server| !senders.contains(server));
    senders.extend(silent);
    senders
}

fn passes_any_path(pages: &Pages) -> bool {
    pages
        .answers
        .iter()
        .any(|answer| answer.passes(UNKNOWN_PATH))
}

/// Returns true if a node answers with an error, and either says that it is not ready, or fails a path
/// for readiness that another node passes.
fn is_loading(answer: &Answer, pages: &Pages) -> bool {
    let page = answer.page();
    let fails_alone = |path: &&str| {
        let fails = answer.status_at(path).is_some_and(is_server_error);
        fails && pages.answers.iter().any(|other| other.passes(path))
    };
    // Some check ports give the role's status at any path.
    let fails_readiness =
        !passes_any_path(pages) && offers::READINESS_PATHS.iter().any(fails_alone);
    let says_so = NOT_READY.contains(&String::from_utf8_lossy(&page.body));
    is_server_error(page.status) && (fails_readiness || says_so)
}

/// Applies the agent's own check with `rule` to the answers. It must find this leader, and no other.
fn verify(survey: &Survey, pages: &Pages, rule: Rule<'_>) -> Result<RolePlan, Unclear> {
    let mut comment = report::quote_answers(pages, &rule.fields);
    if rule
        .keys
        .get("replica")
        .is_some_and(replicas::excludes_zero)
    {
        comment.push(
            "A node that names 0 knows no leader. If a node has the ID 0, remove that number."
                .to_owned(),
        );
    }
    let role = RolePlan {
        comment,
        keys: rule.keys,
        last_resort: rule.last_resort,
        hides_cut_off: rule.hides_cut_off,
    };
    for (node, answer) in pages.answers.iter().enumerate() {
        let report = interpret(survey, &role, answer).ok_or(Unclear::Contradiction)?;
        if leads(&report) != (node == rule.leader) {
            return Err(Unclear::Contradiction);
        }
    }
    Ok(role)
}

/// Returns the result that the agent's check would have for this answer.
fn interpret(survey: &Survey, role: &RolePlan, answer: &Answer) -> Option<CheckReport> {
    let mut approach = survey.contact.approach.with("role", role.keys.clone());
    if let Some(condition) = role.last_resort.clone() {
        approach = approach.with_check_keys(toml! { last_resort = condition });
    }
    let pool = approach.pool(&answer.server).ok()?;
    Some(Interpreter::new(&pool, &pool.servers[0]).check_pages(&answer.pages))
}

/// Returns a remark if a node has answered with an error, which one look cannot tell from a slow start.
fn describe_failing_nodes(pages: &Pages, role: &RolePlan) -> Option<String> {
    let status = pages
        .statuses()
        .into_iter()
        .find(|&status| is_server_error(status))?;
    role.keys.get("follower_status")?;
    let is_role_in_body = role.keys.contains_key("path");
    if is_role_in_body {
        return Some(format!(
            "\nA follower gets no reads while it answers with status {status}. When all nodes are ready, \
             `lb init` may find a better test for them. If healthy followers keep this status, write \
             follower_status = {status}."
        ));
    }
    Some(format!(
        "\nThe status in follower_status is taken for that of a healthy follower. If a node with \
         status {status} is only starting, run `lb init` again when it is ready."
    ))
}

/// Returns the failure that shows the answers, the `problem`, and a file to complete.
fn explain(problem: &Unclear, outline: &str, pages: &Pages, fields: &[Field]) -> Failure {
    let quoted = report::fields_of_problem(problem, &pages.path, fields);
    let mut lines = report::quote_answers(pages, &quoted);
    if matches!(problem, Unclear::NoLeader | Unclear::Contradiction) {
        lines.extend(report::list_differences(&pages.answers, fields));
    }
    let alternative = match problem {
        Unclear::Readiness | Unclear::Loading => "If really only the leader passes, use this file",
        _ => "Otherwise, complete the last line of this file",
    };
    lines.push(format!("\nlb: {problem}. {alternative}:\n"));
    let file = outline.to_owned() + &report::role_to_complete(problem, &pages.path, fields);
    lines.extend(file.lines().map(|line| format!("    {line}")));
    Failure::Problems(lines)
}

/// Returns the file for a message: without `role`, comments and the password.
pub(super) fn outline(target: &Target, survey: &Survey) -> String {
    let mut pool = plain_pool(target, survey);
    if let Some(password) = &mut pool.access.password {
        *password = Password(HIDDEN.to_owned());
    }
    let text = single_balancer(pool, survey.network.clone()).to_string();
    let lines = text.split_inclusive('\n');
    lines
        .filter(|line| !line.starts_with(['#', '\n']))
        .collect()
}
