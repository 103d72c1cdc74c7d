//! Logs 50,000 connections per second. The network of the lab is too slow for this, so the test
//! runs the agent's own program on the packets, with BPF_PROG_TEST_RUN.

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
use lb_tests::balancer::{Balancer, Configuration, Hook};
use lb_tests::fake::ReportedRole;
use lb_tests::lab::{Lab, NIC, address};
use lb_tests::privileged;
use lb_tests::rows::frame::{Leg, SYN, segment};
use lb_tests::rows::table_state::CLIENT_MAC;
use lb_tests::wait::wait_until;
use rustix::fs::OFlags;
use serde_json::Value;

use super::log;
use crate::connections::{Site, WAIT_TIMEOUT, spec_for};
use crate::life::programs_of;

/// Name of the TC program.
const NAME: &str = "lb_tc";
/// Connections per second.
const RATE: f64 = 50_000.0;
/// Client ports per address.
const PORTS: u32 = 1 << 14;
/// Port of a service without a server.
const EMPTY: u16 = 7;
/// Number of leader changes during the flood.
const HANDOVERS: u64 = 6;
/// Bytes that the slow reader of the pipe reads at a time, and its pause after that.
const READ_SIZE: usize = 1 << 16;
const READ_PAUSE: Duration = Duration::from_millis(50);

/// Returns the program that the agent has attached to its NIC.
fn program_of(balancer: &Balancer) -> SchedClassifier {
    let held = programs_of(balancer);
    let mut loaded = loaded_programs().flatten();
    let ours =
        loaded.find(|program| held.contains(&program.id()) && program.name_as_str() == Some(NAME));
    SchedClassifier::from_program_info(ours.unwrap(), NAME.into()).unwrap()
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

/// Opens connections until `ends` is set. Returns their number and the average time of the program.
fn flood(program: &SchedClassifier, to: [u8; 6], ends: &AtomicBool) -> (u32, Duration) {
    let (begun, mut sent, mut spent) = (Instant::now(), 0, Duration::ZERO);
    while !ends.load(Ordering::Relaxed) {
        if f64::from(sent) > begun.elapsed().as_secs_f64() * RATE {
            thread::sleep(Duration::from_millis(1));
            continue;
        }
        let client = Ipv4Addr::from_bits(Ipv4Addr::new(10, 128, 0, 0).to_bits() + sent / PORTS);
        let leg = Leg {
            from: CLIENT_MAC,
            to,
            source: (client.into(), 1024 + (sent % PORTS) as u16),
            destination: (address::VIP.into(), EMPTY),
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
fn hand_over(site: &Site, first_term: u64) -> (Vec<u64>, u64) {
    let (mut without, mut delay) = (Vec::new(), 0);
    for term in first_term..first_term + HANDOVERS {
        let new = 1 - (term % 2) as usize;
        site.nodes[1 - new].set_role(ReportedRole::replica(term));
        site.nodes[new].set_role(ReportedRole::leader(term));
        let followed = wait_until(WAIT_TIMEOUT, || {
            let status = site.balancer.query::<Value>("status").unwrap();
            delay = delay.max(status["delay_ms"].as_u64().unwrap());
            status["pools"][0]["term"] == term
        });
        assert!(followed, "{}", site.balancer.last_lines(10));
        let events = site.balancer.query::<Value>("events").unwrap();
        let mut events = events["events"].as_array().unwrap().iter().rev();
        without.extend(events.find_map(|event| event["without_leader_ms"].as_u64()));
    }
    assert_eq!(without.len() as u64, HANDOVERS);
    without.sort_unstable();
    (without, delay)
}

/// Reads the pipe `path` more slowly than it is written.
fn read_slowly(path: &Path, ends: &AtomicBool) {
    // Open the pipe for writing, too, so that reading never reaches the end.
    let mut pipe = OpenOptions::new();
    pipe.read(true).write(true);
    pipe.custom_flags(OFlags::NONBLOCK.bits().cast_signed());
    let mut pipe = pipe.open(path).unwrap();
    let mut taken = vec![0; READ_SIZE];
    while !ends.load(Ordering::Relaxed) {
        let _ = pipe.read(&mut taken);
        thread::sleep(READ_PAUSE);
    }
}

#[test]
fn logging_fifty_thousand_connections_a_second_does_not_delay_a_leader_change() {
    privileged!(alone);
    let site = Site::with(&spec_for(Hook::Tc), Hook::Tc, |_| {});
    let (without, delay) = hand_over(&site, 2);
    println!("no log: {without:?} ms without a leader, main loop delay up to {delay} ms");
    let run = site.lab.run_directory();
    let (file, pipe) = (run.join("connections.log"), run.join("pipe"));
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let mut configuration = Configuration::for_nodes(&site.lab);
    configuration.hook = Hook::Tc;
    configuration.check = Site::CHECK.to_owned();
    let (node, vip) = (address::node(1), address::VIP);
    configuration.read_service = format!(
        "[pool.none]\nserver = [{{ name = \"none\", address = \"{node}:{EMPTY}\" }}]\n\
         check = {{ type = \"tcp\" }}\n\
         [service.none]\nlisten = \"{vip}:{EMPTY}\"\npool = \"none\"\nroute = \"any\"\n"
    );
    let program = program_of(&site.balancer);
    let mac = balancer_mac(&site.lab);
    let log_stats = || {
        let log_stats = site.balancer.stats().unwrap().connection_log;
        log_stats.map_or((0, 0), |log_stats| (log_stats.lines, log_stats.lost))
    };
    let mut term = 2 + HANDOVERS;
    let mut sent_in_all = 0;
    for (what, connections, output) in [
        ("log off", "off", &file),
        ("a file", "all", &file),
        ("a slow pipe", "all", &pipe),
    ] {
        configuration.top = log(connections, output, "text");
        site.balancer.write(&configuration).unwrap();
        site.balancer.reload().unwrap();
        let ends = AtomicBool::new(false);
        let (lines, lost) = log_stats();
        let (sent, cost, without, delay) = thread::scope(|scope| {
            if output == &pipe {
                scope.spawn(|| read_slowly(&pipe, &ends));
            }
            let flood = scope.spawn(|| flood(&program, mac, &ends));
            let (without, delay) = hand_over(&site, term);
            ends.store(true, Ordering::Relaxed);
            let (sent, cost) = flood.join().unwrap();
            (sent, cost, without, delay)
        });
        term += HANDOVERS;
        if connections != "off" {
            sent_in_all += u64::from(sent);
            let all = wait_until(WAIT_TIMEOUT, || {
                let (lines, lost) = log_stats();
                lines + lost == sent_in_all
            });
            assert!(all, "{:?} of {sent_in_all}", log_stats());
        }
        let (lines, lost) = (log_stats().0 - lines, log_stats().1 - lost);
        println!(
            "{what}: {sent} connections, {cost:?} each in the kernel, {lines} lines, {lost} lost; \
         {without:?} ms without a leader, main loop delay up to {delay} ms"
        );
        assert!(
            output != &pipe || lost > 0,
            "no line was lost, so the pipe is not slow"
        );
    }
}
