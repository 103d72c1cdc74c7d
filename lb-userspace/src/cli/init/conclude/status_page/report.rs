//! Quotes the answers of the nodes for the operator.

use std::sync::LazyLock;

use lb_config::secrets::{HIDDEN, hide_query};
use lb_config::toml_text::format_value;
use regex::Regex;

use super::claims::{is_leader_address, is_leader_name, is_own_name};
use super::fields::Field;
use super::rule::Unclear;
use super::vocabulary::{ROLE_KEY, SECRET_KEY};
use crate::cli::init::ask::{Answer, Pages};
use crate::cli::init::target::AccessOptions;

/// Maximum number of listed fields. A page with metrics has hundreds that differ.
const FIELDS_MAX: usize = 30;
/// Maximum length of a word or a number that is shown although its key is unknown.
const WORD_MAX: usize = 12;

const NO_DIFFERENCE: &str = "lb finds no value that differs between the nodes, and does not read lists. \
    It needs a page with the node's own role, or with the leader's address.";

/// Returns the fields that a message about `problem` quotes.
pub(super) fn fields_of_problem<'a>(
    problem: &Unclear,
    path: &str,
    fields: &'a [Field],
) -> Vec<&'a Field> {
    let is_about_address = matches!(problem, Unclear::SharedHost | Unclear::UnknownHost);
    let is_quoted = |field: &&Field| is_about_address && is_leader_address(path, field);
    fields.iter().filter(is_quoted).collect()
}

/// Returns why the page needs a login, and the options for it.
pub(super) fn ask_for_login(pages: &Pages, access: &AccessOptions) -> String {
    static HEADER: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r"(?i)\bx(-[a-z]{1,20}){1,5}\b").expect("the pattern is valid")
    });
    let path = hide_query(&pages.path);
    if let Some(header) = &access.token_header {
        return format!(
            "{path} rejects the key in the header {header}; correct that name, or the file"
        );
    }
    let body = pages
        .answers
        .first()
        .map(|answer| String::from_utf8_lossy(&answer.page().body));
    match body.as_deref().and_then(|body| HEADER.find(body)) {
        Some(header) => format!(
            "{path} needs a valid key, and its answer names a header; give --token-file FILE \
             --token-header {}",
            header.as_str()
        ),
        None => format!(
            "{path} needs a valid login; give --user and --password-file, or --token-file for a \
             bearer token; for a key in a header of its own, also give --token-header NAME"
        ),
    }
}

/// Returns a line for each node, with its status and its values in `fields`.
pub(super) fn quote_answers(pages: &Pages, fields: &[&Field]) -> Vec<String> {
    let heading = format!("The answers to GET {}:", hide_query(&pages.path));
    let answers = pages.answers.iter().enumerate().map(|(node, answer)| {
        let mut parts = vec![format!("status {}", answer.page().status)];
        parts.extend(fields.iter().map(|field| {
            let name = answer.quote(field.place.name());
            format!(
                "{name} is {}",
                answer.quote(field.value(node).unwrap_or("missing"))
            )
        }));
        format!("  {}: {}", answer.server.line.address, parts.join(", "))
    });
    let failures = pages.failures.iter();
    let failures = failures.map(|(server, why)| format!("  {server}: {why}"));
    [heading]
        .into_iter()
        .chain(answers)
        .chain(failures)
        .collect()
}

/// Returns the lines that list the fields with different values.
pub(super) fn list_differences(answers: &[Answer], fields: &[Field]) -> Vec<String> {
    let mut pages = answers.iter().map(Answer::page);
    if let Some(problem) = pages.find_map(|page| page.encoding_problem.as_ref()) {
        return vec![format!("lb cannot use the page: {problem}.")];
    }
    // In a text, any word is a key, so a key that only one node has may be a secret.
    let is_listed = |field: &&Field| {
        field.differs() && (field.is_json() || field.nodes_with(|_| true).len() > 1)
    };
    let mut differing = Vec::from_iter(fields.iter().filter(is_listed));
    if differing.is_empty() {
        return vec![NO_DIFFERENCE.to_owned()];
    }
    differing.sort_by_key(|field| !ROLE_KEY.contains(&field.keys));
    let mut lines = vec!["These fields differ:".to_owned()];
    for field in differing.iter().take(FIELDS_MAX) {
        let values = answers
            .iter()
            .enumerate()
            .map(|(node, answer)| match field.value(node) {
                Some(value) if may_be_secret(field, value) => HIDDEN.to_owned(),
                Some(value) => answer.quote(value),
                None => "missing".to_owned(),
            });
        let name = answers[0].quote(field.place.name());
        lines.push(format!("  {name}: {}", Vec::from_iter(values).join(", ")));
    }
    if differing.len() > FIELDS_MAX {
        lines.push(format!("  and {} more", differing.len() - FIELDS_MAX));
    }
    lines.extend(
        differing
            .iter()
            .find_map(|field| describe_missing_name(answers, field)),
    );
    lines
}

fn may_be_secret(field: &Field, value: &str) -> bool {
    let is_word = value.chars().all(char::is_alphabetic) || value.parse::<f64>().is_ok();
    let is_name = is_own_name(field) || is_leader_name(field);
    let is_harmless = is_name || is_word && value.len() <= WORD_MAX;
    SECRET_KEY.contains(&field.keys) || !is_harmless
}

fn describe_missing_name(answers: &[Answer], field: &Field) -> Option<String> {
    let mut nodes = answers.iter().zip(&field.values);
    let (answer, _) = nodes.find(|(answer, name)| answer.page().status == 200 && name.is_none())?;
    is_own_name(field).then(|| {
        format!(
            "{} has no name at {}, so lb cannot see when it leads. In hraftd, give -raddr an IP address.",
            answer.server.line.address,
            answer.quote(field.place.name())
        )
    })
}

/// Returns the table `role` with placeholders.
pub(super) fn role_to_complete(problem: &Unclear, path: &str, fields: &[Field]) -> String {
    let path = format_value(&hide_query(path).into());
    if matches!(problem, Unclear::Readiness | Unclear::Loading) {
        return format!("[pool.db.role]\nfollower_status = 503\nleader = {path}");
    }
    let condition = match fields.iter().any(Field::is_json) {
        true => r#"{ pointer = "/FIELD", equals = "VALUE ON THE LEADER" }"#,
        false => r#"{ body = "TEXT THAT ONLY THE LEADER SENDS" }"#,
    };
    format!("[pool.db.role]\npath = {path}\nfollower_status = 200\nleader = {condition}")
}
