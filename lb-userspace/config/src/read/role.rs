//! Reads `role` of `[pool.NAME]`: how the servers report their role.

use toml::Spanned;
use toml::de::DeValue;

use super::check::parse_service;
use super::condition::{read_condition, read_extractor};
use crate::base::name::check_name;
use crate::model::{
    Check, CheckKind, Evidence, FollowerStatus, GrpcService, Protocol, ReplicaTest, RoleCheck,
    RolePage, RoleRequest, RoleSource, Sentinel,
};
use crate::parser::fields::Fields;
use crate::parser::value;

const ONLY_FOR_REDIS: &str = "only for Redis; set type = \"redis\" in check";

pub(super) fn read(mut fields: Fields<'_>, check: &Check) -> Option<RoleCheck> {
    let leader = fields.required_value("leader", "leader = \"/primary\"");
    let is_grpc = matches!(check.kind, CheckKind::Grpc { .. });
    let leader = leader.filter(|_| !is_grpc);
    let leader = leader.and_then(|_| read_test(&mut fields, "leader"));
    let replica = match fields.value("replica") {
        Some(_) if !is_grpc => read_test(&mut fields, "replica").map(Some),
        _ => Some(None),
    };
    let path = fields.read("path", value::path);
    let post = fields.read("post", value::json_text);
    let follower_status = match is_grpc {
        true => None,
        false => fields.read("follower_status", value::status_ranges),
    };
    let evidence = fields.read("evidence", value::word).unwrap_or_default();
    let disconnected = fields
        .table("disconnected", "disconnected")
        .and_then(read_condition);
    let term = read_extractor(&mut fields, "term");
    let leader_node = read_extractor(&mut fields, "leader_node");
    let node = read_extractor(&mut fields, "node");
    let lag = read_extractor(&mut fields, "lag");
    let position = read_extractor(&mut fields, "position");
    let max_lag = fields.read("max_lag", value::number(RoleCheck::LAG_RANGE));
    let watch = fields.read("watch", value::path);
    let sentinel = fields.read("sentinel", parse_sentinel).flatten();
    let tests = leader.zip(replica);
    let source = match check.kind {
        CheckKind::Tcp { .. } | CheckKind::Query { .. } => {
            tests.and_then(|tests| answer_source(&mut fields, check, tests))
        }
        CheckKind::Http { .. } => {
            tests.and_then(|tests| http_source(&mut fields, tests, path, post))
        }
        CheckKind::Grpc { .. } => grpc_source(&mut fields),
    };
    if let Some(source) = &source {
        check_follower_status(&mut fields, source, evidence);
    }
    fields.report_unknown_keys();
    Some(RoleCheck {
        source: source?,
        follower_status: follower_status.unwrap_or_default(),
        evidence,
        disconnected,
        term,
        leader_node,
        node,
        lag,
        position,
        max_lag,
        watch,
        sentinel,
        replica_tests: Vec::new(),
    })
}

/// Reports `follower_status` if it alone would make a replica of a server that can start as a stale
/// primary. Its next claim would look like an election.
fn check_follower_status(fields: &mut Fields<'_>, source: &RoleSource, evidence: Evidence) {
    let only_filters = match source {
        RoleSource::Paths { .. } | RoleSource::Services { .. } => false,
        // Without a page, the check sends no HTTP, which has been reported.
        RoleSource::Answer { page, replica, .. } => replica.is_some() || page.is_none(),
    };
    // The leader decision then takes such a follower for a server that only denies leading.
    let only_selects_readers =
        evidence == Evidence::Election && matches!(source, RoleSource::Paths { .. });
    if !only_filters && !only_selects_readers && evidence != Evidence::Raft {
        let reason = "needs evidence = \"raft\", because a stale primary can give the same status \
                      while it starts; remove it, and set replica";
        fields.report_unsupported_keys(&["follower_status"], reason);
    }
}

/// Reads a path, a condition, or a path with a condition.
pub(super) fn read_test(
    fields: &mut Fields<'_>,
    key: &'static str,
) -> Option<Spanned<ReplicaTest>> {
    let value = fields.value(key)?;
    let test = match value.get_ref() {
        DeValue::Table(_) => {
            let mut table = fields.subtable(value, key)?;
            if table.value("service").is_some() {
                let reason = "only in role, with type = \"grpc\" in check; remove it";
                table.report_unsupported_keys(&["service"], reason);
                return None;
            }
            let has_path = table.value("path").is_some();
            let path = table.read("path", value::path);
            let condition = read_condition(table)?;
            match path {
                Some(path) => ReplicaTest::Page(RolePage {
                    path,
                    condition: Some(condition),
                }),
                None if has_path => return None,
                None => ReplicaTest::Condition(condition),
            }
        }
        _ => ReplicaTest::Page(RolePage::new(&fields.read(key, value::path)?)),
    };
    Some(Spanned::new(value.span(), test))
}

/// Returns the source for a check in which the response to the check itself shows the role.
fn answer_source(
    fields: &mut Fields<'_>,
    check: &Check,
    (leader, replica): (Spanned<ReplicaTest>, Option<Spanned<ReplicaTest>>),
) -> Option<RoleSource> {
    let reason = "only allowed with an http check; set type = \"http\" in check";
    fields.report_unsupported_keys(&["path", "post", "watch", "follower_status"], reason);
    let condition = |key, test: Spanned<ReplicaTest>| {
        let span = test.span();
        match test.into_inner() {
            ReplicaTest::Condition(condition) => Some(condition),
            ReplicaTest::Page(_) => {
                let reason = format!(
                    "{key}: a path needs an http check; set type = \"http\" in check, or write \
                     {key} = {{ body = \"…\" }}"
                );
                fields.report(&span, reason);
                None
            }
        }
    };
    let leader = condition("leader", leader);
    let replica = replica.map_or(Some(None), |test| condition("replica", test).map(Some));
    if check
        .kind
        .protocol()
        .is_some_and(|protocol| protocol != Protocol::Redis)
    {
        fields.report_unsupported_keys(&["sentinel"], ONLY_FOR_REDIS);
    }
    let (leader, replica) = leader.zip(replica)?;
    if matches!(check.kind, CheckKind::Tcp { expect: None, .. }) {
        let reason = "role: without expect, the tcp check does not wait for a response; in check, \
                      set send to the request and expect to the end of the response";
        fields.report(fields.span(), reason);
    }
    Some(RoleSource::Answer {
        page: None,
        leader,
        replica,
    })
}

fn http_source(
    fields: &mut Fields<'_>,
    (leader, replica): (Spanned<ReplicaTest>, Option<Spanned<ReplicaTest>>),
    page: Option<String>,
    post: Option<String>,
) -> Option<RoleSource> {
    fields.report_unsupported_keys(&["sentinel"], ONLY_FOR_REDIS);
    let replica_span = replica.as_ref().map_or(leader.span(), Spanned::span);
    let (replica_page, replica_condition) = match replica.map(Spanned::into_inner) {
        Some(ReplicaTest::Page(page)) => (Some(page), None),
        Some(ReplicaTest::Condition(condition)) => (None, Some(condition)),
        None => (None, None),
    };
    match (leader.into_inner(), replica_page, replica_condition) {
        (ReplicaTest::Page(leader), replica, None) => {
            let reason = "not used if leader and replica are paths; remove this key, or make them \
                          conditions: leader = { body = \"…\" }";
            fields.report_unsupported_keys(&["path", "post"], reason);
            if Some(&leader) == replica.as_ref() {
                let reason = "replica: the same as leader; write another path or condition";
                fields.report(&replica_span, reason);
            }
            Some(RoleSource::Paths { leader, replica })
        }
        (ReplicaTest::Condition(leader), None, replica) => {
            if fields.value("path").is_none() {
                let reason = "role: leader is a condition, but no path is requested; \
                              add path = \"/status\"";
                fields.report(fields.span(), reason);
            }
            if Some(&leader) == replica.as_ref() {
                let reason = "replica: the same as leader; write another condition";
                fields.report(&replica_span, reason);
            }
            Some(RoleSource::Answer {
                page: Some(RoleRequest { path: page?, post }),
                leader,
                replica,
            })
        }
        _ => {
            let reason = "replica: not the same kind as leader; write a path for both, or a \
                          condition for both";
            fields.report(&replica_span, reason);
            None
        }
    }
}

fn grpc_source(fields: &mut Fields<'_>) -> Option<RoleSource> {
    let reason = "not allowed with a grpc check; remove it";
    fields.report_unsupported_keys(&["path", "post", "watch"], reason);
    fields.report_unsupported_keys(&["sentinel"], ONLY_FOR_REDIS);
    let follower_status = fields.read("follower_status", |value| {
        let status = value::word::<FollowerStatus>(value);
        status.map_err(|_| "a grpc check has no other status; write \"NOT_SERVING\"".to_owned())
    });
    let leader = read_service(fields, "leader")?;
    let replica = read_service(fields, "replica");
    if replica.as_ref() == Some(&leader) {
        let reason = "the same as leader; name another service, or write follower_status = \
                      \"NOT_SERVING\" instead";
        fields.report_unsupported_keys(&["replica"], reason);
    }
    Some(RoleSource::Services {
        leader,
        replica,
        follower_status,
    })
}

/// Reads `key = { service = "NAME" }`.
fn read_service(fields: &mut Fields<'_>, key: &'static str) -> Option<GrpcService> {
    let value = fields.value(key)?;
    if value.get_ref().get("service").is_none() {
        let reason = format!(
            "{key}: a grpc check asks which service is SERVING; write role.{key} = {{ service = \
             \"NAME\" }}, with \"\" for the whole server"
        );
        fields.report(&value.span(), reason);
        return None;
    }
    let mut table = fields.subtable(value, key)?;
    let service = table.read("service", parse_service);
    table.report_unknown_keys();
    service.map(|service| GrpcService { service })
}

fn parse_sentinel(value: &DeValue<'_>) -> Result<Option<Sentinel>, String> {
    if let DeValue::Boolean(is_used) = value {
        return Ok(is_used.then_some(Sentinel::IfPresent));
    }
    let name = check_name(value::text(value)?)?;
    Ok(Some(Sentinel::Named(name.to_owned())))
}
