//! `lb init raft://HOSTS/PATH`: compares the nodes' answers at that path, and derives the table `role`.

mod fields;
mod report;
mod rule;
#[cfg(test)]
mod tests;
mod vocabulary;

use fields::Field;
use futures_util::future::join_all;
use lb_checks::probe::inspect::{Inspector, Page};
use lb_config::secrets::hide_query;
use lb_config::text::printable_lines;
use toml::Table;

use super::detect::{Approach, Cluster, Resolved};
use super::file::ConfigText;
use super::members;

/// The table `role` for a cluster.
pub(super) struct Proposal {
    pub role: Table,
    /// Lines that say what each node has answered.
    pub quotes: Vec<String>,
}

/// A node that has answered.
struct Answer {
    server: Resolved,
    inspector: Inspector,
    page: Page,
}

/// Asks each server of `cluster` for `path`.
///
/// # Errors
/// Lines that say why the answers name no leader, and what to do.
pub(super) async fn propose(cluster: &Cluster<'_>, path: &str) -> Result<Proposal, Vec<String>> {
    let shown_path = hide_query(path);
    if cluster.needs_login {
        let problem = format!(
            "lb: {shown_path} needs a valid login; give --user and --password-file, or --token-file"
        );
        return Err(cluster
            .findings
            .iter()
            .map(|line| printable_lines(line))
            .chain([problem])
            .collect());
    }
    let (answers, failures) = ask_all(cluster, path).await;
    let quote = |fields: &[&Field]| {
        let heading = vec![format!("The answers to GET {shown_path}:")];
        [
            heading,
            report::quote_answers(&answers, fields),
            failures.clone(),
        ]
        .concat()
    };
    if answers.len() < 2 {
        let problem = "lb: the answers of the leader and a follower are needed; start all nodes, and name them in the URL";
        return Err([quote(&[]), vec![problem.to_owned()]].concat());
    }
    let statuses = Vec::from_iter(answers.iter().map(|answer| answer.page.status));
    let bodies = Vec::from_iter(answers.iter().map(|answer| &answer.page.body[..]));
    let fields = Field::all_of(&bodies);
    let problem = match rule::find(path, &statuses, &fields) {
        Ok(rule) if selects_only(cluster, &rule.keys, &answers[rule.leader]).await => {
            let (mut role, quotes) = (rule.keys, quote(&rule.fields));
            if role["leader"].is_str() && has_replica_path(cluster, &answers).await {
                role.remove("replica");
            }
            return Ok(Proposal { role, quotes });
        }
        Ok(_) => rule::Unclear::Contradiction,
        Err(problem) => problem,
    };
    let mut lines = quote(&[]);
    lines.extend(report::list_differences(&answers, &fields));
    lines.push(format!(
        "\nlb: {problem}. During an election, try again. Otherwise, complete the last line of this file:\n"
    ));
    let file = ConfigText::of(cluster).outline() + &report::role_to_complete(path, &fields);
    lines.extend(file.lines().map(|line| format!("    {line}")));
    Err(lines)
}

/// Returns the answers, and a line for each server without one.
async fn ask_all(cluster: &Cluster<'_>, path: &str) -> (Vec<Answer>, Vec<String>) {
    let requests = cluster
        .resolved
        .iter()
        .map(|server| ask(&cluster.approach, server.clone(), path));
    let (mut answers, mut failures) = (Vec::new(), Vec::new());
    for (server, result) in cluster.resolved.iter().zip(join_all(requests).await) {
        match result {
            Ok(answer) => answers.push(answer),
            Err(why) => failures.push(format!("  {}: {why}", server.line.address)),
        }
    }
    (answers, failures)
}

async fn ask(approach: &Approach, server: Resolved, path: &str) -> Result<Answer, String> {
    let inspector = approach.inspector(&server)?;
    let page = inspector.page(path).await?;
    Ok(Answer {
        server,
        inspector,
        page,
    })
}

/// Returns true if the agent's own check with `role` finds this leader, and no other.
async fn selects_only(cluster: &Cluster<'_>, role: &Table, leader: &Answer) -> bool {
    let mut approach = cluster.approach.clone();
    approach.keys.insert("role".to_owned(), role.clone().into());
    let claimants = members::find_claimants(&approach, &cluster.resolved).await;
    matches!(claimants[..], [only] if only.address == leader.server.address)
}

/// Returns true if a follower passes the system's path for replicas.
async fn has_replica_path(cluster: &Cluster<'_>, answers: &[Answer]) -> bool {
    let path = cluster.system.pool_default(&["role", "replica"]);
    let Some(path) = path.and_then(toml::Value::as_str) else {
        return false;
    };
    let followers = answers.iter().filter(|answer| answer.page.status != 200);
    let pages = join_all(followers.map(|answer| answer.inspector.page(path))).await;
    pages.iter().flatten().any(|page| page.status == 200)
}
