//! What operators see of a connection with HTTP/2, and what they do with it.

use super::super::flows::{ADMIN, reset_server, wait_for_rows};
use super::super::log::{TRACE_ID, TRACEPARENT, reload_log};
use super::*;

#[test]
fn a_reset_of_a_server_ends_its_streams_and_a_reset_of_the_client_ends_the_connection() {
    let (servers, agent) = cluster::<2>(&(keys() + ADMIN));
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        assert_eq!(nodes.server_of(&client, WRITE).await, 0);
        wait_for_rows(&agent, &[], &["idle"]);

        let (write, _at_leader) = (client.call(WRITE), nodes.next().await);
        let (_read, mut at_replica) = (client.call(READ), nodes.next().await);
        let (_other_read, _also_at_replica) = (client.call(READ), nodes.next().await);
        let rows = ["established n1", "established n2", "established n2"];
        let flows = wait_for_rows(&agent, &[], &rows);
        assert_eq!((flows.connections(), flows.clients[0].connections), (1, 1));
        assert!(agent.lb(&["flows"]).contains("1 connection in 3 rows"));

        reset_server(&agent, "n1");
        assert!(status(write).await.starts_with("14 lb:"));
        wait_for_rows(&agent, &[], &rows[1..]);

        let address = flows.flows[0].client;
        let output = agent.lb(&["reset", "127.0.0.1"]);
        assert_eq!(output, format!("{address}: reset, service s\n"));
        assert!(client.connection.await.unwrap().unwrap_err().is_io());
        let _ = poll_fn(|context| at_replica.respond.poll_reset(context)).await;
        wait_for_rows(&agent, &[], &[]);

        let idle = Client::new(&agent).await;
        assert_eq!(nodes.server_of(&idle, WRITE).await, 0);
        wait_for_rows(&agent, &[], &["idle"]);
        agent.lb(&["reset", "127.0.0.1"]);
        assert!(idle.connection.await.unwrap().unwrap_err().is_io());
    });
}

#[test]
fn the_log_has_the_ids_and_the_named_headers_of_a_call() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    reload_log(&agent, "format = 'json', headers = ['Host', 'X-Tenant']");
    run(async {
        let stream = connect(agent.address());
        let address = stream.local_addr().unwrap();
        let (client, mut nodes) = (Client::on(stream).await, Nodes::new(&servers));
        let fields = [
            ("x-request-id", "order-4711"),
            ("traceparent", TRACEPARENT),
            ("x-tenant", "a\"b"),
        ];
        let response = client.call_with(WRITE, &fields);
        nodes.next().await.succeed().await;
        assert_eq!(status(response).await, "0");
        let line = agent.log_line(address);
        assert_eq!(
            [&line["request_id"], &line["trace_id"]],
            ["order-4711", TRACE_ID]
        );
        let headers = serde_json::json!({ "host": "kv", "x-tenant": "a%22b" });
        assert_eq!(line["headers"], headers);
    });
}

#[test]
fn a_server_that_owes_its_settings_has_answered_the_syn() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let file = std::fs::read_to_string(agent.path("lb.toml")).unwrap();
    // The circuit shows at once whether a connection counts as failed.
    let observe = "observe = 'layer4', error_limit = 1, open_time = '5m', rise = 1";
    agent.write_file(&file.replace("rise = 1", observe));
    agent.lb(&["reload"]);
    run(async {
        let client = Client::new(&agent).await;
        let _response = client.call(WRITE);
        let _busy = servers[0].accept();
        sleep(Duration::from_millis(2500)).await;
        let status = agent.query::<lb_api::Status>("status");
        assert_eq!(status.pools[0].servers[0].state, lb_api::ServerState::Up);
    });
}

#[test]
fn stray_frames_do_not_fill_the_log() {
    let (_servers, agent) = cluster::<1>(TO_LEADER);
    let ping = |flags, payload| format!("\0\0\x08\x06{flags}\0\0\0\0{payload}");
    let preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let stray = ping('\x01', "unwanted").repeat(200);
    let client = ask(
        &agent,
        &format!("{preface}{stray}{}", ping('\0', "the last")),
    );
    let (mut received, mut byte) = (Vec::new(), [0]);
    while !received.ends_with(b"the last") {
        (&client).read_exact(&mut byte).unwrap();
        received.extend(byte);
    }
    // The log keeps the order of its lines.
    agent.lb(&["drain", "p/n1"]);
    let log = wait_for("the next line", || {
        Some(agent.log()).filter(|it| it.contains("DRAIN"))
    });
    assert!(log.lines().count() < 50, "{log}");
}
