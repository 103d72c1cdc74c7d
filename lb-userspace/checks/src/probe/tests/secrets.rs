//! Servers that repeat the secrets of a request, or answer with control characters.

use super::super::agent_check::AgentCheck;
use super::super::discover::MemberListRequest;
use super::super::member_hosts::MemberHosts;
use super::super::sentinel::SentinelWatch;
use super::super::watch::Watch;
use super::*;

/// Returns all messages about a server that sends `answer`, from all kinds of checks that `keys`
/// configure.
async fn messages(keys: &str, answer: &str) -> String {
    let address = server_with_answer(answer, AfterAnswer::Close).await;
    let text = format!(
        r#"service.s = {{ listen = "10.0.0.9:80", pool = "p", route = "any" }}
        [pool.p]
        server = [{{ name = "a", address = "10.0.0.1:80" }}]
        {keys}"#
    );
    let mut pool = Config::parse(&text).unwrap().pools.pop_first().unwrap().1;
    pool.servers[0].check_address = address;
    let peer = peer(&pool);
    let mut messages = check(&pool).await.detail;
    if !pool.check.agent.send.is_empty() {
        let report = AgentCheck::new(&pool, peer.clone()).run_once().await;
        messages += &format!("{report:?}");
    }
    if let Some(request) = MemberListRequest::new(&pool, &pool.servers[0], &peer, None) {
        messages += &request.run(&MemberHosts::default()).await.unwrap_err();
    }
    let (events, mut received) = mpsc::channel(1);
    let name = ("p".into(), "a".into());
    if let Some(watch) = Watch::new(&pool, &peer) {
        tokio::spawn(watch.run(name, events));
    } else if let Some(sentinels) = SentinelWatch::new(&pool, &peer, &MemberHosts::default()) {
        tokio::spawn(sentinels.run(name, events));
    } else {
        return messages;
    }
    format!("{messages}{:?}", received.recv().await)
}

#[tokio::test]
async fn messages_contain_no_secrets_and_no_control_characters() {
    let line = "-ERR hunter22 \u{202e}\r\n";
    let page = |status, body: &str| {
        let length = body.len();
        format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}")
    };
    let json = page(
        "200 OK",
        r#"{"role":"hunter22\u202e","members":[{"id":"hunter22\u202e"}]}"#,
    );
    let tcp = r#"check = { type = "tcp", send = "AUTH hunter22\r\n\r\n", expect = "role:" }"#;
    let conditions = r#"leader = { pointer = "/role", equals = "a" }, replica = { body = "xyz" }"#;
    let with_path =
        |path| format!(r#"check = {{ type = "http", path = "{path}", expect_body = "xyz" }}"#);
    for (keys, answer) in [
        (tcp.to_owned(), line),
        // The message ends within the secret.
        (tcp.to_owned(), &format!("{}hunter22", " ".repeat(75))),
        (
            format!("{tcp}\nrole = {{ {conditions}, sentinel = \"m\" }}"),
            line,
        ),
        (
            r#"check = { type = "tcp", agent_send = "hunter22\r\n\r\n" }"#.to_owned(),
            "hunter22 down #hunter22\n",
        ),
        (with_path("/?token=hunter22"), line),
        (with_path("/${env:LB_NOT_SET:-hunter22}"), &json),
        (
            with_path("/?token=hunter22")
                + "\ndiscover = { path = '/', name = '{/id}', address = '{/api}' }",
            &json,
        ),
        (
            r#"check = { type = "http" }
            role = { leader = "/a?key=hunter22", replica = "/b", watch = "/c?key=hunter22" }"#
                .to_owned(),
            &page("404 Not Found", ""),
        ),
        (
            format!(
                r#"check = {{ type = "http" }}
                role = {{ {conditions}, path = "/", post = '{{"password":"hunter22"}}' }}"#
            ),
            &json,
        ),
    ] {
        let messages = messages(&keys, answer).await;
        assert!(messages.contains('…'), "{keys}: {messages}");
        assert!(!messages.contains("hunt"), "{keys}: {messages}");
        assert!(!messages.contains('\u{202e}'), "{keys}: {messages}");
    }
}
