//! The requests of an HTTP health check: its own path, the role, and the tests for replicas.

use std::sync::Arc;

use hyper::StatusCode;
use lb_config::{
    CheckKind, Condition, Evidence, JsonTest, Method, Pattern, ReplicaTest, RoleCheck, RolePage,
    RoleRequest, RoleSource, StatusRange,
};
use lb_engine::{Outcome, Role, RoleReport};
use serde_json::Value as Json;

use super::check::{CheckResult, Findings};
use super::http::{BODY_MAX, Request, RequestError, Response, Session};
use super::peer::Peer;
use super::{followers, role_report};

/// Gets the responses of one server.
pub trait Client {
    /// Sends a request.
    async fn send(&mut self, request: Request<'_>) -> Result<Response, RequestError>;
}

impl Client for Session<'_> {
    async fn send(&mut self, request: Request<'_>) -> Result<Response, RequestError> {
        Session::send(self, request).await
    }
}

/// Sends the HTTP requests of a check and evaluates the responses.
pub async fn run(
    peer: &Peer,
    settings: (&CheckKind, Option<&RoleCheck>),
    session: &mut impl Client,
    found: &mut Findings,
) -> Result<CheckResult, RequestError> {
    let result = check_path_and_role(peer, settings, session, found).await?;
    match found.last_resort_page().filter(|_| !result.0.passed()) {
        Some(page) => {
            found.is_last_resort = passes(peer, session, &page).await?;
            Ok(found.conclude(result))
        }
        None => Ok(result),
    }
}

async fn check_path_and_role(
    peer: &Peer,
    (kind, role_check): (&CheckKind, Option<&RoleCheck>),
    session: &mut impl Client,
    found: &mut Findings,
) -> Result<CheckResult, RequestError> {
    let mut result = (Outcome::Answered, String::new());
    if let CheckKind::Http {
        method,
        path: Some(path),
        expect_status,
        expect_body,
        json,
    } = kind
    {
        let request = Request {
            method: match method {
                Method::Get => &hyper::Method::GET,
                Method::Head => &hyper::Method::HEAD,
                Method::Options => &hyper::Method::OPTIONS,
            },
            is_last: role_check.is_none(),
            needs_body: expect_body.is_some() || json.is_some() || found.needs_identity(),
            ..Request::get(path)
        };
        let expected = (expect_body.as_ref(), json.as_ref());
        let answer = session.send(request).await?;
        result = check_page(peer, path, &answer, expect_status, expected);
        if found.needs_identity() {
            found.read(peer, &peer.parse(&answer.body));
        }
        found.http_status = (!result.0.passed()).then_some(answer.status.as_u16());
    }
    let Some(check) = role_check else {
        return Ok(result);
    };
    let (outcome, detail) = match &check.source {
        RoleSource::Paths { leader, replica } => {
            // The leader's path decides if a server passes both.
            let replica = replica.iter().map(|page| (page, Role::Replica));
            let pages = Vec::from_iter([(leader, Role::Leader)].into_iter().chain(replica));
            find_first_role(peer, session, check, &pages, found).await?
        }
        RoleSource::Answer {
            page: Some(page),
            leader,
            replica,
        } => {
            find_role_by_answer(
                peer,
                session,
                check,
                page,
                (leader, replica.as_ref()),
                found,
            )
            .await?
        }
        RoleSource::Answer { page: None, .. } | RoleSource::Services { .. } => return Ok(result),
    };
    let (outcome, detail) = followers::classify(check, (outcome, detail), found);
    if let Some(report) = found
        .role
        .as_mut()
        .filter(|report| report.role == Role::Replica)
    {
        add_passed_pages(peer, session, check, report).await?;
    }
    if let Some(report) = &mut found.role {
        report.fails_check_path = !result.0.passed();
    }
    // The role is requested even if the request to the check path failed, because the engine
    // must always learn that a leader has lost its role.
    Ok(if result.0.passed() {
        (outcome, detail)
    } else {
        result
    })
}

/// Sends the one request of a check that shows whether the server has the `expected` role. Returns false if
/// the server fails it. A follower passes if nothing can show more than that it does not lead.
pub async fn ask_for_role(
    peer: &Peer,
    (check, expected): (&RoleCheck, Role),
    session: &mut impl Client,
    found: &mut Findings,
) -> Result<bool, RequestError> {
    let result = match &check.source {
        RoleSource::Paths { leader, replica } => {
            let page = match replica.as_ref().filter(|_| expected == Role::Replica) {
                Some(replica) => (replica, Role::Replica),
                None => (leader, Role::Leader),
            };
            find_first_role(peer, session, check, &[page], found).await?
        }
        RoleSource::Answer {
            page: Some(page),
            leader,
            replica,
        } => {
            let conditions = (leader, replica.as_ref());
            find_role_by_answer(peer, session, check, page, conditions, found).await?
        }
        RoleSource::Answer { page: None, .. } | RoleSource::Services { .. } => return Ok(false),
    };
    Ok(result.0.passed() || !check.finds_replicas())
}

fn check_page(
    peer: &Peer,
    path: &str,
    answer: &Response,
    expected_status: &[StatusRange],
    (expected_body, expected_json): (Option<&Pattern>, Option<&JsonTest>),
) -> CheckResult {
    let status_text = describe_status(peer, path, answer);
    let status = answer.status.as_u16();
    if !expected_status.iter().any(|range| range.contains(status)) {
        return (Outcome::UnexpectedStatus, status_text);
    }
    let failed = |what: String| {
        (
            Outcome::UnexpectedContent,
            format!("{status_text}, but {what}"),
        )
    };
    if let Some(pattern) = expected_body
        && !pattern.matches(&answer.body)
    {
        let body = peer.quote(&answer.body);
        return failed(format!(
            "the body does not contain the expected text: {body}"
        ));
    }
    if let Some(test) = expected_json {
        match serde_json::from_slice::<Json>(&answer.body) {
            Err(_) => {
                let body = peer.quote(&answer.body);
                return failed(format!("the body is not JSON: {body}"));
            }
            Ok(json) if !test.matches(&json) => {
                let found = json.pointer(&test.pointer);
                let found = found.map_or("missing".to_owned(), |found| {
                    peer.excerpt(&found.to_string())
                });
                return failed(format!("{} is {found}", peer.redact_setting(&test.pointer)));
            }
            Ok(_) => {}
        }
    }
    (Outcome::Answered, status_text)
}

/// Requests the `pages` until one returns status 200 and meets its condition, if it has one.
async fn find_first_role(
    peer: &Peer,
    session: &mut impl Client,
    check: &RoleCheck,
    pages: &[(&RolePage, Role)],
    found: &mut Findings,
) -> Result<CheckResult, RequestError> {
    let (mut failure_details, mut first_status) = (Vec::new(), None);
    for &(page, page_role) in pages {
        let RolePage {
            path,
            condition: required_condition,
        } = page;
        let request = Request {
            is_last: (page_role == Role::Replica || !check.finds_replicas())
                && check.replica_tests.is_empty(),
            ..Request::get(path)
        };
        let answer = session.send(request).await?;
        let answer_content = peer.parse(&answer.body);
        let required_condition = required_condition
            .as_ref()
            .filter(|_| answer.status == StatusCode::OK);
        let unmet_condition =
            required_condition.filter(|condition| !condition.matches(&answer_content));
        // Without elections, `follower_status` says that a stale primary may pass this page, too.
        let only_selects_readers = page_role == Role::Replica
            && check.has_follower_status()
            && check.evidence != Evidence::Raft;
        let is_unfit =
            only_selects_readers && first_status.is_some_and(|it| !check.is_follower_status(it));
        let has_role = answer.status == StatusCode::OK && unmet_condition.is_none() && !is_unfit;
        let reported_role = if has_role { page_role } else { Role::Unknown };
        found.read(peer, &answer_content);
        let lacks_path = page_role == Role::Replica && answer.status.is_client_error();
        let report =
            role_report::parse(peer, check, reported_role, &answer.headers, &answer_content);
        let earlier = found.role.as_ref().filter(|_| lacks_path);
        found.role = Some(RoleReport {
            may_follow: lacks_path
                || !has_role && !check.finds_replicas()
                || has_role && only_selects_readers,
            applied: report.applied.or(earlier.and_then(|it| it.applied)),
            ..report
        });
        let status_text = describe_status(peer, path, &answer);
        if has_role {
            return Ok((Outcome::Answered, status_text));
        }
        first_status.get_or_insert(answer.status.as_u16());
        found.denial.get_or_insert_with(|| match unmet_condition {
            Some(condition) => role_report::describe_mismatch(peer, condition, &answer_content),
            None => format!(
                "{} at {}",
                answer.status.as_u16(),
                peer.redact_setting(path)
            ),
        });
        failure_details.push(match unmet_condition {
            Some(condition) => format!(
                "{status_text}, but {}",
                role_report::describe_mismatch(peer, condition, &answer_content)
            ),
            None => status_text,
        });
    }
    found.http_status = found.http_status.or(first_status);
    Ok((Outcome::UnexpectedStatus, failure_details.join(", ")))
}

/// Determines the role by conditions on one response.
async fn find_role_by_answer(
    peer: &Peer,
    session: &mut impl Client,
    check: &RoleCheck,
    page: &RoleRequest,
    conditions: (&Condition, Option<&Condition>),
    found: &mut Findings,
) -> Result<CheckResult, RequestError> {
    let answer = session.send(Request::configured(page)).await?;
    let (name, answer_content) = (
        describe_status(peer, &page.path, &answer),
        peer.parse(&answer.body),
    );
    let (mut report, mut result) = role_report::evaluate(
        peer,
        check,
        conditions,
        &name,
        &answer.headers,
        &answer_content,
    );
    let is_unfit = report.role == Role::Replica
        && !check.follower_status.is_empty()
        && !check.is_follower_status(answer.status.as_u16());
    if is_unfit {
        // It follows, but may still load its data.
        report = RoleReport {
            may_follow: true,
            ..role_report::parse(peer, check, Role::Unknown, &answer.headers, &answer_content)
        };
        let detail = format!("{name}, which is not in role.follower_status");
        result = (Outcome::UnexpectedStatus, detail);
        found.denial = Some(name);
    }
    found.read(peer, &answer_content);
    found.role = Some(report);
    if !result.0.passed() {
        found.http_status.get_or_insert(answer.status.as_u16());
        let describe = || role_report::describe_mismatch(peer, conditions.0, &answer_content);
        found.denial.get_or_insert_with(describe);
    }
    Ok(result)
}

/// Returns for example `503 Service Unavailable at /primary`.
fn describe_status(peer: &Peer, path: &str, answer: &Response) -> String {
    let status = format!("{} at {}", answer.status, peer.redact_setting(path));
    let body = answer.body.trim_ascii();
    match answer.encoding_problem(peer) {
        Some(problem) => format!("{status} ({problem})"),
        None if answer.truncated => format!("{status} (only its first {BODY_MAX} bytes are read)"),
        // Only the server can say what is wrong with the request.
        None if answer.status == StatusCode::BAD_REQUEST && !body.is_empty() => {
            format!("{status} ({})", peer.quote(body))
        }
        None => status,
    }
}

/// Requests the paths that services have in `replica`, and adds the passed tests to `report`.
async fn add_passed_pages(
    peer: &Peer,
    session: &mut impl Client,
    check: &RoleCheck,
    report: &mut RoleReport,
) -> Result<(), RequestError> {
    for test in &check.replica_tests {
        if let ReplicaTest::Page(page) = &**test
            && passes(peer, session, page).await?
        {
            report.passed_tests.push(Arc::clone(test));
        }
    }
    Ok(())
}

async fn passes(
    peer: &Peer,
    session: &mut impl Client,
    page: &RolePage,
) -> Result<bool, RequestError> {
    let request = Request {
        is_last: false,
        ..Request::get(&page.path)
    };
    let answer = session.send(request).await?;
    let matches = |condition: &Condition| condition.matches(&peer.parse(&answer.body));
    Ok(answer.status == StatusCode::OK && page.condition.as_ref().is_none_or(matches))
}
