//! Turns a health check that only the leader passes into a role check: if it is the check of a
//! known program, or if the operator names its pool.

use lb_config::{CheckKind, Pattern, Route};

use super::model::{CheckRequest, Pool, Role, RoleQuery, SourceConfig};

/// The status and a part of the body of a response.
type Response = (u16, &'static str);

/// Pages of programs that elect their leader: the path, the leader's response, and a follower's.
const PAGES: [(&str, Response, Response); 4] = [
    // Vault and OpenBao.
    (
        "/v1/sys/health",
        (200, r#""initialized":true,"sealed":false,"standby":false"#),
        (429, r#""initialized":true,"sealed":false,"standby":true"#),
    ),
    (
        "/v1/sys/leader",
        (200, r#""is_self":true"#),
        (200, r#""is_self":false"#),
    ),
    // orchestrator.
    ("/api/leader-check", (200, "OK"), (404, "Not leader")),
    // YARN.
    (
        "/ws/v1/cluster/info",
        (200, r#""haState":"ACTIVE""#),
        (200, r#""haState":"STANDBY""#),
    ),
];

/// What the scripts of ClusterControl answer on the leader, and on a replica.
const BANNERS: (&[u8], &[u8]) = (b"master is running", b"slave is running");

/// Gives `pool` a role check if its check is known to find the leader, or `is_declared` to do so.
pub(super) fn convert(pool: &mut Pool, is_declared: bool) {
    let CheckRequest::Health(health) = &pool.check.request else {
        return;
    };
    let is_elected = tests_known_page(health);
    let replica = match health {
        CheckKind::Tcp {
            expect: Some(Pattern::Bytes(text)),
            ..
        } if text.ends_with(BANNERS.0) => Some(Pattern::Bytes(BANNERS.1.into())),
        _ => None,
    };
    if can_show_role(health) && (is_declared || is_elected || replica.is_some()) {
        pool.check.request = CheckRequest::Role {
            kind: RoleQuery::Leader {
                request: Box::new(health.clone()),
                replica,
                is_elected,
            },
            role: Role::Leader,
            health: health.clone(),
        };
    }
}

/// Returns true if `role` can express what the check expects.
pub(super) fn can_show_role(check: &CheckKind) -> bool {
    match check {
        CheckKind::Http { expect_status, .. } => expect_status.iter().any(|it| it.contains(200)),
        CheckKind::Tcp { expect, .. } => expect.is_some(),
        CheckKind::Grpc { .. } | CheckKind::Query { .. } => false,
    }
}

fn tests_known_page(check: &CheckKind) -> bool {
    let CheckKind::Http {
        path: Some(path),
        expect_status,
        expect_body,
        ..
    } = check
    else {
        return false;
    };
    let passes = |(status, body): Response| {
        expect_status.iter().any(|range| range.contains(status))
            && expect_body.iter().all(|it| it.matches(body.as_bytes()))
    };
    // A query can change the responses, as Vault's `standbyok` does, so the whole path must match.
    PAGES
        .into_iter()
        .any(|(known, leader, follower)| known == path && passes(leader) && !passes(follower))
}

/// Converts the pools with these `names` that their reader has not converted, and reports the names
/// without an effect.
pub(super) fn declare(names: &[String], source: &mut SourceConfig) {
    for name in names {
        let option = format!("--leader-check {name}");
        let Some(pool) = source.pools.iter_mut().find(|pool| pool.name == *name) else {
            source
                .notes
                .warn(1, option, "there is no pool with this name");
            continue;
        };
        convert(pool, true);
        if pool.route() != Route::Leader {
            let reason = "a leader check must expect a text or the status 200, and must not look \
                          for replicas. Set `system` or `role` in this pool. To use one server at \
                          a time, set `algorithm = \"first\"` and `failback = false`";
            source.notes.warn(pool.line, option, reason);
            continue;
        }
        let services = source.services.iter_mut();
        for service in services.filter(|it| it.pool == *name && it.route != Route::Leader) {
            service.route = Route::Leader;
            service.keys.on_change = None;
            (
                service.keys.algorithm,
                service.keys.affinity,
                service.keys.failback,
            ) = (None, None, None);
        }
    }
}

/// Returns a remark for a pool without roles whose check may look for a leader.
pub(super) fn describe_missing_roles(pool: &Pool) -> Option<String> {
    let CheckRequest::Health(check) = &pool.check.request else {
        return None;
    };
    (pool.servers.len() > 1 && pool.check.keys.last_resort_path.is_none() && can_show_role(check))
        .then(|| {
            format!(
                "No leader check was recognized, so each server that passes the check can get \
             clients. If only the leader passes it, add `--leader-check {}`.",
                pool.name
            )
        })
}
