//! Messages about answers without a role.

use lb_config::{Condition, Expected, JsonTest, RoleRequest, RoleSource};

use super::*;

/// The start of an answer without a role is often not the part that explains the problem.
#[tokio::test]
async fn an_answer_without_a_role_is_described_by_the_checked_values() {
    let json = |pointer: &str, expected| {
        let pointer = pointer.into();
        Condition::Json(JsonTest { pointer, expected })
    };
    let state = |word: &str| json("/raft/state", Expected::OneOf(vec![word.into()]));
    let learner = json("/learner", Expected::OneOf(vec!["true".into()]));
    let has_other_leader = json("/leader", Expected::DiffersFrom("/id".into()));
    let consul = (state("Leader"), state("Follower"));
    let etcd = (
        json("/leader", Expected::SameAs("/id".into())),
        Condition::Unless {
            condition: Box::new(has_other_leader),
            unless: Box::new(learner),
        },
    );
    let table: [(_, &[Page], _); 4] = [
        (
            &consul,
            &[(
                "GET /s ",
                "200 OK",
                "",
                r#"{"a":1,"raft":{"state":"Candidate"}}"#,
            )],
            r#"replica: /raft/state is "Candidate""#,
        ),
        (
            &consul,
            &[("GET /s ", "403 Forbidden", "", "ACL not found")],
            r#"replica: "ACL not found""#,
        ),
        (
            &etcd,
            &[(
                "GET /s ",
                "200 OK",
                "",
                r#"{"id":"2","leader":"1","learner":true}"#,
            )],
            r#"replica: /leader is "1", /learner is true"#,
        ),
        (
            &etcd,
            &[(
                "GET /s ",
                "400 Bad Request",
                "",
                r#"{"error":"user name is empty"}"#,
            )],
            r#"replica: /leader is missing in "{"error":"user name is empty"}""#,
        ),
    ];
    for ((leader, replica), answers, shown) in table {
        let role = RoleCheck {
            source: RoleSource::Answer {
                page: Some(RoleRequest {
                    path: "/s".into(),
                    post: None,
                }),
                leader: leader.clone(),
                replica: Some(replica.clone()),
            },
            ..RoleCheck::from_paths("/", "/")
        };
        let address = pages(answers, AfterAnswer::Hang).await;
        let report = check(&pool(address, CheckKind::http_get(None), Some(role))).await;
        assert!(report.detail.ends_with(shown), "{report:?}");
    }
}

#[tokio::test]
async fn a_refused_request_and_a_compressed_body_are_explained() {
    const PAGES: &[Page] = &[
        ("GET /health ", "400 Bad Request", "", "Invalid SNI\n"),
        ("GET /primary ", "200 OK", "Content-Encoding: gzip\r\n", "x"),
    ];
    let address = pages(PAGES, AfterAnswer::Close).await;
    let report = check_path(address).await;
    assert_eq!(
        report.detail,
        "400 Bad Request at /health (\"Invalid SNI\")"
    );
    // The status is enough for this role.
    let report = check_role(address).await;
    assert!(report.outcome.passed(), "{report:?}");
    assert!(report.detail.contains("compressed with gzip"), "{report:?}");
}
