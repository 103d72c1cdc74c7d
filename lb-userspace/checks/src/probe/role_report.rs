//! Reads what an answer says about the server's role: term, node ID, leader and lag.
//!
//! If the configuration does not say where to find these values, two formats are recognized: the
//! JSON fields `id`, `term`, `leader` and `lag`, and the headers `X-Raft-Node`, `X-Raft-Term`,
//! `X-Raft-Leader` and `X-Raft-Lag`. All of them are optional.

use hyper::HeaderMap;
use lb_config::{Condition, Evidence, Extractor, ParsedResponse, ReplicaTest, RoleCheck};
use lb_engine::{Outcome, Role, RoleReport};
use serde_json::Value;

use super::check::CheckResult;
use super::peer::Peer;
use super::term;

/// Reads term, node ID, leader and lag from the answer. Returns them in a report with `role`.
pub fn parse(
    peer: &Peer,
    check: &RoleCheck,
    role: Role,
    headers: &HeaderMap,
    answer: &ParsedResponse<'_>,
) -> RoleReport {
    let header = |name: &str| {
        let value = headers.get(name)?.to_str().ok()?.trim();
        (!value.is_empty()).then(|| value.to_owned())
    };
    let read_field = |extractor: &Option<Extractor>, field: &str, name: &str| match extractor {
        Some(extractor) => extractor.extract(answer),
        None => answer
            .field(field)
            .and_then(node_name)
            .or_else(|| header(name)),
    };
    let read_number = |extractor: &Option<Extractor>, field: &str, name: &str| match extractor {
        Some(extractor) => extractor.extract_number(answer),
        None => read_field(&None, field, name),
    };
    let term_text = read_number(&check.term, "term", "x-raft-term");
    let term_text = term_text.filter(|text| !text.trim().is_empty());
    let term = term_text.as_deref().and_then(term::parse);
    let position = (check.position.as_ref())
        .and_then(|extractor| term::parse(&extractor.extract_number(answer)?));
    let is_disconnected = (check.disconnected.as_ref()).is_some_and(|it| it.matches(answer));
    // A former primary that starts has the same role, but not yet this state.
    let runs_as_replica = check.evidence == Evidence::Lock
        && answer.field("role").is_some_and(|role| role == "replica")
        && answer
            .field("state")
            .is_some_and(|state| state == "running");
    RoleReport {
        role,
        term,
        has_both_roles: false,
        may_follow: false,
        is_error: false,
        fails_check_path: false,
        is_disconnected,
        // Patroni has this field after `patronictl pause`.
        is_in_maintenance: check.evidence == Evidence::Lock
            && answer.field("pause") == Some(&Value::Bool(true)),
        runs_as_replica,
        // Patroni's tag.
        is_withdrawn: runs_as_replica
            && !is_disconnected
            && answer
                .field("tags")
                .and_then(|tags| tags.get("noloadbalance"))
                .is_some_and(|it| it != false),
        unreadable_term: term_text
            .filter(|_| term.is_none())
            .map(|text| peer.excerpt(&text)),
        leader: read_field(&check.leader_node, "leader", "x-raft-leader"),
        node_id: read_field(&check.node, "id", "x-raft-node"),
        lag: read_number(&check.lag, "lag", "x-raft-lag").and_then(|text| parse_lag(&text)),
        position,
        // No field is guessed, because the numbers of Raft libraries can be ahead of the data.
        applied: match check.position {
            Some(_) => position,
            None => header("x-raft-last-applied").and_then(|text| term::parse(&text)),
        },
        passed_tests: (check.replica_tests.iter())
            .filter(|test| match &***test {
                ReplicaTest::Condition(test) => role == Role::Replica && test.matches(answer),
                ReplicaTest::Page(_) => false,
            })
            .cloned()
            .collect(),
    }
}

/// Returns a lag without its fraction.
fn parse_lag(text: &str) -> Option<u64> {
    let lag = text.trim().parse::<f64>().ok()?;
    (lag >= 0.0).then_some(lag as u64)
}

/// Returns the role that an answer reports.
pub fn find_role(
    check: &RoleCheck,
    (leader, replica): (&Condition, Option<&Condition>),
    answer: &ParsedResponse<'_>,
) -> Role {
    match (
        leader.matches(answer),
        replica.is_some_and(|it| it.matches(answer)),
    ) {
        (true, false) => Role::Leader,
        // The engine decides, because it knows the other servers.
        (true, true) if check.evidence == Evidence::Claim => Role::Leader,
        (false, true) => Role::Replica,
        (false, false) | (true, true) => Role::Unknown,
    }
}

/// Describes for the operator why the answer does not meet `condition`.
pub fn describe_mismatch(
    peer: &Peer,
    condition: &Condition,
    answer: &ParsedResponse<'_>,
) -> String {
    match condition.deciding_pointer(answer) {
        Some(pointer) => value_at(peer, pointer, answer.json()),
        None => "its answer does not match".to_owned(),
    }
}

/// Describes an answer that reports neither leader nor replica. Returns the values that the
/// conditions check. If a value is missing, also returns the start of the answer, which may explain
/// why.
pub fn describe_missing_role(
    peer: &Peer,
    (leader, replica): (&Condition, Option<&Condition>),
    answer: &ParsedResponse<'_>,
) -> String {
    let replica = replica.unwrap_or(leader);
    if let Some(text) = leader
        .excluding_text(answer)
        .or(replica.excluding_text(answer))
    {
        return format!("it has {}", peer.excerpt(&String::from_utf8_lossy(text)));
    }
    let answer_start = peer.quote(answer.bytes);
    let mut pointers = [leader, replica]
        .map(|condition| condition.deciding_pointer(answer))
        .to_vec();
    pointers.dedup();
    let pointers: Vec<&str> = pointers.into_iter().flatten().collect();
    if pointers.is_empty() || !answer.json().is_object() {
        return answer_start;
    }
    let values = pointers
        .iter()
        .map(|pointer| value_at(peer, pointer, answer.json()));
    let values = values.collect::<Vec<_>>().join(", ");
    match pointers
        .iter()
        .all(|pointer| answer.json().pointer(pointer).is_some())
    {
        true => values,
        false => format!("{values} in {answer_start}"),
    }
}

/// Returns for example `/role is "replica"`.
fn value_at(peer: &Peer, pointer: &str, json: &Value) -> String {
    let found = json
        .pointer(pointer)
        .map(|found| peer.excerpt(&found.to_string()));
    let pointer = peer.redact_setting(pointer);
    format!("{pointer} is {}", found.as_deref().unwrap_or("missing"))
}

/// Returns a node ID. Some clusters use numbers, others use names.
fn node_name(value: &Value) -> Option<String> {
    match value {
        Value::Number(number) => Some(number.to_string()),
        Value::String(text) if !text.is_empty() => Some(text.clone()),
        _ => None,
    }
}

/// Determines the role by the answer. `name` is how the result's description refers to the answer,
/// such as `200 OK at /status`.
pub fn evaluate(
    peer: &Peer,
    check: &RoleCheck,
    conditions: (&Condition, Option<&Condition>),
    name: &str,
    headers: &HeaderMap,
    answer: &ParsedResponse<'_>,
) -> (RoleReport, CheckResult) {
    let role = find_role(check, conditions, answer);
    let role_result = match role {
        Role::Leader | Role::Replica => {
            (Outcome::Answered, format!("{name} reports the role {role}"))
        }
        Role::Unknown => {
            let missing_role = describe_missing_role(peer, conditions, answer);
            let detail = format!("{name} reports neither leader nor replica: {missing_role}");
            (Outcome::UnexpectedContent, detail)
        }
    };
    let report = RoleReport {
        has_both_roles: role == Role::Leader && conditions.1.is_some_and(|it| it.matches(answer)),
        may_follow: role == Role::Unknown && conditions.1.is_none(),
        ..parse(peer, check, role, headers, answer)
    };
    (report, role_result)
}

#[cfg(test)]
mod tests {
    use hyper::header::{HeaderName, HeaderValue};
    use lb_config::Regex;

    use super::*;

    fn headers(headers: &[Field]) -> HeaderMap {
        let parse_header = |&(name, value)| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        };
        headers.iter().map(parse_header).collect()
    }

    fn role_report(term: Option<u64>, leader: Option<&str>, node_id: Option<&str>) -> RoleReport {
        let (leader, node_id) = (leader.map(str::to_owned), node_id.map(str::to_owned));
        RoleReport {
            role: Role::Replica,
            term,
            leader,
            node_id,
            ..RoleReport::default()
        }
    }

    /// Name of the case, headers, body, and expected report.
    type Row<'a> = (&'a str, &'a [Field], &'a str, RoleReport);
    type Field = (&'static str, &'static str);

    #[test]
    fn role_reports_are_read_from_json_and_headers() {
        let raft = [
            ("x-raft-node", "2"),
            ("x-raft-term", "7"),
            ("x-raft-leader", "1"),
        ];
        let table: &[Row] = &[
            ("nothing", &[], "", role_report(None, None, None)),
            (
                "headers",
                &raft,
                "",
                role_report(Some(7), Some("1"), Some("2")),
            ),
            (
                "numbers",
                &[],
                r#"{"id":2,"term":7,"leader":1}"#,
                role_report(Some(7), Some("1"), Some("2")),
            ),
            (
                "words",
                &[],
                r#"{"id":"n2","term":"7","leader":"n1"}"#,
                role_report(Some(7), Some("n1"), Some("n2")),
            ),
            (
                "an escaped key",
                &[],
                r#"{"t\u0065rm":7}"#,
                role_report(Some(7), None, None),
            ),
            (
                "names in other places",
                &[],
                r#"{"terms":1,"role":"leader","disk":{"id":3},"term" : 7}"#,
                role_report(Some(7), None, None),
            ),
            (
                "no leader",
                &[],
                r#"{"id":2,"term":7,"leader":null}"#,
                role_report(Some(7), None, Some("2")),
            ),
            (
                "the body takes precedence over the headers",
                &raft,
                r#"{"term":8}"#,
                role_report(Some(8), Some("1"), Some("2")),
            ),
            (
                "nonsense",
                &[("x-raft-term", "-1")],
                r#"{"id":{},"term":1.5,"leader":[]}"#,
                RoleReport {
                    unreadable_term: Some("1.5".into()),
                    ..role_report(None, None, None)
                },
            ),
            ("no JSON", &[], "<html>", role_report(None, None, None)),
            (
                "JSON, but no object",
                &[],
                "[1, 2]",
                role_report(None, None, None),
            ),
            (
                "Patroni",
                &[],
                r#"{"state":"running","role":"replica","timeline":3,"patroni":{"version":"3.0","name":"pg2"}}"#,
                role_report(None, None, None),
            ),
        ];
        for (case_name, fields, body, expected) in table {
            let check = RoleCheck::from_paths("/primary", "/replica");
            assert_eq!(parse_answer(&check, fields, body), *expected, "{case_name}");
        }
    }

    fn parse_answer(check: &RoleCheck, fields: &[Field], body: &str) -> RoleReport {
        let answer = ParsedResponse::parse(body.as_bytes());
        let peer = Peer::plain(([10, 0, 0, 11], 80).into());
        parse(&peer, check, Role::Replica, &headers(fields), &answer)
    }

    #[test]
    fn a_configured_location_disables_the_default_ones() {
        let pointer = |text: &str| Some(Extractor::Pointer(text.into()));
        let check = RoleCheck {
            term: pointer("/timeline"),
            node: pointer("/patroni/name"),
            lag: pointer("/replication/lag"),
            ..RoleCheck::from_paths("/primary", "/replica")
        };
        let body = r#"{"term":9,"timeline":3,"patroni":{"name":"pg2"},"replication":{"lag":"12"}}"#;
        let report = parse_answer(&check, &[("x-raft-term", "8")], body);
        assert_eq!((report.term, report.lag), (Some(3), Some(12)));
        assert_eq!(report.node_id.as_deref(), Some("pg2"));
        let invalid = parse_answer(&check, &[], r#"{"timeline":[3]}"#);
        assert_eq!(
            (invalid.term, invalid.unreadable_term.as_deref()),
            (None, Some("[3]"))
        );
        let without_term = parse_answer(&check, &[("x-raft-term", "8")], r#"{"term":9}"#);
        assert_eq!(
            without_term.term, None,
            "the default locations must not be used if the configured one is missing"
        );
    }

    /// `lb init` writes such expressions for metrics.
    #[test]
    fn a_number_with_an_exponent_is_read_whole() {
        let digits_after = |key| Regex::new(&format!("{key} ([0-9]+)")).unwrap();
        let check = RoleCheck {
            term: Some(Extractor::Regex(digits_after("term"))),
            lag: Some(Extractor::Regex(digits_after("lag"))),
            ..RoleCheck::from_paths("/primary", "/replica")
        };
        for (body, term, lag) in [
            ("term 1.2e+06\nlag 3e+06\n", 1_200_000, 3_000_000),
            ("term 999999\nlag 5.1e-05\n", 999_999, 0),
            ("term 7.0\nlag 2.5\n", 7, 2),
        ] {
            let report = parse_answer(&check, &[], body);
            assert_eq!((report.term, report.lag), (Some(term), Some(lag)), "{body}");
        }
    }

    /// ZooKeeper's term is the upper half of its hexadecimal `Zxid`.
    #[test]
    fn hexadecimal_terms_are_read_with_and_without_the_0x_prefix() {
        for regex in [
            "Zxid: 0x([0-9a-f]+)[0-9a-f]{8}",
            "Zxid: (0x[0-9a-f]+)[0-9a-f]{8}",
        ] {
            let check = RoleCheck {
                term: Some(Extractor::Regex(Regex::new(regex).unwrap())),
                ..RoleCheck::from_paths("/primary", "/replica")
            };
            for election in 1..=33 {
                let answer = format!("Zxid: {:#x}\nMode: leader\n", (election << 32) + 5_u64);
                let report = parse_answer(&check, &[], &answer);
                assert_eq!(
                    (report.term, report.unreadable_term),
                    (Some(election), None),
                    "{answer}"
                );
            }
        }
    }
}
