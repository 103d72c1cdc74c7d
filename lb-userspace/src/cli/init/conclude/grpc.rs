//! Decides whether gRPC's health service shows the leader of a Raft service.
//!
//! Most servers only report their health there. A wrong rule would send the writes to the node that has
//! started last, so it needs a SERVING node beside nodes that run and are NOT_SERVING.

use lb_config::toml_text::Writer;

use super::findings::Summary;
use super::refusal;
use super::status_page::{Proposal, outline};
use crate::cli::Failure;
use crate::cli::init::ask::{Health, Status, Survey};
use crate::cli::init::plan::RolePlan;
use crate::cli::init::target::Target;

/// The ways to give `lb` a role.
const ROLE_FIX: &str = "Let grpc.health.v1 report a service such as kv.Leader that is only SERVING \
    on the leader, and add --grpc-service kv.Leader. If another port has a page with the role, write \
    raft://HOST:PORT,HOST:PORT/PATH and --check-port PORT";

const FOLLOWERS_HINT: &str = "The other nodes get no reads while there is a leader, because a node that \
    starts or stops is NOT_SERVING, too. If they can serve reads, add --reads followers.";

/// Why the answers do not show the rule "only the leader is SERVING".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Doubt {
    NeedsLogin,
    UnknownService,
    AllServe,
    SeveralServe,
    NoneServes,
    TooFewAnswers,
}

impl Doubt {
    fn of(health: &Health) -> Option<Self> {
        let [serving, not_serving] = count_answers(health);
        Some(match (serving, not_serving) {
            (1, 2..) if 1 + not_serving == health.nodes.len() => return None,
            (0, 0) if health.count(Status::NeedsLogin) > 0 => Self::NeedsLogin,
            (0, 0) if health.count(Status::UnknownService) > 0 => Self::UnknownService,
            (2.., 0) => Self::AllServe,
            (2.., _) => Self::SeveralServe,
            (0, 1..) => Self::NoneServes,
            _ => Self::TooFewAnswers,
        })
    }

    /// Returns the cause and the fix.
    fn explain(self, target: &Target) -> String {
        match self {
            Self::NeedsLogin if target.access.has_secret() => {
                "the gRPC health service rejects the login; correct its file, or --token-header"
                    .to_owned()
            }
            Self::NeedsLogin => {
                "the gRPC health service needs a login; give --token-file FILE for a bearer \
                token, and also --token-header NAME for metadata with another name"
                    .to_owned()
            }
            Self::UnknownService => format!(
                "the nodes speak gRPC, but grpc.health.v1 has no status for this service. {ROLE_FIX}"
            ),
            Self::AllServe => format!(
                "all nodes that answer are SERVING, so grpc.health.v1 shows their health, but no leader. {ROLE_FIX}"
            ),
            Self::SeveralServe => {
                format!("several nodes are SERVING, which only the leader may be. {ROLE_FIX}")
            }
            Self::NoneServes => {
                "no node is SERVING; try again when there is a leader, or name its service with \
                --grpc-service NAME"
                    .to_owned()
            }
            Self::TooFewAnswers => {
                "one node must be SERVING, and all others, at least two, NOT_SERVING; start \
                all nodes, and name them in the URL"
                    .to_owned()
            }
        }
    }
}

fn count_answers(health: &Health) -> [usize; 2] {
    [Status::Serving, Status::NotServing].map(|status| health.count(status))
}

/// Returns the settings for the file.
///
/// # Errors
/// Lines that say why the answers name no leader, and what to do.
pub(super) fn propose(
    target: &Target,
    survey: &Survey,
    health: &Health,
) -> Result<Proposal, Failure> {
    let mut role = role_of(&target.with_grpc());
    // The nodes were then asked without a login, and with any certificate.
    let contact = &survey.contact;
    let tls_problem = contact.needs_ca.then(|| {
        let (node, why) = (&contact.server.line.address, &contact.report.detail);
        format!("the checks of {node} fail until --ca-file or --server-name is right: {why}")
    });
    if let Some(doubt) = Doubt::of(health) {
        let mut why = doubt.explain(target);
        match doubt {
            Doubt::NeedsLogin => why = tls_problem.unwrap_or(why),
            Doubt::AllServe => {
                why += ".\nIf each node accepts all calls, lb needs no leader: write a pool with check.type = \
                        \"grpc\" and without `system`, and a service with route = \"any\".";
            }
            Doubt::TooFewAnswers => {
                why += ". If you know that only the leader is SERVING, use this file:\n";
                let keys = Writer::format(&["pool", "db", "role"], &role.keys);
                let file = outline(target, survey) + &keys;
                why.extend(file.lines().map(|line| format!("\n    {line}")));
            }
            _ => {}
        }
        return Err(refusal(&quote_answers(health), &why));
    }
    role.comment = quote_answers(health);
    let mut remark = format!("\n{}", describe_assumption(health));
    if target.access.reads.is_none() && !target.access.fresh_reads {
        remark += &format!("\n{FOLLOWERS_HINT}");
        let offer =
            "With follower_status = \"NOT_SERVING\", the nodes with that answer get the reads.";
        role.comment.push(offer.to_owned());
    }
    if let Some(problem) = tls_problem.filter(|_| target.access.ca_file.is_some()) {
        remark += &format!("\n\nWith this file, {problem}.");
    }
    Ok(Proposal {
        role,
        roles: summarize(health),
        remark: Some(remark),
        ..Proposal::default()
    })
}

/// Returns the keys of `role` for a target with a gRPC service.
pub(super) fn role_of(target: &Target) -> RolePlan {
    let mut keys = target.role_keys();
    let has_followers = target.access.wants_followers();
    if has_followers {
        keys.insert("follower_status".to_owned(), "NOT_SERVING".into());
    }
    RolePlan {
        keys,
        hides_cut_off: has_followers,
        ..RolePlan::default()
    }
}

/// What `lb run URL` does with the answers.
#[derive(Debug, PartialEq, Eq)]
enum Start {
    /// It uses the rule.
    Now,
    /// It asks again, because nodes that are starting give these answers with any meaning of SERVING.
    Later,
    Never,
}

impl Start {
    /// A node that is down, or a leader that is cut off, must not prevent the start. With `is_named`, the
    /// operator has stated the rule.
    fn of(health: &Health, is_named: bool, has_secret: bool) -> Self {
        let [serving, not_serving] = count_answers(health);
        match Doubt::of(health) {
            _ if serving >= 3 => Self::Never,
            Some(Doubt::NeedsLogin) if !has_secret => Self::Never,
            _ if is_named || (1..=not_serving).contains(&serving) => Self::Now,
            Some(Doubt::UnknownService) => Self::Never,
            _ => Self::Later,
        }
    }

    fn for_target(target: &Target, health: &Health) -> Self {
        let access = &target.access;
        Self::of(health, access.grpc_service.is_some(), access.has_secret())
    }
}

/// Returns the lines for the log, if `lb run URL` has to ask the nodes again.
pub fn why_wait(target: &Target, health: &Health) -> Option<Vec<String>> {
    (Start::for_target(target, health) == Start::Later).then(|| {
        let mut lines = quote_answers(health);
        lines.push(
            "lb waits until one node is SERVING, and another one NOT_SERVING. If you know that only the leader \
             is SERVING, add --grpc-service ''"
                .to_owned(),
        );
        lines
    })
}

/// Checks that `lb run URL` can use the rule. Returns a warning if the answers do not confirm it.
pub(super) fn check_for_url(target: &Target, health: &Health) -> Result<Option<String>, Failure> {
    let Some(doubt) = Doubt::of(health) else {
        return Ok(None);
    };
    if Start::for_target(target, health) == Start::Never {
        return Err(refusal(&quote_answers(health), &doubt.explain(target)));
    }
    let [serving, not_serving] = count_answers(health);
    Ok(Some(format!(
        "the answers do not confirm that only the leader is SERVING: of {} nodes, {serving} answer SERVING, \
         and {not_serving} NOT_SERVING",
        health.nodes.len()
    )))
}

/// Returns the sentence with the rule.
pub(super) fn describe_assumption(health: &Health) -> String {
    format!(
        "lb assumes that in gRPC's health service, {} is only SERVING on the leader. If a follower can be \
         SERVING, too, this rule is wrong: select another service with --grpc-service NAME.",
        describe_service(health)
    )
}

/// Returns the answer of each node.
pub(super) fn summarize(health: &Health) -> Vec<Summary> {
    let nodes = health.nodes.iter();
    Vec::from_iter(nodes.map(|(node, _, text)| (node.clone(), text.clone())))
}

fn describe_service(health: &Health) -> String {
    match health.service.as_str() {
        "" => "the whole server".to_owned(),
        name => format!("the service {name}"),
    }
}

fn quote_answers(health: &Health) -> Vec<String> {
    let heading = format!(
        "The answers of gRPC's health service for {}:",
        describe_service(health)
    );
    let nodes = health.nodes.iter();
    let lines = nodes.map(|(node, _, text)| format!("  {node}: {text}"));
    [heading].into_iter().chain(lines).collect()
}

#[cfg(test)]
mod tests {
    use lb_config::Endpoint;

    use super::*;

    /// Returns nodes that are `S`erving, `N`ot serving, lack the service (`U`), need a `L`ogin, or fail.
    fn health(letters: &str) -> Health {
        let node = |letter| {
            let status = match letter {
                'S' => Status::Serving,
                'N' => Status::NotServing,
                'U' => Status::UnknownService,
                'L' => Status::NeedsLogin,
                _ => Status::Failed,
            };
            (Endpoint::parse("n:1", None).unwrap(), status, String::new())
        };
        Health {
            service: String::new(),
            nodes: letters.chars().map(node).collect(),
        }
    }

    #[test]
    fn a_file_needs_all_answers_and_a_url_needs_both_statuses() {
        use Start::{Later, Never, Now};
        for (letters, doubt, start, named_start) in [
            ("NSN", None, Now, Now),
            ("SN", Some(Doubt::TooFewAnswers), Now, Now),
            ("SNN-", Some(Doubt::TooFewAnswers), Now, Now),
            ("S--", Some(Doubt::TooFewAnswers), Later, Now),
            ("NNN", Some(Doubt::NoneServes), Later, Now),
            ("SS-", Some(Doubt::AllServe), Later, Now),
            ("SSS", Some(Doubt::AllServe), Never, Never),
            ("SSN", Some(Doubt::SeveralServe), Later, Now),
            ("SSNNN", Some(Doubt::SeveralServe), Now, Now),
            ("UUU", Some(Doubt::UnknownService), Never, Now),
            ("LLL", Some(Doubt::NeedsLogin), Never, Never),
        ] {
            let health = health(letters);
            let starts = [false, true].map(|is_named| Start::of(&health, is_named, false));
            assert_eq!(
                (Doubt::of(&health), starts),
                (doubt, [start, named_start]),
                "{letters}"
            );
        }
    }
}
