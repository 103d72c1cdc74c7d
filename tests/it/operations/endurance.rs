//! Runs a hundred reloads, a hundred kills of the agent and ten upgrades while there is traffic. No
//! connection may fail.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use aya::programs::links::{FdLink, PinnedLink};
use aya::programs::loaded_programs;
use lb_tests::balancer::{Configuration, DataPath, Hook, POOL, ServerEntry};
use lb_tests::lab::{NIC, address};
use lb_tests::modified_program::with_modified_program;
use lb_tests::traffic::bulk::Transfer;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::wait::wait_until;
use lb_tests::{binaries, privileged};

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, test_each_data_path};

const RELOADS: usize = 100;
const KILLS: usize = 100;
const UPGRADES: usize = 10;

/// An address that no host in the lab has.
const UNUSED_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 87, 0, 250);

/// Number of open connections that transfer data after each change.
const SESSIONS: usize = 20;

/// The traffic during the test.
struct Load {
    sessions: Vec<Echo>,
    steady: SteadyLoad,
    transfer: Transfer,
    started_at: Instant,
}

impl Load {
    fn start(site: &Site) -> Self {
        let sessions = (0..SESSIONS).map(|_| site.connect().unwrap());
        Self {
            sessions: sessions.collect(),
            steady: SteadyLoad::start(site.client(), address::READ, 1),
            transfer: Transfer::start(site.client(), address::WRITE, 1),
            started_at: Instant::now(),
        }
    }

    /// Checks that all sessions work, and that new connections and the transfer continue.
    fn check(&mut self, site: &Site, when: &str) {
        let continues = self.steady.wait_for_more(5, WAIT_TIMEOUT);
        assert!(continues, "{when}: no new connections");
        let received = self.transfer.received();
        let continues = wait_until(WAIT_TIMEOUT, || self.transfer.received() > received);
        assert!(continues, "{when}: no data after {received} bytes");
        for session in &mut self.sessions {
            let answer = session.ping();
            assert!(
                answer.is_ok(),
                "{when}: {answer:?}\n{}",
                site.balancer.output()
            );
        }
    }

    fn finish(mut self, site: &Site, what: &str) {
        self.check(site, "at the end");
        let bytes = self.transfer.stop().unwrap();
        let answers = self.steady.stop();
        let stats = site.balancer.stats().unwrap();
        println!(
            "{what} in {:.1?}: {} new connections, {} stalled, {bytes} bytes, {SESSIONS} open connections",
            self.started_at.elapsed(),
            answers.total(),
            answers.stalled
        );
        assert_eq!(
            answers.failures,
            BTreeMap::new(),
            "{}",
            site.balancer.output()
        );
        assert!(answers.total() > 100, "there were too few connections");
        for reason in ["cut_off", "unknown_flow", "handshake_lost", "no_target"] {
            assert_eq!(stats.packets(reason), 0, "{reason}");
        }
    }
}

/// Returns the configuration for a reload. Depending on `round`, it changes a weight, and has an
/// additional service and an additional server that gets no connections.
fn configuration(site: &Site, round: usize) -> Configuration {
    let mut configuration = site.configuration.clone();
    configuration.servers[1].keys = format!("weight = {}", 1 + round % 3);
    if !round.is_multiple_of(2) {
        // No host has this address, so this server is never UP.
        let unreachable = SocketAddrV4::new(UNUSED_ADDRESS, 8081);
        configuration
            .servers
            .push(ServerEntry::new("n9", unreachable));
    }
    if !round.is_multiple_of(3) {
        let listen = SocketAddrV4::new(address::VIP, 9000);
        configuration.read_service = format!(
            "[service.more]\nlisten = \"{listen}\"\npool = \"{POOL}\"\nroute = \"replicas\"\n"
        );
    }
    configuration
}

fn a_hundred_reloads_lose_no_connection_and_refuse_none(path: DataPath) {
    let site = Site::on(path).start();
    let mut load = Load::start(&site);
    for round in 1..=RELOADS {
        let next = configuration(&site, round);
        site.balancer.write(&next).unwrap();
        let output = site.balancer.reload().unwrap();
        let services = if round.is_multiple_of(3) { 2 } else { 3 };
        assert!(
            output.starts_with(&format!("reloaded: {services} services")),
            "{output}"
        );
        if !round.is_multiple_of(3) {
            let listen = SocketAddrV4::new(address::VIP, 9000);
            let node_id = site.client().enter(|| request_node_id(listen));
            assert!(node_id.is_ok(), "reload {round}: {node_id:?}");
        }
        load.check(&site, &format!("reload {round}"));
    }
    load.finish(&site, "a hundred reloads");
}

/// The program attached to the NIC.
struct Attached {
    link: u32,
    program: u32,
    /// Checksum of the program's instructions.
    tag: u64,
}

impl Attached {
    fn at(site: &Site, hook: Hook) -> Self {
        let pin = format!("link-{}-{NIC}", hook.name());
        let link = PinnedLink::from_pin(site.balancer.pins().unwrap().join(pin)).unwrap();
        let link = FdLink::from(link).info().unwrap();
        let mut programs = loaded_programs().flatten();
        let program = programs.find(|program| program.id() == link.program_id());
        Self {
            link: link.id(),
            program: link.program_id(),
            tag: program.unwrap().tag(),
        }
    }
}

#[test]
fn ten_upgrades_lose_no_connection_and_refuse_none() {
    privileged!();
    ten_upgrades(Hook::Native);
}

fn ten_upgrades(hook: Hook) {
    let mut site = Site::builder().hook(hook).start();
    let mut load = Load::start(&site);
    let lb = fs::read(binaries::find("lb").unwrap()).unwrap();
    // Alternate between two kernel programs.
    let programs = [with_modified_program(&lb).unwrap(), lb];
    let mut attached = vec![Attached::at(&site, hook)];
    for (upgrade, program) in (1..=UPGRADES).zip(programs.iter().cycle()) {
        let path = site.lab.run_directory().join(format!("lb-{upgrade}"));
        fs::write(&path, program).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        site.balancer.kill().unwrap();
        site.balancer.set_program(path);
        site.balancer.start_process().unwrap();
        site.wait_for_all_targets();
        load.check(&site, &format!("upgrade {upgrade}"));
        site.balancer.expect_log_count("adopted=true", upgrade);
        attached.push(Attached::at(&site, hook));
    }
    load.finish(&site, &format!("ten upgrades of {}", hook.name()));
    for (before, after) in attached.iter().zip(&attached[1..]) {
        // The BPF link has not changed, so the program was never detached.
        assert_eq!(before.link, after.link);
        assert_ne!(before.program, after.program);
        assert_ne!(before.tag, after.tag);
    }
    assert_eq!(attached[0].tag, attached[UPGRADES].tag);
}

mod extended {
    use super::*;

    test_each_data_path!(a_hundred_reloads_lose_no_connection_and_refuse_none);

    #[test]
    fn a_hundred_kills_of_the_agent_lose_no_connection_and_refuse_none() {
        privileged!();
        let mut site = Site::start(|_| {});
        let mut load = Load::start(&site);
        for kill_count in 1..=KILLS {
            site.balancer.kill().unwrap();
            site.balancer.start_process().unwrap();
            // In some rounds, do not wait, so that the next kill happens during the start.
            if kill_count.is_multiple_of(4) {
                std::thread::sleep(Duration::from_millis(5 * (kill_count as u64 % 16)));
            } else {
                let up = wait_until(WAIT_TIMEOUT, || site.balancer.status().is_ok());
                assert!(up, "{}", site.balancer.output());
            }
            load.check(&site, &format!("kill {kill_count}"));
        }
        site.wait_for_all_targets();
        load.finish(&site, "a hundred kills");
    }

    #[test]
    fn ten_upgrades_at_tc_lose_no_connection_and_refuse_none() {
        privileged!();
        ten_upgrades(Hook::Tc);
    }
}
