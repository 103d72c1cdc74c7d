//! Runs files of HAProxy that get this mode.

use super::*;

/// Starts an agent with a file in `mode http`, whose listener has these lines.
fn run(lines: &str) -> Agent {
    let mut agent = Agent::new(&[], "");
    let (listen, web) = (agent.address(), crate::server::Port::new());
    agent.write_file(&format!(
        "defaults\nmode http\ntimeout check 60s\nlisten stats\nbind {}\nstats enable
        listen s\nbind {listen}\n{lines}",
        web.address
    ));
    agent.source_option = "--haproxy-config";
    agent.run();
    agent
}

fn server_lines(servers: &[Server]) -> String {
    let lines = servers.iter().zip(1..).map(|(server, number)| {
        let (address, port) = (server.address(), server.check_port);
        format!("server n{number} {address} check port {port}\n")
    });
    lines.collect()
}

#[test]
fn a_client_keeps_its_server_and_cannot_forge_its_address_and_no_request_is_repeated() {
    let servers = [Server::new(LEADER), Server::new(LEADER)];
    let agent = run(&format!(
        "http-request set-header X-Forwarded-For %[src]\ncookie ID insert\n{}",
        server_lines(&servers)
    ));
    agent.wait_for_targets(&["n1", "n2"]);
    let mut used = Vec::new();
    for status in [200, 200, 503, 421] {
        let client = ask(
            &agent,
            "GET / HTTP/1.1\r\nx-forwarded-for: forged\r\nhost: a\r\n\r\n",
        );
        let (index, server, request) = receive(&servers);
        assert!(
            request.contains("x-forwarded-for: 127.0.0.1\r\n") && !request.contains("forged"),
            "{request}"
        );
        send(&server, &failure(status, "", ""));
        expect_status(&client, status);
        used.push(index);
    }
    assert_eq!(used, [used[0]; 4]);
}

#[test]
fn a_split_by_the_method_gives_reads_to_servers_that_only_deny_leading() {
    let servers = [Server::new(LEADER), Server::new(REPLICA)];
    let lines = server_lines(&servers);
    let agent = run(&format!(
        "use_backend leader unless METH_GET\n{lines}backend leader\noption httpchk GET {LEADER}\n{lines}"
    ));
    agent.wait_for_status("the roles", |status| {
        let roles = status.servers().map(|(_, server)| server.role);
        roles.eq([Role::Leader, Role::Replica])
    });
    let serve = |request| {
        let client = ask(&agent, request);
        let index = reply(&servers, OK);
        expect_status(&client, 200);
        index
    };
    wait_for("a read at the follower", || (serve(GET) == 1).then_some(()));
    assert_eq!([PUT; 3].map(serve), [0; 3]);
}
