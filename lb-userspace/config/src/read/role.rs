//! Reads `role` of `[pool.NAME]`: how the servers report their role.

use std::ops::RangeInclusive;

use toml::Spanned;
use toml::de::DeValue;

use super::condition::{read_condition, read_extractor};
use crate::base::name::check_name;
use crate::model::{Check, CheckKind, Condition, RoleCheck, RolePage, RoleRequest, RoleSource};
use crate::parser::fields::Fields;
use crate::parser::value;

/// Allowed values of `max_lag`. The unit depends on the servers: entries, bytes or seconds.
const LAG_RANGE: RangeInclusive<u64> = 0..=1 << 53;

/// The value of `leader` or `replica`.
enum RoleTest {
    /// A path that returns status 200.
    Page(RolePage),
    /// A condition on the single response that is used for both roles.
    Condition(Condition),
}

pub(super) fn read(mut fields: Fields<'_>, check: &Check) -> Option<RoleCheck> {
    let leader = read_role_test(&mut fields, "leader", "leader = \"/primary\"");
    let replica = read_role_test(&mut fields, "replica", "replica = \"/replica\"");
    let path = fields.read("path", value::path);
    let post = fields.read("post", parse_json_text);
    let term = read_extractor(&mut fields, "term");
    let leader_node = read_extractor(&mut fields, "leader_node");
    let node = read_extractor(&mut fields, "node");
    let lag = read_extractor(&mut fields, "lag");
    let max_lag = fields.read("max_lag", value::number(LAG_RANGE));
    let watch = fields.read("watch", value::path);
    let sentinel = fields.read("sentinel", |value| {
        value::text(value).and_then(check_name).map(str::to_owned)
    });
    let source = leader.zip(replica).and_then(|tests| match check.kind {
        CheckKind::Tcp { .. } => tcp_source(&mut fields, check, tests),
        CheckKind::Http { .. } => http_source(&mut fields, tests, path, post),
    });
    fields.report_unknown_keys();
    Some(RoleCheck {
        source: source?,
        term,
        leader_node,
        node,
        lag,
        max_lag,
        watch,
        sentinel,
    })
}

fn read_role_test(
    fields: &mut Fields<'_>,
    key: &'static str,
    fix: &str,
) -> Option<Spanned<RoleTest>> {
    let value = fields.required_value(key, fix)?;
    let test = match value.get_ref() {
        DeValue::Table(_) => {
            let mut table = fields.subtable(value, key)?;
            let has_path = table.value("path").is_some();
            let path = table.read("path", value::path);
            let condition = read_condition(table)?;
            match path {
                Some(path) => RoleTest::Page(RolePage {
                    path,
                    condition: Some(condition),
                }),
                None if has_path => return None,
                None => RoleTest::Condition(condition),
            }
        }
        _ => RoleTest::Page(RolePage::new(&fields.read(key, value::path)?)),
    };
    Some(Spanned::new(value.span(), test))
}

fn tcp_source(
    fields: &mut Fields<'_>,
    check: &Check,
    (leader, replica): (Spanned<RoleTest>, Spanned<RoleTest>),
) -> Option<RoleSource> {
    let reason = "only allowed with an http check; set type = \"http\" in check";
    fields.report_unsupported_keys(&["path", "post", "watch"], reason);
    let mut conditions = Vec::new();
    for (key, test) in [("leader", leader), ("replica", replica)] {
        let span = test.span();
        match test.into_inner() {
            RoleTest::Condition(condition) => conditions.push(condition),
            RoleTest::Page(_) => {
                let reason = format!(
                    "{key}: a path needs an http check; set type = \"http\" in check, or write \
                     {key} = {{ body = \"…\" }}"
                );
                fields.report(&span, reason);
            }
        }
    }
    let CheckKind::Tcp { expect, .. } = &check.kind else {
        return None;
    };
    let [leader, replica] = <[Condition; 2]>::try_from(conditions).ok()?;
    if expect.is_none() {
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
    (leader, replica): (Spanned<RoleTest>, Spanned<RoleTest>),
    page: Option<String>,
    post: Option<String>,
) -> Option<RoleSource> {
    let reason = "only for Redis, which needs a tcp check; set type = \"tcp\" in check";
    fields.report_unsupported_keys(&["sentinel"], reason);
    let replica_span = replica.span();
    match (leader.into_inner(), replica.into_inner()) {
        (RoleTest::Page(leader), RoleTest::Page(replica)) => {
            let reason = "not used if leader and replica are paths; remove this key, or make them \
                          conditions: leader = { body = \"…\" }";
            fields.report_unsupported_keys(&["path", "post"], reason);
            if leader == replica {
                let reason = "replica: the same as leader; write another path or condition";
                fields.report(&replica_span, reason);
            }
            Some(RoleSource::Paths { leader, replica })
        }
        (RoleTest::Condition(leader), RoleTest::Condition(replica)) => {
            if fields.value("path").is_none() {
                let reason = "role: leader and replica are conditions, but no path is requested; \
                              add path = \"/status\"";
                fields.report(fields.span(), reason);
            }
            if leader == replica {
                let reason = "replica: the same as leader; write another condition";
                fields.report(&replica_span, reason);
            }
            Some(RoleSource::Answer {
                page: Some(RoleRequest { path: page?, post }),
                leader,
                replica,
            })
        }
        (RoleTest::Page(_), RoleTest::Condition(_))
        | (RoleTest::Condition(_), RoleTest::Page(_)) => {
            let reason = "replica: not the same kind as leader; write a path for both, or a \
                          condition for both";
            fields.report(&replica_span, reason);
            None
        }
    }
}

/// Parses the JSON body of a POST request. The error does not quote the body, which may contain a
/// password.
fn parse_json_text(value: &DeValue<'_>) -> Result<String, String> {
    let text = value::text(value)?;
    match serde_json::from_str::<serde_json::Value>(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(error) => Err(format!(
            "the text is not valid JSON: {error}; write for example \"{{}}\""
        )),
    }
}
