//! Logs 50,000 connections per second. The network of the lab is too slow for this, so the test
//! passes the packets directly to the agent's TC program, with `BPF_PROG_TEST_RUN`.

use std::fs::OpenOptions;
use std::io::Read as _;
use std::net::Ipv4Addr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use aya::programs::{SchedClassifier, TestRun as _, TestRunOptions, loaded_programs};
use lb_tests::balancer::{Balancer, Hook, unit};
use lb_tests::fake::ReportedRole;
use lb_tests::lab::{Lab, NIC, address};
use lb_tests::privileged;
use lb_tests::rows::frame::{Leg, SYN, segment};
use lb_tests::rows::table_state::CLIENT_MAC;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::wait::wait_until;
use rustix::fs::OFlags;
use serde_json::Value;

use super::connection_log::log;
use crate::fixture::{Site, WAIT_TIMEOUT};
use crate::other_kernels::life_cycle::programs_of;

/// Name of the TC program.
const PROGRAM_NAME: &str = "lb_tc";
/// Connections per second.
const RATE: f64 = 50_000.0;
/// Client ports per address.
const PORTS: u32 = 1 << 14;
/// Port of a service without a server.
const PORT_WITHOUT_SERVER: u16 = 7;
/// Number of leader changes during the flood.
const LEADER_CHANGES: u64 = 6;
/// Bytes that the slow reader of the pipe reads at a time, and its pause after that.
const READ_SIZE: usize = 1 << 16;
const READ_PAUSE: Duration = Duration::from_millis(50);

/// Returns the program that the agent has attached to its NIC.
fn program_of(balancer: &Balancer) -> SchedClassifier {
    let program_ids = programs_of(balancer);
    let mut loaded = loaded_programs().flatten();
    let tc_program = loaded.find(|program| {
        program_ids.contains(&program.id()) && program.name_as_str() == Some(PROGRAM_NAME)
    });
    SchedClassifier::from_program_info(tc_program.unwrap(), PROGRAM_NAME.into()).unwrap()
}

/// Returns the Ethernet address of the balancer's NIC.
fn balancer_mac(lab: &Lab) -> [u8; 6] {
    let mut ip = Command::new("ip");
    ip.args([
        "-netns",
        lab.balancer().name(),
        "-brief",
        "link",
        "show",
        NIC,
    ]);
    let line = String::from_utf8(ip.output().unwrap().stdout).unwrap();
    let address = line.split_whitespace().nth(2).unwrap();
    let bytes = address
        .split(':')
        .map(|byte| u8::from_str_radix(byte, 16).unwrap());
    bytes.collect::<Vec<u8>>().try_into().unwrap()
}

/// Sends SYNs to the service without a server until `stop` is set. Returns their number and the
/// program's average run time.
fn flood(program: &SchedClassifier, to: [u8; 6], stop: &AtomicBool) -> (u32, Duration) {
    let (begun, mut sent, mut spent) = (Instant::now(), 0, Duration::ZERO);
    while !stop.load(Ordering::Relaxed) {
        if f64::from(sent) > begun.elapsed().as_secs_f64() * RATE {
            thread::sleep(Duration::from_millis(1));
            continue;
        }
        let client = Ipv4Addr::from_bits(Ipv4Addr::new(10, 128, 0, 0).to_bits() + sent / PORTS);
        let leg = Leg {
            from: CLIENT_MAC,
            to,
            source: (client.into(), 1024 + (sent % PORTS) as u16),
            destination: (address::VIP.into(), PORT_WITHOUT_SERVER),
        };
        let packet = segment(leg, SYN).build();
        let options = TestRunOptions {
            data_in: Some(&packet),
            ..TestRunOptions::new()
        };
        spent += program.test_run(options).unwrap().duration;
        sent += 1;
    }
    (sent, spent / sent.max(1))
}

/// Changes the leader repeatedly. Returns the time without a leader for each change in
/// milliseconds, and the longest delay of the agent's loop.
fn change_leaders(site: &Site, first_term: u64) -> (Vec<u64>, u64) {
    let (mut leaderless_ms, mut delay) = (Vec::new(), 0);
    for term in first_term..first_term + LEADER_CHANGES {
        let new = 1 - (term % 2) as usize;
        site.set_role(2 - new, ReportedRole::replica(term));
        site.set_role(new + 1, ReportedRole::leader(term));
        let followed = wait_until(WAIT_TIMEOUT, || {
            let status = site.balancer.query::<Value>("status").unwrap();
            delay = delay.max(status["delay_ms"].as_u64().unwrap());
            status["pools"][0]["term"] == term
        });
        assert!(followed, "{}", site.balancer.last_lines(10));
        let events = site.balancer.query::<Value>("events").unwrap();
        let mut events = events["events"].as_array().unwrap().iter().rev();
        leaderless_ms.extend(events.find_map(|event| event["without_leader_ms"].as_u64()));
    }
    assert_eq!(leaderless_ms.len() as u64, LEADER_CHANGES);
    leaderless_ms.sort_unstable();
    (leaderless_ms, delay)
}

/// Reads the pipe `path` more slowly than it is written.
fn read_slowly(path: &Path, stop: &AtomicBool) {
    // Open the pipe for writing, too, so that a read never returns end of file.
    let mut pipe = OpenOptions::new();
    pipe.read(true).write(true);
    pipe.custom_flags(OFlags::NONBLOCK.bits().cast_signed());
    let mut pipe = pipe.open(path).unwrap();
    let mut buffer = vec![0; READ_SIZE];
    while !stop.load(Ordering::Relaxed) {
        let _ = pipe.read(&mut buffer);
        thread::sleep(READ_PAUSE);
    }
}

#[test]
fn logging_fifty_thousand_connections_a_second_stops_no_leader_change_and_counts_each_line() {
    privileged!();
    // The SYNs of a test run never reach the host, so no firewall can accept them.
    let builder = Site::builder().hook(Hook::Tc);
    let site = builder.start_with(|lb| lb.obeys_firewall = false);
    let (leaderless_ms, delay) = change_leaders(&site, 2);
    println!("no log: {leaderless_ms:?} ms without a leader, main loop delay up to {delay} ms");
    let run = site.lab.run_directory();
    let (file, pipe) = (run.join("connections.log"), run.join("pipe"));
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    unit::give_to_user(&pipe).unwrap();
    let mut configuration = site.configuration.clone();
    let (node, vip) = (address::node(1), address::VIP);
    configuration.read_service = format!(
        "[pool.none]\nserver = [{{ name = \"none\", address = \"{node}:{PORT_WITHOUT_SERVER}\" }}]\n\
         check = {{ type = \"tcp\" }}\n\
         [service.none]\nlisten = \"{vip}:{PORT_WITHOUT_SERVER}\"\npool = \"none\"\nroute = \"any\"\n"
    );
    let mac = balancer_mac(&site.lab);
    let log_stats = || {
        let log_stats = site.balancer.stats().unwrap().connection_log;
        log_stats.map_or((0, 0), |log_stats| (log_stats.lines, log_stats.lost))
    };
    let mut term = 2 + LEADER_CHANGES;
    for (what, connections, output) in [
        ("log off", "off", &file),
        ("a file", "all", &file),
        ("a slow pipe", "all", &pipe),
    ] {
        configuration.top = log(connections, output, "text");
        site.balancer.write(&configuration).unwrap();
        site.balancer.reload().unwrap();
        // The thread of the log applies the new settings a moment later.
        let is_applied = || {
            let refused = site
                .client()
                .enter(|| request_node_id((vip, PORT_WITHOUT_SERVER)));
            refused.is_err() && log_stats() != (0, 0)
        };
        assert!(connections == "off" || wait_until(WAIT_TIMEOUT, is_applied));
        // The reload that turns the log on replaces the program.
        let program = program_of(&site.balancer);
        let stop = AtomicBool::new(false);
        let (lines, lost) = log_stats();
        let (sent, cost, leaderless_ms, delay) = thread::scope(|scope| {
            if output == &pipe {
                scope.spawn(|| read_slowly(&pipe, &stop));
            }
            let flood = scope.spawn(|| flood(&program, mac, &stop));
            let (leaderless_ms, delay) = change_leaders(&site, term);
            stop.store(true, Ordering::Relaxed);
            let (sent, cost) = flood.join().unwrap();
            (sent, cost, leaderless_ms, delay)
        });
        term += LEADER_CHANGES;
        if connections != "off" {
            let total_sent = lines + lost + u64::from(sent);
            let all_counted = wait_until(WAIT_TIMEOUT, || {
                let (lines, lost) = log_stats();
                lines + lost == total_sent
            });
            assert!(all_counted, "{:?} of {total_sent}", log_stats());
        }
        let (lines, lost) = (log_stats().0 - lines, log_stats().1 - lost);
        println!(
            "{what}: {sent} connections, {cost:?} each in the kernel, {lines} lines, {lost} lost; \
         {leaderless_ms:?} ms without a leader, main loop delay up to {delay} ms"
        );
        assert!(
            output != &pipe || lost > 0,
            "no line was lost, so the pipe is not slow"
        );
    }
}
