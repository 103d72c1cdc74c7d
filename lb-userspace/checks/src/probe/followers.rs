//! Decides what becomes of a node that answers its HTTP or gRPC check, but neither leads nor passes the
//! test for replicas.

use lb_config::{Evidence, RoleCheck, RoleSource};
use lb_engine::{Outcome, Role};

use super::check::{CheckResult, Findings};

/// The status with which a healthy node says that it is not the leader, or knows none.
pub const UNAVAILABLE: u16 = 503;

/// Returns the result of the check, in which such a node is a replica, the last resort, or has failed.
/// `result` is that of the request for the role.
pub fn classify(check: &RoleCheck, result: CheckResult, found: &mut Findings) -> CheckResult {
    let (Some(status), Some(report)) = (found.http_status, &mut found.role) else {
        return found.conclude(result);
    };
    let has_follower_status = match check.uses_grpc() {
        true => check.has_follower_status(),
        false => check.is_follower_status(status),
    };
    let is_raft = check.evidence == Evidence::Raft;
    if report.may_follow && has_follower_status && (is_raft || !check.finds_replicas()) {
        // It may be a candidate, whose term must not depose a leader.
        (report.role, report.term) = (Role::Replica, None);
        let denial = found.denial.as_deref().unwrap_or_default();
        return (Outcome::Answered, format!("follower ({denial})"));
    }
    if !is_raft {
        return found.conclude(result);
    }
    if report.may_follow {
        // It is healthy, but nothing shows that its data is fit for reads.
        found.is_last_resort |= matches!(status, 200 | UNAVAILABLE);
    } else if has_status_and_condition(check) && !found.has_last_resort_condition() {
        // It knows no leader. In an election, that is true of all nodes, and reads have to go on.
        found.is_last_resort |= has_follower_status || status == UNAVAILABLE;
    }
    found.conclude(result)
}

/// Returns true if a replica needs both `follower_status` and a condition. A path for replicas is the
/// node's own judgment, which `lb` does not soften.
fn has_status_and_condition(check: &RoleCheck) -> bool {
    !check.follower_status.is_empty() && matches!(check.source, RoleSource::Answer { .. })
}
