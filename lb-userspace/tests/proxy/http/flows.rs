//! `lb flows` and `lb reset`, with connections that have no server.

use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use lb_api::Flows;

use super::*;
use crate::expect_reset;

/// Lets [`reset_server`] work. It must end the file.
pub(super) const ADMIN: &str = "[haproxy_socket]\nadmin = true";

pub(super) fn list(agent: &Agent, options: &[&str]) -> Flows {
    serde_json::from_str(&agent.lb(&[&["flows", "--json"], options].concat())).unwrap()
}

/// Waits until the rows have these states and servers, in alphabetical order.
#[track_caller]
pub(super) fn wait_for_rows(agent: &Agent, options: &[&str], expected: &[&str]) -> Flows {
    wait_for(&format!("the rows {expected:?}"), || {
        let flows = list(agent, options);
        let mut rows = Vec::from_iter(flows.flows.iter().map(|flow| match &flow.server_name {
            Some(server) => format!("{} {server}", flow.state),
            None => flow.state.clone(),
        }));
        rows.sort();
        (rows == expected).then_some(flows)
    })
}

pub(super) fn reset_server(agent: &Agent, name: &str) {
    let mut socket = UnixStream::connect(agent.path("lb/haproxy.sock")).unwrap();
    send(&socket, &format!("shutdown sessions server p/{name}\n"));
    let mut answer = String::new();
    socket.read_to_string(&mut answer).unwrap();
    assert_eq!(answer.trim(), "");
}

#[test]
fn an_idle_connection_belongs_to_its_client_and_its_service_but_to_no_server() {
    let other = crate::server::Port::new();
    let (servers, agent) = cluster::<2>(&format!(
        "{SPREAD}[service.other]\nlisten = '{}'\npool = 'p'\n{TO_LEADER}{ADMIN}",
        other.address
    ));
    let (used, unused) = (connect(agent.address()), connect(other.address));
    std::thread::sleep(Duration::from_millis(300));
    let before_request = Instant::now();
    assert_eq!(servers_of(&servers, &used, &[PUT]), [0]);
    let busy = ask(&agent, PUT);
    let _at_leader = receive(&servers);

    let all = wait_for_rows(&agent, &[], &["established n1", "idle", "idle"]);
    assert_eq!((all.total, all.clients[0].connections), (3, 3));
    let row = |client: &TcpStream| {
        let mut flows = all.flows.iter();
        flows
            .find(|it| it.client == client.local_addr().unwrap())
            .unwrap()
    };
    assert_eq!((row(&used).snat, row(&used).server), (None, None));
    assert!(u128::from(row(&used).idle_ms) <= before_request.elapsed().as_millis());
    assert!(row(&unused).idle_ms > row(&used).idle_ms);
    wait_for_rows(&agent, &["--service", "s"], &["established n1", "idle"]);
    wait_for_rows(&agent, &["--service", "other"], &["idle"]);
    wait_for_rows(&agent, &["--server", "n1"], &["established n1"]);
    wait_for_rows(&agent, &["--source", "192.0.2.1"], &[]);
    let address = used.local_addr().unwrap().to_string();
    let table = agent.lb(&["flows"]);
    let line = table.lines().find(|it| it.contains(&address)).unwrap();
    let cells = line.split_whitespace().take(5);
    assert!(cells.eq(["s", &address, "-", "-", "idle"]), "{table}");

    reset_server(&agent, "n1");
    expect_reset(&busy);
    assert_eq!(servers_of(&servers, &used, &[PUT]), [0]);

    wait_for_rows(&agent, &[], &["idle", "idle"]);
    let output = agent.lb(&["reset", &address]);
    assert_eq!(output, format!("{address}: reset, service s\n"));
    expect_reset(&used);
    assert_eq!(servers_of(&servers, &unused, &[PUT]), [0]);
}

#[test]
fn a_reset_of_an_address_ends_its_connections_in_each_state() {
    let (_servers, agent) = cluster::<1>(TO_LEADER);
    agent.lb(&["pause", "s", "--timeout", "5m"]);
    let clients = ["", "GET / HT", "PRI * HTTP/2.0\r\n\r\n", PUT].map(|text| ask(&agent, text));
    wait_for_rows(&agent, &[], &["idle", "idle", "idle", "waiting"]);
    assert_eq!(agent.lb(&["reset", "127.0.0.1"]).lines().count(), 4);
    assert!(
        agent
            .error(&["reset", "127.0.0.1"])
            .contains("has no open connection")
    );
    for mut client in &clients {
        // HTTP/2 begins with the settings of `lb`.
        let error = client.read_to_end(&mut Vec::new()).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    }
    agent.wait_for_queue(|queue| queue.waiting == 0);
}
