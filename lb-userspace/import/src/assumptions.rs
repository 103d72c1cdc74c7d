//! Explains the rules that `lb import` adds on a guess, and what to write if the guess is wrong.

use lb_config::{CheckKind, Route};

use super::model::{CheckRequest, Pool, Role, RoleQuery, Service};
use super::systems;

/// Returns the comments for a pool with these services. `has_system` is true if the pool is written
/// with `system`, so that its keys are removed with `false`.
pub(super) fn describe(pool: &Pool, services: &[&Service], has_system: bool) -> Vec<String> {
    let CheckRequest::Role { kind, health, .. } = &pool.check.request else {
        return Vec::new();
    };
    let remove = |key: &str| match has_system {
        true => format!("write `{key} = false`"),
        false => format!("remove `{key}`"),
    };
    let has_route = |route| services.iter().any(|service| service.route == route);
    let uses_leader = has_route(Route::Leader) || has_route(Route::ReplicasFirst);
    let leader_path = match kind {
        RoleQuery::Pages { leader, .. } => {
            let path = leader.as_deref();
            let path = path.unwrap_or(systems::patroni_path(Role::Leader));
            // A query can contain a token, which must not appear in a comment.
            path.split('?').next()
        }
        _ => None,
    };
    let mut comments = Vec::new();
    if has_route(Route::Leader) {
        let test = match leader_path {
            Some(path) => format!("add `path = \"{path}\"` to `check`"),
            None if matches!(health, CheckKind::Http { .. }) => {
                "move the test of `leader` to `check`".to_owned()
            }
            None => "add the condition of `leader` to `check` as `expect`".to_owned(),
        };
        comments.push(format!(
            "Assumed: the check looks for one leader. If several servers pass it, at most one gets \
             new connections. To use all of them, {test}, {}, and write `route = \"any\"`.",
            remove("role")
        ));
    }
    let is_patroni = pool.check.assumes_patroni();
    if let Some(path) = leader_path.filter(|_| is_patroni && uses_leader) {
        comments.push(format!(
            "Assumed from the check's port: the servers run Patroni. Clients are refused unless \
             the leader also reports its role in JSON. For another program, write \
             `leader = \"{path}\"` in `role`."
        ));
    }
    if services.iter().any(|service| service.replica.is_some()) {
        comments.push(format!(
            "Assumed from the check's port: as with Patroni, a server that passes `replica` of a \
             service also passes `{}`. For another program, write a pool for each path.",
            systems::patroni_path(Role::Replica)
        ));
    }
    let term = match kind {
        RoleQuery::Mongo => Some(("the election's number", "a new `rs.initiate()`")),
        _ if is_patroni => Some(("the timeline", "`pg_upgrade` or a new `initdb`")),
        _ => None,
    };
    if let Some((term, restart)) = term.filter(|_| uses_leader) {
        comments.push(format!(
            "Added: {term} is the `term`, so that an old leader gets no writes. After {restart}, \
             run `lb accept {}/SERVER` if the former leader does not return. To accept every \
             leader, {} in `role`.",
            pool.name,
            remove("term")
        ));
    }
    comments
}
