//! The calls of a gRPC health check: its own service, and those for the roles.

mod channel;
mod health;

pub use channel::{Channel, starts_with_frame};
use health::{Answer, Status};
use lb_config::{RoleCheck, RoleSource};
use lb_engine::{Outcome, Role, RoleReport};

use super::check::{CheckResult, Findings};
use super::peer::Peer;
use super::{followers, role_report};

/// Makes the calls of a check, and evaluates the answers.
///
/// # Errors
/// The result of a check whose connection has failed, or whose server speaks no gRPC.
pub async fn run(
    peer: &Peer,
    (service, role_check): (Option<&str>, Option<&RoleCheck>),
    channel: &mut Channel,
    found: &mut Findings,
) -> Result<CheckResult, CheckResult> {
    let mut result = (Outcome::Answered, String::new());
    if let Some(service) = service {
        let answer = health::check(peer, channel, service).await?;
        found.read(peer, &peer.parse(&answer.to_json()));
        result = answer.result(peer);
    }
    let Some(check) = role_check else {
        return Ok(found.conclude(result));
    };
    // The engine must learn that a leader has lost its role, even if the check fails anyway.
    let role_result = find_role(peer, channel, check, found).await?;
    if let Some(report) = &mut found.role {
        report.fails_check_path = !result.0.passed();
    }
    Ok(match result.0.passed() {
        true => role_result,
        false => result,
    })
}

/// Asks for the leader's service, and then for that of the replicas.
async fn find_role(
    peer: &Peer,
    channel: &mut Channel,
    check: &RoleCheck,
    found: &mut Findings,
) -> Result<CheckResult, CheckResult> {
    let RoleSource::Services {
        leader, replica, ..
    } = &check.source
    else {
        return Ok((Outcome::Answered, String::new()));
    };
    // An earlier attempt on a kept connection may have set this.
    found.http_status = None;
    let answer = health::check(peer, channel, &leader.service).await?;
    let mut result = answer.result(peer);
    match answer.status {
        Status::Serving => {
            found.role = Some(read_report(peer, check, Role::Leader, &answer, found));
            return Ok(result);
        }
        Status::NotServing => {}
        // An error says nothing about the role.
        _ => return Ok(result),
    }
    found.denial = Some(result.1.clone());
    found.role = Some(RoleReport {
        may_follow: replica.is_none(),
        ..read_report(peer, check, Role::Unknown, &answer, found)
    });
    if let Some(replica) = replica {
        let answer = health::check(peer, channel, &replica.service).await?;
        let (outcome, detail) = answer.result(peer);
        if answer.status == Status::Serving {
            found.role = Some(read_report(peer, check, Role::Replica, &answer, found));
            return Ok((outcome, detail));
        }
        result = (outcome, format!("{}, {detail}", result.1));
    }
    found.http_status = Some(followers::UNAVAILABLE);
    Ok(followers::classify(check, result, found))
}

/// Like [`ask_for_role`](super::http_check::ask_for_role) of an HTTP check.
///
/// # Errors
/// See [`run`].
pub async fn ask_for_role(
    peer: &Peer,
    (check, expected): (&RoleCheck, Role),
    channel: &mut Channel,
    found: &mut Findings,
) -> Result<bool, CheckResult> {
    let RoleSource::Services {
        leader, replica, ..
    } = &check.source
    else {
        return Ok(false);
    };
    let (service, role) = match replica.as_ref().filter(|_| expected == Role::Replica) {
        Some(replica) => (replica, Role::Replica),
        None => (leader, Role::Leader),
    };
    let answer = health::check(peer, channel, &service.service).await?;
    let role = match answer.status {
        Status::Serving => role,
        Status::NotServing => Role::Unknown,
        Status::Other(_) => return Ok(false),
    };
    found.role = Some(read_report(peer, check, role, &answer, found));
    Ok(role != Role::Unknown || replica.is_none())
}

/// Reads the identity, the term and the other optional values from the metadata of an answer.
fn read_report(
    peer: &Peer,
    check: &RoleCheck,
    role: Role,
    answer: &Answer<'_>,
    found: &mut Findings,
) -> RoleReport {
    let json = answer.to_json();
    let content = peer.parse(&json);
    found.read(peer, &content);
    role_report::parse(peer, check, role, &answer.metadata, &content)
}
