//! The whole life of a real cluster, behind `lb` and HAProxy. No write reaches a wrong server, and
//! `lb` serves after each step without a command.
//!
//! The steps are the same for all systems. `operate.sh` describes the commands that they need.

use std::fs::{self, Permissions};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Duration;

use lb_tests::balancer::Balancer;
use lb_tests::lab::{Lab, Process, Spec, address};
use lb_tests::wait::{wait_for, wait_until};
use lb_tests::{binaries, privilege, privileged};

use crate::fixture::ip;

const SCRIPT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/it/examples/whole_life/operate.sh"
);
const TIMEOUT: Duration = Duration::from_secs(120);
/// The port for writes, on the VIP for `lb`, and on the balancer's own address for HAProxy.
const WRITE: u16 = 5000;
/// The node that replaces a host.
const SPARE: usize = 4;

#[derive(Clone, Copy)]
struct System {
    name: &'static str,
    port: u16,
    requirements: &'static [&'static str],
    /// True if a former leader rejoins by itself, and `lb` finds a new member.
    is_managed: bool,
    has_identity: bool,
    /// True if the system has the commands `mirror`, `detach` and `upgrade`.
    is_postgresql: bool,
}

struct Life {
    // The order of the fields is the order in which they are dropped.
    balancer: Balancer,
    processes: Vec<Process>,
    lab: Lab,
    system: System,
    members: Vec<usize>,
    /// The node that accepts writes, and must get none.
    wrong: Option<usize>,
}

fn file(system: System, nodes: &[usize], more: &str) -> String {
    let servers: Vec<_> = nodes
        .iter()
        .map(|&id| address::node(id).to_string())
        .collect();
    let (name, vip) = (system.name, address::VIP);
    format!(
        r#"service.write = {{ listen = "{vip}:{WRITE}", pool = "db", route = "leader" }}
        service.any = {{ listen = "{vip}:5001", pool = "db", route = "any" }}
        [pool.db]
        system = "{name}"
        server = {servers:?}
        {more}"#
    )
}

impl Life {
    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new("sh");
        command
            .args([SCRIPT, self.system.name])
            .args(arguments.split(' '));
        let members: Vec<_> = self.members.iter().map(usize::to_string).collect();
        command
            .env("MEMBERS", members.join(" "))
            .env("PATH", binaries::search_path().unwrap());
        command.current_dir(self.lab.data_directory());
        command
    }

    /// Runs a command on the client's host, and returns its output if it succeeds.
    fn attempt(&self, arguments: &str) -> Option<String> {
        let mut command = self.command(arguments);
        let output = self.lab.client().output(&mut command).unwrap();
        output
            .status
            .success()
            .then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    fn wait<T>(&self, what: &str, attempt: impl FnMut() -> Option<T>) -> T {
        wait_for(TIMEOUT, attempt).unwrap_or_else(|| {
            let logs: Vec<_> = self
                .processes
                .iter()
                .rev()
                .take(4)
                .map(|process| process.last_lines(12))
                .collect();
            panic!(
                "timeout: {what}\n{}\n{}",
                self.balancer.output(),
                logs.join("\n\n")
            )
        })
    }

    fn run(&self, arguments: &str) {
        self.wait(arguments, || self.attempt(arguments));
    }

    fn spawn(&mut self, verb: &str, id: usize, leader: usize) {
        let log = self
            .lab
            .run_directory()
            .join(format!("{}.log", self.processes.len()));
        let process = self
            .lab
            .node(id)
            .spawn_server(self.command(&format!("{verb} {id} {leader}")), &log);
        self.processes.push(process.unwrap());
    }

    fn stop(&self, id: usize) {
        self.run(&format!("stop {id}"));
        self.lab.node(id).kill_all().unwrap();
    }

    fn others(&self, id: usize) -> Vec<usize> {
        self.members
            .iter()
            .copied()
            .filter(|&other| other != id)
            .collect()
    }

    fn leads(&self, id: usize) -> bool {
        self.attempt(&format!("leads {id}")).is_some()
    }

    /// Waits until one of these nodes leads, and the others follow it.
    fn settle(&self, nodes: &[usize]) -> usize {
        self.wait("a leader with its replicas", || {
            let leader = nodes.iter().copied().find(|&id| self.leads(id))?;
            let follows = |&id: &usize| {
                id == leader || self.attempt(&format!("follows {id} {leader}")).is_some()
            };
            nodes.iter().all(follows).then_some(leader)
        })
    }

    fn create(&mut self) -> usize {
        let members = self.members.clone();
        for &id in &members {
            self.spawn("create", id, members[0]);
        }
        self.settle(&members)
    }

    fn fail_over(&self, old: usize) -> usize {
        let nodes = self.others(old);
        self.run(&format!("promote {} {}", nodes[0], nodes[1]));
        self.settle(&nodes)
    }

    /// Replaces the stopped node `old` by an empty node.
    fn replace(&mut self, old: usize, new: usize) -> usize {
        let leader = self.settle(&self.others(old));
        self.run(&format!("expel {old} {leader}"));
        self.members = [self.others(old), vec![new]].concat();
        self.spawn("join", new, leader);
        self.settle(&self.members)
    }

    fn write(&self, balancer: Ipv4Addr) -> Option<usize> {
        let node = self
            .attempt(&format!("write {balancer} {WRITE}"))?
            .parse()
            .ok()?;
        assert!(
            balancer != address::VIP || Some(node) != self.wrong,
            "a write has reached n{node}\n{}",
            self.balancer.output()
        );
        Some(node)
    }

    fn expect_service(&self, step: &str) {
        println!("{}: {step}", self.system.name);
        let serves = |balancer| {
            (0..3)
                .all(|_| self.write(balancer).is_some_and(|id| self.leads(id)))
                .then_some(())
        };
        self.wait(&format!("lb after the {step}"), || serves(address::VIP));
        // HAProxy cannot tell two leaders apart.
        if self.wrong.is_none() {
            self.wait(&format!("HAProxy after the {step}"), || {
                serves(address::BALANCER)
            });
        }
    }

    fn start_haproxy(&mut self) {
        let [check, file, log] = ["check", "haproxy.cfg", "haproxy.log"]
            .map(|name| self.lab.data_directory().join(name));
        let System { name, port, .. } = self.system;
        fs::write(
            &check,
            format!("#!/bin/sh\nexec sh {SCRIPT:?} {name} leads $HAPROXY_SERVER_NAME"),
        )
        .unwrap();
        fs::set_permissions(&check, Permissions::from_mode(0o755)).unwrap();
        let servers: Vec<_> = (1..=SPARE)
            .map(|id| {
                format!(
                    "server {id} {}:{port} check inter 1s fall 2 rise 1\n",
                    address::node(id)
                )
            })
            .collect();
        let text = format!(
            "global\n external-check\n insecure-fork-wanted\n maxconn 100
            listen write\n bind {}:{WRITE}\n timeout connect 1s\n timeout check 5s\n option external-check
            external-check path {:?}\n external-check command {check:?}\n{}",
            address::BALANCER, binaries::search_path().unwrap(), servers.concat()
        );
        fs::write(&file, text).unwrap();
        let mut haproxy = Command::new("haproxy");
        haproxy.args(["-db", "-f"]).arg(file);
        self.processes
            .push(self.lab.balancer().spawn(haproxy, &log).unwrap());
    }

    /// Only the stored state can show who leads, because the new agent does not reach the leader.
    fn reboot_without(&mut self, leader: usize) {
        assert!(self.balancer.terminate().unwrap().success());
        let route = |lab: &Lab, verb| {
            ip(
                lab.node(leader),
                &format!("route {verb} blackhole {}", address::BALANCER),
            )
        };
        route(&self.lab, "add");
        self.balancer.start_process().unwrap();
        wait_until(Duration::from_secs(3), || {
            self.write(address::VIP).is_some()
        });
        route(&self.lab, "delete");
    }

    fn reload(&self, file: &str) {
        fs::write(self.balancer.configuration(), file).unwrap();
        self.balancer.lb(&["reload"]).unwrap();
    }

    /// Promotes the node `copy` beside the leader: as a replica that `lb` has found by itself, and as
    /// the second site, which the file names as a backup.
    fn live_beside_copies(&mut self, leader: usize, copy: usize) {
        let (system, address) = (self.system, address::node(copy).to_string());
        let search = lb_config::System::find(system.name)
            .unwrap()
            .init
            .members
            .as_ref();
        let search = search.map(|search| format!("[pool.db.discover]\n{}", search.to_discover()));
        let unnamed = file(system, &self.members, &search.clone().unwrap_or_default());
        let backup = format!("server = [{{ address = {address:?}, backup = true }}, ");
        let named = file(system, &self.members, "").replace("server = [", &backup);
        let steps = [
            (
                "promotion of a copy",
                unnamed,
                search.is_some(),
                "claims to lead",
            ),
            ("drill in the second site", named, true, "lb accept"),
        ];
        for (step, file, is_checked, verdict) in steps {
            self.reload(&file);
            self.spawn("mirror", copy, leader);
            self.run(&format!("follows {copy} {leader}"));
            let has_seen = |life: &Self, text| {
                let explained = life.balancer.lb(&["explain", &format!("db/{address}")]);
                (!is_checked || explained.ok()?.contains(text)).then_some(())
            };
            self.wait("a check of the copy", || has_seen(self, "replica"));
            self.wrong = Some(copy);
            self.run(&format!("detach {copy}"));
            self.wait("a verdict on the copy", || has_seen(self, verdict));
            self.expect_service(step);
            self.stop(copy);
            self.wrong = None;
            self.expect_service("end of the copy");
        }
    }

    /// The procedure of Patroni's manual. The replicas would be copied anew, which takes hours.
    fn upgrade(&mut self, leader: usize) {
        for id in self.others(leader).into_iter().chain([leader]) {
            self.stop(id);
        }
        self.members = vec![leader];
        self.spawn("upgrade", leader, leader);
        self.run(&format!("leads {leader}"));
        self.expect_service("pg_upgrade");
    }
}

fn live(system: System) {
    if !privilege::has_requirements(&[system.requirements, &["haproxy"]].concat()) {
        return;
    }
    let lab = Lab::new(&Spec::for_test(SPARE + 1).without_peer_program()).unwrap();
    let members = vec![1, 2, 3];
    let balancer = Balancer::with_configuration(&lab, &file(system, &members, "")).unwrap();
    let mut life = Life {
        balancer,
        processes: Vec::new(),
        lab,
        system,
        members,
        wrong: None,
    };
    life.spawn("store", SPARE + 1, 0);
    life.balancer.start_process().unwrap();
    life.start_haproxy();
    let old = life.create();
    life.expect_service("start");

    life.stop(old);
    let leader = life.fail_over(old);
    life.expect_service("failover");

    life.wrong = (!system.is_managed).then_some(old);
    life.spawn("start", old, leader);
    life.run(&format!("answers {old}"));
    life.expect_service("return of the old leader");

    life.reboot_without(leader);
    life.expect_service("reboot of the balancer");

    life.stop(old);
    life.wrong = None;
    let old = life.replace(old, old);
    life.expect_service("rebuild");

    life.others(old)
        .into_iter()
        .chain([old])
        .for_each(|id| life.stop(id));
    life.others(old)
        .into_iter()
        .for_each(|id| life.spawn("start", id, old));
    life.fail_over(old);
    life.expect_service("full stop and start on another node");

    life.replace(old, SPARE);
    if !system.is_managed {
        life.reload(&file(system, &[1, 2, 3, SPARE], ""));
    }
    if system.has_identity {
        life.wrong = Some(old);
        life.spawn("reuse", old, old);
        life.run(&format!("leads {old}"));
    }
    life.wait(
        "clients for the three members, and for no other server",
        || {
            let is_refused = life
                .balancer
                .lb(&["status"])
                .ok()?
                .contains("belongs to the cluster");
            (is_refused == system.has_identity
                && life.balancer.status().ok()?.targets("any").len() == 3)
                .then_some(())
        },
    );
    life.expect_service("replacement of a host");

    for &id in &life.members {
        life.stop(id);
    }
    life.run("erase 0");
    let leader = life.create();
    life.expect_service("restore");
    life.wrong.take().into_iter().for_each(|id| life.stop(id));

    if system.is_postgresql {
        life.live_beside_copies(leader, old);
        life.upgrade(leader);
    }
    life.members.iter().for_each(|&id| life.stop(id));
}

#[test]
pub fn of_patroni() {
    privileged!();
    live(System {
        name: "patroni",
        port: 5432,
        requirements: &[
            "patroni",
            "etcd",
            "etcdctl",
            "postgres",
            "psql",
            "user postgres",
            "curl",
        ],
        is_managed: true,
        has_identity: true,
        is_postgresql: true,
    });
}

#[test]
pub fn of_postgresql() {
    privileged!();
    live(System {
        name: "postgresql",
        port: 5432,
        requirements: &["postgres", "psql", "user postgres"],
        is_managed: false,
        has_identity: true,
        is_postgresql: true,
    });
}

#[test]
fn of_mariadb() {
    privileged!();
    live(System {
        name: "mysql",
        port: 3306,
        requirements: &["mariadbd", "mariadb-install-db", "mariadb"],
        is_managed: false,
        has_identity: false,
        is_postgresql: false,
    });
}

#[test]
pub fn of_redis_with_sentinel() {
    privileged!();
    live(System {
        name: "redis",
        port: 6379,
        requirements: &["redis-server", "redis-sentinel", "redis-cli"],
        is_managed: false,
        has_identity: false,
        is_postgresql: false,
    });
}

#[test]
fn of_etcd() {
    privileged!();
    live(System {
        name: "etcd",
        port: 2379,
        requirements: &["etcd", "etcdctl", "curl"],
        is_managed: true,
        has_identity: true,
        is_postgresql: false,
    });
}
