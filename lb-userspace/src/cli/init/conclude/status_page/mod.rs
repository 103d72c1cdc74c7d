//! Compares the pages of the nodes of a Raft service, and derives the table `role`.

mod fields;
mod report;
mod rule;
#[cfg(test)]
mod tests;
mod vocabulary;

use fields::Field;
use lb_checks::probe::interpret::Interpreter;
use lb_config::Password;
use lb_config::secrets::{HIDDEN, hide_query};
use lb_engine::CheckReport;
use rule::{Rule, Unclear};

use super::findings::{self, Summary};
use super::{plain_pool, refusal, single_balancer};
use crate::cli::Failure;
use crate::cli::init::ask::{Answer, Pages, Survey, leads};
use crate::cli::init::plan::RolePlan;
use crate::cli::init::target::Target;

/// The path that only a replica answers with status 200, if the service has it.
pub const REPLICA_PATH: &str = "/replica";

/// The rule for a cluster.
#[derive(Default)]
pub(super) struct Proposal {
    pub role: RolePlan,
    /// What each node is by this rule.
    pub roles: Vec<Summary>,
}

/// Returns the rule that the `pages` show.
///
/// # Errors
/// Lines that say why the answers name no leader, and what to do.
pub(super) fn propose(
    target: &Target,
    survey: &Survey,
    pages: &Pages,
) -> Result<Proposal, Failure> {
    if survey.contact.needs_login() {
        let why = format!(
            "{} needs a valid login; give --user and --password-file, or --token-file",
            hide_query(&pages.path)
        );
        return Err(refusal(&findings::describe(target, survey, &[]), &why));
    }
    let answers = &pages.answers;
    if answers.len() < 2 {
        let why = "the answers of the leader and a follower are needed; start all nodes, and name \
                   them in the URL";
        return Err(refusal(&report::quote_answers(pages, &[]), why));
    }
    let statuses = Vec::from_iter(answers.iter().map(|answer| answer.page().status));
    let bodies = Vec::from_iter(answers.iter().map(|answer| &answer.page().body[..]));
    let fields = Field::all_of(&bodies);
    let rule = rule::find(&pages.path, &statuses, &fields);
    let proposal = rule.and_then(|rule| verify(survey, pages, rule));
    proposal.map_err(|problem| {
        let mut lines = report::quote_answers(pages, &[]);
        lines.extend(report::list_differences(answers, &fields));
        lines.push(format!(
            "\nlb: {problem}. During an election, try again. Otherwise, complete the last line of this file:\n"
        ));
        let file = outline(target, survey) + &report::role_to_complete(&pages.path, &fields);
        lines.extend(file.lines().map(|line| format!("    {line}")));
        Failure::Problems(lines)
    })
}

/// Applies the agent's own check with `rule` to the answers. It must find this leader, and no other.
fn verify(survey: &Survey, pages: &Pages, rule: Rule<'_>) -> Result<Proposal, Unclear> {
    let mut role = RolePlan {
        comment: report::quote_answers(pages, &rule.fields),
        keys: rule.keys,
    };
    let is_replica = |answer: &Answer| !answer.passes(&pages.path) && answer.passes(REPLICA_PATH);
    if role.keys["leader"].is_str() && pages.answers.iter().any(is_replica) {
        role.keys.remove("replica");
    }
    let mut roles = Vec::new();
    for (node, answer) in pages.answers.iter().enumerate() {
        let report = interpret(survey, &role, answer).ok_or(Unclear::Contradiction)?;
        if leads(&report) != (node == rule.leader) {
            return Err(Unclear::Contradiction);
        }
        let summary = answer.quote(&findings::summarize(&report));
        roles.push((answer.server.line.address.clone(), summary));
    }
    Ok(Proposal { role, roles })
}

fn interpret(survey: &Survey, role: &RolePlan, answer: &Answer) -> Option<CheckReport> {
    let approach = survey.contact.approach.with("role", role.keys.clone());
    let pool = approach.pool(&answer.server).ok()?;
    Some(Interpreter::new(&pool, &pool.servers[0]).check_pages(&answer.pages))
}

/// Returns the file for a message: without `role`, comments and the password.
fn outline(target: &Target, survey: &Survey) -> String {
    let mut pool = plain_pool(target, survey);
    if let Some(password) = &mut pool.access.password {
        *password = Password(HIDDEN.to_owned());
    }
    let text = single_balancer(pool, survey.network).to_string();
    let lines = text.split_inclusive('\n');
    lines
        .filter(|line| !line.starts_with(['#', '\n']))
        .collect()
}
