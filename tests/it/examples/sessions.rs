//! Drains ask real servers which sessions are idle, and close no other one.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::thread;

use lb_tests::balancer::Balancer;
use lb_tests::lab::{Lab, Namespace, Spec, address};
use lb_tests::wait::wait_until;
use lb_tests::{binaries, privilege, privileged};
use serde_json::Value;

use super::redis::{Client, TIMEOUT};
use super::sql::Database::{Mariadb, Mysql, Postgresql};
use super::sql::{Database, Session, WAIT_TIMEOUT, retry};
use super::sql_site::Site;

const PORT: u16 = 5000;
const LOGIN: &str = "login = { user = 'lb', password = 'change-me-3' }";

fn service() -> SocketAddr {
    (address::VIP, PORT).into()
}

fn configuration(system: &str, login: &str, mode: &str) -> String {
    format!(
        "[pool.db]\nsystem = '{system}'\nserver = {{ name = 'n1', address = '{}' }}\n{login}\n\
         [service.write]\nlisten = '{}'\npool = 'db'\nroute = 'leader'\nmode = '{mode}'\n\
         drain_timeout = '10m'",
        address::node(1),
        service()
    )
}

/// Waits until the drain has exactly these connections left.
#[track_caller]
fn expect_waiting(balancer: &Balancer, sessions: &str) {
    let status = || balancer.lb(&["status"]).unwrap();
    let has_them = || {
        status()
            .lines()
            .any(|line| line.trim_end().ends_with(&format!("  {sessions}")))
    };
    assert!(
        wait_until(WAIT_TIMEOUT, has_them),
        "{sessions}: {}",
        status()
    );
}

/// Runs `lb check` on the balancer's host, and returns its warnings.
fn warnings(lab: &Lab, balancer: &Balancer) -> String {
    let mut check = Command::new(binaries::find("lb").unwrap());
    check
        .args(["check", "--json"])
        .arg(balancer.configuration());
    let output = lab.balancer().enter(|| check.output().unwrap());
    assert!(output.status.success(), "{output:?}");
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    let warnings = result["warnings"].as_array().unwrap().iter();
    warnings.map(|it| it["message"].as_str().unwrap()).collect()
}

fn open(site: &Site, from: &Namespace, statements: &str) -> Session {
    let mut session = from
        .enter(|| Session::open(site.database, service()))
        .unwrap();
    session.run(statements).unwrap();
    session
}

/// Without its grants, `lb` closes nothing. With those that `lb check` prints, it closes idle sessions.
fn check_grants(site: &Site) {
    let mut idle = open(site, site.lab.client(), "");
    site.balancer.lb(&["drain", "db/n1"]).unwrap();
    let status = || site.balancer.lb(&["status"]).unwrap();
    let is_explained = || status().contains("1 not known to be idle (");
    assert!(wait_until(WAIT_TIMEOUT, is_explained), "{}", status());
    let advice = warnings(&site.lab, &site.balancer);
    let other = if site.database == Mysql {
        "INSTALL"
    } else {
        "performance_schema"
    };
    let commands = advice
        .lines()
        .filter(|line| line.ends_with(';') && !line.contains(other));
    let (plugin, grants): (String, String) = commands.partition(|line| line.contains("INSTALL"));
    site.administer(1, &grants);
    if site.database == Mariadb {
        site.balancer.lb(&["reload"]).unwrap();
        expect_waiting(
            &site.balancer,
            "1 not known to be idle (MariaDB needs the plugin metadata_lock_info to report locks)",
        );
        thread::sleep(std::time::Duration::from_millis(500));
        idle.check().unwrap();
        site.administer(1, &plugin);
    }
    assert_eq!(warnings(&site.lab, &site.balancer), "", "{advice}");
    // MySQL only gives a global privilege to new sessions.
    site.balancer.lb(&["reload"]).unwrap();
    site.balancer.lb(&["drain", "db/n1", "--wait"]).unwrap();
    site.balancer.lb(&["clear"]).unwrap();
}

fn check_drain(site: &Site, from: &Namespace) {
    let (lock, unlock) = match site.database {
        Postgresql => (
            "DO 'BEGIN PERFORM pg_advisory_lock(1); END';",
            "DISCARD ALL;",
        ),
        Mysql | Mariadb => ("DO GET_LOCK('job', 0);", "DO RELEASE_LOCK('job');"),
    };
    let mut idle = open(site, from, "");
    let mut transaction = open(site, from, "BEGIN; DELETE FROM kv;");
    let (mut locked, mut working) = (open(site, from, lock), open(site, from, ""));
    working.sleep().unwrap();
    site.balancer.lb(&["drain", "db/n1"]).unwrap();
    expect_waiting(
        &site.balancer,
        "1 in a statement, 1 in a transaction, 1 with a lock",
    );
    assert!(idle.check().is_err());
    transaction.check().unwrap();
    transaction.send("COMMIT;").unwrap();
    expect_waiting(&site.balancer, "1 in a statement, 1 with a lock");
    locked.check().unwrap();
    locked.send(unlock).unwrap();
    expect_waiting(&site.balancer, "1 in a statement");
    site.balancer
        .lb(&["drain", "db/n1", "--deadline", "1ms"])
        .unwrap();
    working.expect_disconnect();
    site.balancer.lb(&["clear"]).unwrap();
}

/// While a pause waits for a transaction, other clients keep their sessions and get new ones.
fn check_pause(site: &Site) {
    let (client, socket) = (site.lab.client(), site.balancer.socket());
    let mut transaction = open(site, client, "BEGIN; DELETE FROM kv;");
    let mut idle = open(site, client, "");
    let errors = site.lab.run_directory().join("pause.log");
    let mut pause = Command::new(binaries::find("lb").unwrap());
    pause.args([
        "pause",
        "write",
        "--drain",
        "--timeout",
        "1h",
        "--settle",
        "0s",
        "--",
        "true",
    ]);
    pause
        .env("LB_SOCKET", socket)
        .stderr(fs::File::create(&errors).unwrap());
    let pause = thread::spawn(move || pause.output().unwrap());
    let is_shown = || {
        fs::read_to_string(&errors)
            .unwrap()
            .contains("1 in a transaction")
    };
    assert!(wait_until(WAIT_TIMEOUT, is_shown), "{}", site.logs());
    assert!(!site.balancer.lb(&["events"]).unwrap().contains("paused"));
    idle.check().unwrap();
    open(site, client, "");
    transaction.check().unwrap();
    transaction.send("COMMIT;").unwrap();
    assert!(pause.join().unwrap().status.success(), "{}", site.logs());
    assert!(idle.check().is_err());
}

/// A comment before the last statement hides no channel and no cursor of PostgreSQL.
fn check_comments(site: &Site) {
    let _sessions = [
        "/* a*b */ LISTEN jobs;",
        "/* c */ -- d\n DECLARE c CURSOR WITH HOLD FOR SELECT 1;",
    ]
    .map(|statement| {
        let mut session = open(site, site.lab.client(), "");
        session.send(statement).unwrap();
        session
    });
    site.balancer.lb(&["drain", "db/n1"]).unwrap();
    expect_waiting(&site.balancer, "1 in a transaction, 1 with a subscription");
    site.balancer.lb(&["clear"]).unwrap();
}

/// The holder of a backup lock works, and a writer that waits for it does not.
fn check_backup_lock(site: &Site) {
    site.administer(1, "GRANT RELOAD ON *.* TO app@'10.87.0.%';");
    let _backup = open(site, site.lab.client(), "FLUSH TABLES WITH READ LOCK;");
    let mut writer = open(site, site.lab.client(), "");
    writer.send("DELETE FROM kv;").unwrap();
    site.balancer.lb(&["drain", "db/n1"]).unwrap();
    expect_waiting(&site.balancer, "1 with a lock, 1 not known to be idle");
    site.balancer.lb(&["clear"]).unwrap();
}

/// `lb check` also finds a problem of a server that is not the first in the file.
fn check_later_server(site: &mut Site) {
    let file = configuration(site.database.system(), LOGIN, "nat");
    let first = format!("server = ['{}:1', ", address::node(1));
    site.restart_lb(&file.replace("server = ", &first).replacen("}\n", "}]\n", 1));
    let advice = warnings(&site.lab, &site.balancer);
    assert!(advice.contains("GRANT"), "{advice}");
}

fn check_database(database: Database) {
    let Some(mut site) = Site::start(database, 1, |_| Ok(())) else {
        return;
    };
    check_later_server(&mut site);
    for mode in ["nat", "proxy"] {
        site.restart_lb(&configuration(database.system(), LOGIN, mode));
        site.wait_for("the server", |status| !status.targets("write").is_empty());
        if mode == "nat" {
            check_grants(&site);
            check_pause(&site);
        }
        check_drain(&site, site.lab.client());
    }
    if database == Postgresql {
        check_comments(&site);
    } else {
        check_backup_lock(&site);
    }
}

#[test]
fn a_drain_only_closes_the_idle_sessions_of_postgresql() {
    privileged!();
    check_database(Postgresql);
}

#[test]
fn a_drain_only_closes_the_idle_sessions_of_mariadb() {
    privileged!();
    check_database(Mariadb);
}

#[test]
fn a_drain_only_closes_the_idle_sessions_of_valkey() {
    privileged!();
    if !privilege::has_requirements(&["valkey-server"]) {
        return;
    }
    let lab = Lab::new(&Spec::for_test(1).without_peer_program()).unwrap();
    let mut valkey = Command::new("valkey-server");
    valkey.args(["--protected-mode", "no", "--save", ""]);
    valkey
        .env("PATH", binaries::search_path().unwrap())
        .current_dir(lab.data_directory());
    let _valkey = lab
        .node(1)
        .spawn_server(valkey, &lab.run_directory().join("n1.log"))
        .unwrap();
    let mut balancer =
        Balancer::with_configuration(&lab, &configuration("redis", "", "nat")).unwrap();
    balancer.start_process().unwrap();
    let open = |command| {
        let client = lab
            .client()
            .enter(|| retry(|| Ok(Client::open(service(), TIMEOUT)?)));
        let mut client = client.unwrap();
        client.ask(command).unwrap();
        client
    };
    // Their list is longer than the answer to a check may be.
    let mut idle = Vec::from_iter((0..300).map(|_| open("GET k")));
    let [mut watching, mut queuing, mut listening] = ["WATCH k", "MULTI", "SUBSCRIBE c"].map(open);
    balancer.lb(&["drain", "db/n1"]).unwrap();
    expect_waiting(&balancer, "2 in a transaction, 1 with a subscription");
    assert!(idle[0].ask("PING").is_err());
    watching.ask("UNWATCH").unwrap();
    queuing.ask("DISCARD").unwrap();
    expect_waiting(&balancer, "1 with a subscription");
    // A pause does not wait ten minutes for it, nor for a client that is never silent.
    balancer.lb(&["clear"]).unwrap();
    let mut steady = open("GET k");
    let steady = thread::spawn(move || {
        (0..50_000).any(|_| {
            thread::sleep(std::time::Duration::from_millis(2));
            steady.ask("GET k").is_err()
        })
    });
    balancer
        .lb(&["pause", "write", "--drain", "--wait", "--timeout", "1h"])
        .unwrap();
    // Its drain has ended, so no deadline resets the subscriber.
    assert!(!balancer.lb(&["status"]).unwrap().contains("subscription"));
    listening.ask("QUIT").unwrap();
    // Until its client closes it, too, the next drain would wait for this connection.
    drop(listening);
    assert!(steady.join().unwrap());
    // A pause with a command drains, and does not wait for workers that block.
    balancer.lb(&["resume", "write"]).unwrap();
    let (mut writer, mut subscriber) = (open("SET k 1"), open("SUBSCRIBE c"));
    let mut worker = lab
        .client()
        .enter(|| TcpStream::connect(service()))
        .unwrap();
    worker.write_all(b"BRPOP jobs 0\r\n").unwrap();
    let is_blocked = || {
        writer
            .ask("INFO clients")
            .unwrap()
            .concat()
            .contains("blocked_clients:1")
    };
    assert!(wait_until(WAIT_TIMEOUT, is_blocked));
    let mut pause = Command::new(binaries::find("lb").unwrap());
    pause.args([
        "pause",
        "write",
        "--timeout=2m",
        "--settle=0s",
        "--",
        "true",
    ]);
    let output = pause.env("LB_SOCKET", balancer.socket()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(writer.ask("SET k 2").is_err());
    worker.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    assert_eq!(worker.read(&mut [0]).unwrap(), 0);
    subscriber.ask("QUIT").unwrap();
}

mod extended {
    use super::*;

    #[test]
    fn a_drain_only_closes_the_idle_sessions_of_mysql() {
        privileged!();
        check_database(Mysql);
    }
}
