//! Changes that operators make at run time. They take effect, survive a restart of the agent, are
//! shown by `lb status`, and can be cleared.

use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use lb_tests::balancer::{DataPath, READ_SERVICE, Status, WRITE_SERVICE};
use lb_tests::fake::echo;
use lb_tests::lab::address;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::wait::wait_until;

use crate::fixture::{Site, WAIT_TIMEOUT, test_each_data_path};

test_each_data_path!(
    a_drained_leader_gets_no_writes_until_lb_clear_and_its_connections_end_at_the_deadline,
    servers_can_be_removed_added_and_drained,
    a_reset_ends_one_connection_at_both_ends,
    a_reset_without_a_port_ends_all_connections_of_the_address,
    the_connection_count_of_a_service_includes_its_drained_leader,
);

fn a_drained_leader_gets_no_writes_until_lb_clear_and_its_connections_end_at_the_deadline(
    path: DataPath,
) {
    let mut site = Site::on(path).restartable().start();
    let mut open = site.connect().unwrap();
    let output = site
        .balancer
        .lb(&["drain", "kv/n1", "--deadline", "10m"])
        .unwrap();
    assert_eq!(output, "kv/n1: drain within 10m\n");
    open.ping().unwrap();
    assert!(
        site.connect().is_err(),
        "there must be no target for writes"
    );
    let status = site.lb_output(&["status"]);
    let (_, rest) = status.split_once("\ndraining\n").expect(&status);
    let (draining, overrides) = rest.split_once("\noverrides\n").expect(&status);
    assert!(draining.contains("n1"), "{status}");
    assert!(overrides.contains("kv/n1   drain within 10m"), "{status}");
    let explanation = site.lb_output(&["explain", "n1"]);
    assert!(
        explanation.contains("override: drain within 10m"),
        "{explanation}"
    );

    // The next agent knows the override, and its deadline does not start again.
    let start = Instant::now();
    site.lb_output(&["drain", "kv/n1", "--deadline", "3s"]);
    site.restart();
    assert!(site.connect().is_err());
    let reset = wait_until(WAIT_TIMEOUT, || open.ping().is_err());
    assert!(reset, "{}", site.lb_output(&["status"]));
    assert!(start.elapsed() >= Duration::from_secs(3));

    // A reload does not remove the override. Only `clear` makes the leader available again.
    site.balancer.reload().unwrap();
    assert!(site.connect().is_err());
    assert_eq!(
        site.balancer.lb(&["clear"]).unwrap(),
        "kv/n1: no override\n"
    );
    site.wait_for_all_targets();
    let mut open = site.connect().unwrap();
    assert!(!site.lab.run_directory().join("overrides.json").exists());

    // In maintenance, `on_down` applies: here, connections are reset immediately.
    site.balancer
        .lb(&["set", "kv/n1", "state", "maint"])
        .unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || open.ping().is_err()));
    assert!(site.connect().is_err());
    site.balancer
        .lb(&["set", "kv/n1", "state", "ready"])
        .unwrap();
    site.wait_for_all_targets();
    site.connect().unwrap().ping().unwrap();
}

fn servers_can_be_removed_added_and_drained(path: DataPath) {
    let mut site = Site::on(path).start();
    let mut open = site.connect().unwrap();
    let targets = |status: &Status, names: &[&str]| status.targets(READ_SERVICE) == names;
    let address = site.lab.node_address(lb_tests::lab::address::Family::V4, 3);
    site.balancer.lb(&["remove", "kv/n3"]).unwrap();
    assert!(targets(&site.balancer.status().unwrap(), &["n2"]));
    // Add the same server with another name.
    let server_address = format!("{address}:8081");
    let output = site
        .balancer
        .lb(&["add", "kv", "m3", &server_address, "--weight", "2"])
        .unwrap();
    assert_eq!(
        output,
        format!("kv/m3: added, {server_address}, weight 2\n")
    );
    let has_both_targets = |status: &Status| targets(status, &["m3", "n2"]);
    site.balancer
        .wait_for_status("waiting for m3", WAIT_TIMEOUT, has_both_targets)
        .unwrap();
    site.client()
        .enter(|| request_node_id(address::READ))
        .unwrap();
    let refused = site
        .balancer
        .lb(&["clear", "kv/n3"])
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains("kv/m3 would not be valid any more"),
        "{refused}"
    );

    // If the configuration file contains a server with the same name, the override that added the
    // server is dropped.
    let file = site.balancer.configuration().to_owned();
    let toml = fs::read_to_string(&file).unwrap();
    fs::write(&file, toml.replace("\"n3\"", "\"m3\"")).unwrap();
    site.balancer.reload().unwrap();
    site.balancer.expect_log("dropped an override");
    assert!(!site.lb_output(&["status"]).contains("\noverrides\n"));

    site.balancer.lb(&["drain", "kv/m3", "--wait"]).unwrap();
    assert!(targets(&site.balancer.status().unwrap(), &["n2"]));
    open.ping().unwrap();
    assert_eq!(
        site.balancer.status().unwrap().targets(WRITE_SERVICE),
        ["n1"]
    );
}

fn a_reset_ends_one_connection_at_both_ends(path: DataPath) {
    let (sender, server_errors) = mpsc::channel();
    let serve = move |mut stream: TcpStream| {
        // Health checks send nothing.
        let mut first = [0];
        stream.read_exact(&mut first)?;
        stream.write_all(&first)?;
        echo(stream).inspect_err(|error| {
            let _ = sender.send(error.kind());
        })
    };
    let site = Site::on(path).leader_serves(serve).start();
    let [mut kept, mut ended] = [site.connect().unwrap(), site.connect().unwrap()];
    kept.ping().unwrap();
    ended.ping().unwrap();
    let client = ended.client();
    let output = site.balancer.lb(&["reset", &client]).unwrap();
    let expected = format!("{client}: reset, service {WRITE_SERVICE}, server n1\n");
    assert_eq!(output, expected);
    // Both ends notice the reset although neither of them sends anything.
    let error = ended.stream().read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    let error = server_errors.recv_timeout(WAIT_TIMEOUT);
    assert_eq!(error, Ok(ErrorKind::ConnectionReset));
    kept.ping().unwrap();

    let refused = site.balancer.lb(&["reset", &client]).unwrap_err();
    let reason = format!("{client} has no open connection");
    assert!(format!("{refused:#}").contains(&reason), "{refused:#}");
    let events = site.balancer.lb(&["events"]).unwrap();
    let event = format!("an operator reset the connection from {client} to {WRITE_SERVICE}");
    assert!(events.contains(&event), "{events}");
}

fn a_reset_without_a_port_ends_all_connections_of_the_address(path: DataPath) {
    let site = Site::on(path).start();
    let mut open = [site.connect().unwrap(), site.connect().unwrap()];
    for connection in &mut open {
        connection.ping().unwrap();
    }
    site.balancer.lb(&["reset", "192.0.2.7"]).unwrap_err();
    let client = open[0].stream().local_addr().unwrap().ip().to_string();
    site.balancer.lb(&["reset", &client]).unwrap();
    for connection in &mut open {
        let error = connection.stream().read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
    let events = site.balancer.lb(&["events"]).unwrap();
    assert!(events.contains("reset 2 connections from"), "{events}");
}

fn the_connection_count_of_a_service_includes_its_drained_leader(path: DataPath) {
    let site = Site::on(path).start();
    let mut open = site.connect().unwrap();
    open.ping().unwrap();
    site.balancer
        .lb(&["drain", "kv/n1", "--deadline", "10m"])
        .unwrap();
    let status = site.balancer.lb(&["status"]).unwrap();
    let words: Vec<&str> = status.split_whitespace().collect();
    assert!(words.join(" ").contains("no-target 1 "), "{status}");
}
