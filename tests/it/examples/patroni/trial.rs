//! `lb try` beside a real HAProxy, through a switchover and a restart of HAProxy.

use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;

use lb_bench::failover::patroni::api::settled_primary;
use lb_tests::lab::{Process, address};
use lb_tests::wait::{wait_for, wait_until};
use lb_tests::{binaries, privilege};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Patroni, node_of, psql};
use crate::examples::Dialect as _;
use crate::examples::commands::shell;
use crate::examples::failover::Example;
use crate::examples::servers::directory_of;

/// The page has the port that `lb` uses by default.
fn file() -> String {
    let servers = (1..=3).map(|id| format!(" server n{id} {}:5432\n", address::node(id)));
    let servers: String = servers.collect();
    format!(
        "global\n maxconn 100\ndefaults\n mode tcp\n timeout connect 4s\n timeout client 1h\n timeout server 1h
         default-server check port 8008 inter 1s fall 3 rise 2
         listen stats\n mode http\n bind *:8404\n stats uri /\n stats auth admin:secret
         listen write\n bind *:5000\n option httpchk GET /primary\n{servers}
         listen read\n bind *:5001\n option httpchk GET /replica\n{servers}"
    )
}

/// Requests reports until one meets the condition.
fn report(trial: &mut Process, condition: impl Fn(&Value) -> bool) -> Value {
    let found = wait_for(2 * Patroni::WAIT_TIMEOUT, || {
        let last: Value = serde_json::from_str(trial.output().lines().last()?).ok()?;
        trial.signal(Signal::USR1).unwrap();
        Some(last).filter(&condition)
    });
    found.unwrap_or_else(|| panic!("{}", trial.last_lines(2)))
}

pub(super) fn check_beside_haproxy(example: &Example<Patroni>) {
    if !privilege::has_requirements(&["haproxy", "patronictl"]) {
        return;
    }
    let (host, directory) = (example.lab.client(), example.lab.run_directory());
    let settled = || wait_for(2 * Patroni::WAIT_TIMEOUT, || settled_primary(&example.lab)).unwrap();
    let path = directory.join("running.cfg");
    fs::write(&path, file()).unwrap();
    let server_at = |port| {
        let answer = host.enter(|| {
            psql(
                (Ipv4Addr::LOCALHOST, port).into(),
                &["select inet_server_addr()"],
            )
        });
        node_of(&answer.ok()?).ok()
    };
    let start_haproxy = |primary| {
        let mut command = Command::new("haproxy");
        command.args(["-db", "-f"]).arg(&path);
        let haproxy = host
            .spawn_server(command, &directory.join("running.log"))
            .unwrap();
        assert!(
            wait_until(Patroni::WAIT_TIMEOUT, || server_at(5000) == Some(primary)),
            "{}",
            haproxy.output()
        );
        haproxy
    };
    let old = settled();
    let mut haproxy = start_haproxy(old);
    let mut command = Command::new(binaries::find("lb").unwrap());
    command.args(["try", "--json", "--improve"]).arg(&path);
    let mut trial = host.spawn(command, &directory.join("trial.log")).unwrap();
    let agrees_on = |primary: usize| {
        move |report: &Value| {
            let mut services = report["services"].as_array().unwrap().iter();
            services.all(|it| it["lb"] == it["other"])
                && report["services"][1]["lb"] == json!([format!("n{primary}")])
        }
    };
    let start = report(&mut trial, agrees_on(old));
    assert_eq!(start["compared_with"], "HAProxy", "{start}");
    assert!(
        start["not_imported"].to_string().contains("bind *:8404"),
        "{start}"
    );
    let (_, port) = start["services"][1]["listen"]
        .as_str()
        .unwrap()
        .split_once(':')
        .unwrap();
    assert_eq!(
        [server_at(port.parse().unwrap()), server_at(5000)],
        [Some(old); 2]
    );

    let mut switchover = shell("patronictl -c patroni.yml switchover --force");
    switchover
        .current_dir(directory_of("patroni"))
        .env("PATH", binaries::search_path().unwrap());
    let output = example
        .lab
        .balancer()
        .enter(|| switchover.output())
        .unwrap();
    let new = settled();
    assert_ne!(new, old, "{output:?}");
    report(&mut trial, agrees_on(new));
    haproxy.kill().unwrap();
    report(&mut trial, |report| {
        report["unknown_ms"].as_u64() > Some(1500)
    });
    let _haproxy = start_haproxy(new);
    report(&mut trial, agrees_on(new));

    assert!(trial.terminate(Patroni::WAIT_TIMEOUT).unwrap().success());
    let last: Value = serde_json::from_str(trial.output().lines().last().unwrap()).unwrap();
    let [change] = &last["leader_changes"].as_array().unwrap()[..] else {
        panic!("{last}");
    };
    assert_eq!(
        [&change["from"], &change["to"]],
        [&json!(format!("n{old}")), &json!(format!("n{new}"))]
    );
    assert!(
        change["lb_at_ms"].as_u64().unwrap() < change["other_at_ms"].as_u64().unwrap(),
        "{change}"
    );
    assert_eq!(server_at(5000), Some(new));
}
