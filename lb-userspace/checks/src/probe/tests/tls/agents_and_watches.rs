//! Agent checks, watches and member lists over TLS.

use lb_engine::{AgentReport, Share, WatchReport};

use super::*;
use crate::probe::agent_check::AgentCheck;
use crate::probe::discover::MemberListRequest;
use crate::probe::member_hosts::MemberHosts;
use crate::probe::watch::Watch;

/// Returns a response with this body.
fn page(body: &str) -> &'static str {
    let length = body.len();
    format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}").leak()
}

#[tokio::test]
async fn agent_checks_work_over_tls() {
    let directory = tempdir().unwrap();
    let authority = Authority::new("ours");
    let server = start_tls_server(&authority.issue(&["127.0.0.1"]), None, "50%\n").await;
    let mut pool = pool(server.address, CheckKind::CONNECT, None);
    pool.check.timeout = TEST_TIMEOUT;
    pool.check.interval = TEST_TIMEOUT;
    pool.check.agent.send = b"n1?\n\n".to_vec();
    pool.check.agent.tls = Some(trust_ca_file(authority.file(directory.path())));
    pool.servers[0].agent_address = Some(server.address);
    let run_check = async |pool: &Pool| {
        let peer = PoolCredentials::new(pool).to_agent(&pool.servers[0], ports());
        AgentCheck::new(pool, peer.unwrap()).run_once().await
    };
    let expected = AgentReport {
        share: Some(Share::Percent(50)),
        ..AgentReport::default()
    };
    assert_eq!(run_check(&pool).await, Ok(expected));
    let other_authority = Authority::new("theirs");
    pool.check.agent.tls = Some(trust_ca_file(other_authority.file(directory.path())));
    let error = run_check(&pool).await.unwrap_err();
    assert!(
        error.starts_with("the responder: the issuer of its certificate is not trusted"),
        "{error}"
    );
}

#[tokio::test]
async fn watches_and_member_lists_use_tls_and_headers() {
    let directory = tempdir().unwrap();
    let authority = Authority::new("ours");
    let identity = authority.issue(&["127.0.0.1"]);
    let line = "{\"role\":\"leader\",\"term\":5}\n";
    let watch_server = start_tls_server(&identity, None, page(line)).await;
    let mut role = roles();
    role.watch = Some("/watch".into());
    let mut pool = tls_pool(
        watch_server.address,
        trust_ca_file(authority.file(directory.path())),
    );
    pool.role = Some(role);
    pool.check.headers = vec![header("authorization", token(directory.path(), "secret"))];
    let (events, mut event_receiver) = mpsc::channel(16);
    let watch = Watch::new(&pool, &peer(&pool)).unwrap();
    let watch = tokio::spawn(watch.run(("kv".into(), "n1".into()), events));
    let event = tokio::time::timeout(TEST_TIMEOUT, event_receiver.recv())
        .await
        .unwrap();
    let role_report = RoleReport {
        role: Role::Leader,
        term: Some(5),
        ..RoleReport::default()
    };
    match event {
        Some(Event::Watched { report, .. }) => assert_eq!(report, WatchReport::Role(role_report)),
        other => panic!("{other:?}"),
    }
    watch.abort();

    let address = "10.0.0.11:8081";
    let members = format!(
        r#"{{ "members": [{{ "id": 1, "api": "{address}", "health": "10.0.0.11:10001" }}] }}"#
    );
    let list_server = start_tls_server(&identity, None, page(&members)).await;
    pool.discover = sample_config().pools["kv"].discover.clone();
    pool.servers[0].address = address.parse().unwrap();
    pool.servers[0].check_address = list_server.address;
    let list_request = MemberListRequest::new(&pool, &pool.servers[0], &peer(&pool), None).unwrap();
    let members = list_request
        .run(&MemberHosts::default())
        .await
        .unwrap()
        .members;
    assert_eq!(members[0].name, "n1".into());

    for server in [watch_server, list_server] {
        let request = server.requests.lock().unwrap().remove(0);
        let line = "authorization: Bearer secret\r\n";
        assert!(request.contains(line), "{request}");
    }
}
