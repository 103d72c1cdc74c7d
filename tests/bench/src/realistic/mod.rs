//! The rows of `micro` with a realistic service: 100 servers, a Maglev table, and source ports that
//! are in use. This build of `lb`, other builds and Katran take [`turns`]. The rows for two cores
//! also get their programs from real agents.

mod agent;
mod katran;
mod program;
mod scaling;
mod sender;

use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use aya::Ebpf;
use lb_lab::lab::join_result;
use lb_lab::wait::interrupted;

use self::agent::Settings;
use self::program::{Mode, Packet, Program, SERVERS};
use super::Effort;
use super::cores::Cores;
use super::micro::{BENCH, format_count};
use super::options::Build;
use super::report::Row;
use super::turns::{self, Limit};

const THIS_BUILD: &str = "lb";
const KATRAN: &str = "Katran";
/// What `dsr` is compared with, because Katran has no such mode.
const WITH_NAT: &str = "lb with NAT";
/// Number of packets in a turn.
const TURN: usize = 500;
/// Room in the connection table for the connections of [`Packet::FirstAck`], which stay there.
const SPARE_CONNECTIONS: u32 = 48_576;

/// The measured packets with their names. The packets that leave entries behind come last.
const PACKETS: [(Packet, &str); 6] = [
    (Packet::OneConnection, "forward, one connection"),
    (Packet::Forward, "forward"),
    (Packet::Reply, "reply"),
    (Packet::Syn, "SYN"),
    (Packet::SynAck, "SYN+ACK"),
    (Packet::FirstAck, "first ACK"),
];

/// The state of the tables.
#[derive(Debug, Clone, Copy)]
struct Case {
    mode: Mode,
    connections: u32,
    /// Number of source addresses of `lb`. Katran has no source addresses.
    sources: u8,
}

impl Case {
    /// Returns false for rows that would only repeat those of another case.
    fn has_row(self, packet: Packet) -> bool {
        match packet {
            _ if self.mode == Mode::Dsr => packet == Packet::Forward,
            Packet::Syn => true,
            _ if self.mode == Mode::Ipip => packet == Packet::Forward,
            Packet::OneConnection => self.sources == 1 && self.connections <= 1000,
            _ => self.sources == 1,
        }
    }

    fn name(self) -> String {
        let connections = format_count(self.connections);
        match (self.mode, self.sources) {
            (Mode::Ipip, _) => format!("100 servers, ipip, {connections}"),
            (Mode::Dsr, _) => format!("100 servers, dsr, {connections}"),
            (Mode::Nat, 1) => format!("100 servers, {connections}"),
            (Mode::Nat, sources) => {
                format!("100 servers, {connections}, {sources} source addresses")
            }
        }
    }

    fn all(effort: Effort) -> Vec<Self> {
        let cases: &[_] = match effort {
            Effort::Full | Effort::Quick => &[
                (Mode::Nat, 1000, 1),
                (Mode::Nat, 1_000_000, 1),
                (Mode::Nat, 1_000_000, 16),
                (Mode::Ipip, 1000, 1),
                (Mode::Ipip, 1_000_000, 1),
                (Mode::Dsr, 1000, 1),
            ],
            Effort::Smoke => &[
                (Mode::Nat, 1000, 1),
                (Mode::Nat, 1000, 16),
                (Mode::Ipip, 1000, 1),
                (Mode::Dsr, 1000, 1),
            ],
        };
        let case = |&(mode, connections, sources)| Self {
            mode,
            connections,
            sources,
        };
        cases.iter().map(case).collect()
    }
}

/// The name of a build in the rows, and its program unless it is this build.
type NamedBuild<'a> = (String, Option<&'a Path>);

/// Measures this build, the other `builds`, and Katran's object file. If there are `filters`, only
/// measures the cases that have one of them in their name.
pub fn run(
    effort: Effort,
    builds: &[Build],
    katran: Option<&Path>,
    filters: &[String],
) -> Result<Vec<Row>> {
    let mut cases = Case::all(effort);
    check_filters(filters, &cases)?;
    // All cases have tables of the same size.
    let room = cases.iter().map(|case| case.connections).max().unwrap_or(0) + SPARE_CONNECTIONS;
    let is_selected =
        |name: &str| filters.is_empty() || filters.iter().any(|text| name.contains(text));
    cases.retain(|case| is_selected(&case.name()));
    let mut all_builds = vec![(THIS_BUILD.to_owned(), None)];
    for Build { name, program } in builds {
        all_builds.push((format!("{THIS_BUILD}, {name}"), Some(program.as_path())));
    }
    let mut rows = measure_cases(effort, &cases, room, &all_builds, katran)?;
    if is_selected(scaling::CASE) && !interrupted() {
        rows.extend(scaling::run(effort, &all_builds)?);
    }
    Ok(rows)
}

fn check_filters(filters: &[String], cases: &[Case]) -> Result<()> {
    let mut names: Vec<String> = cases.iter().map(|case| case.name()).collect();
    names.push(scaling::CASE.to_owned());
    for text in filters {
        ensure!(
            names.iter().any(|name| name.contains(text)),
            "no case has {text:?} in its name; give --case a part of one of {names:?}"
        );
    }
    Ok(())
}

fn measure_cases(
    effort: Effort,
    cases: &[Case],
    room: u32,
    builds: &[NamedBuild<'_>],
    katran: Option<&Path>,
) -> Result<Vec<Row>> {
    let rounds = match effort {
        Effort::Full => 600,
        Effort::Quick => 200,
        Effort::Smoke => 2,
    };
    let mut bench = Ebpf::load(lb_object::BENCH).context("cannot load the empty program")?;
    let mut empty = Program::load(&mut bench, "bench_pass")?;
    let mut rows = Vec::new();
    for case in cases.iter().take_while(|_| !interrupted()) {
        let settings = Settings {
            mode: case.mode,
            servers: SERVERS,
            sources: case.sources,
            connections: room,
        };
        let mut programs = Vec::new();
        for (name, binary) in builds {
            programs.push((name.clone(), agent::load(*binary, settings)?));
        }
        let mut counters = None;
        if case.mode == Mode::Dsr {
            let mode = Mode::Nat;
            let program = agent::load(None, Settings { mode, ..settings })?;
            programs.push((WITH_NAT.to_owned(), program));
        } else if let Some(object) = katran {
            let (program, its_counters) = katran::load(object, room * 4)?;
            programs.push((KATRAN.to_owned(), program));
            counters = Some(its_counters);
        }
        fill(&mut programs, case.connections)?;
        for (packet, name) in PACKETS.into_iter().filter(|row| case.has_row(row.0)) {
            let times = measure(&mut programs, &mut empty, packet, rounds)?;
            rows.extend(compare(&format!("{}: {name}", case.name()), &times));
        }
        counters.as_ref().map_or(Ok(()), katran::Counters::check)?;
    }
    Ok(rows)
}

fn fill(programs: &mut [(String, Program)], connections: u32) -> Result<()> {
    thread::scope(|scope| {
        let threads: Vec<_> = programs
            .iter_mut()
            .map(|(name, program)| scope.spawn(|| program.fill(connections).context(name.clone())))
            .collect();
        threads
            .into_iter()
            .try_for_each(|thread| join_result(thread.join()))
    })
}

/// Returns the times of each program that gets such packets, minus those of the empty program.
fn measure(
    programs: &mut [(String, Program)],
    empty: &mut Program,
    packet: Packet,
    rounds: usize,
) -> Result<Vec<(String, Vec<f64>)>> {
    let needs_replies = matches!(packet, Packet::Reply | Packet::SynAck | Packet::FirstAck);
    let programs = programs.iter_mut();
    let programs = programs.filter(|(_, program)| program.sees_replies() || !needs_replies);
    let mut programs: Vec<_> = programs.collect();
    let rounds = match packet {
        Packet::FirstAck => rounds.min(SPARE_CONNECTIONS as usize / TURN),
        _ => rounds,
    };
    let time = Duration::MAX;
    let times = Cores::new()?.on_measured(|| {
        turns::measure(programs.len(), Limit { rounds, time }, |index| {
            let (name, program) = &mut *programs[index];
            let gross = program.time(packet, TURN).context(name.clone())?;
            Ok(gross - empty.time(Packet::NotOurs, TURN)?)
        })
    })?;
    let names = programs.iter().map(|(name, _)| name.clone());
    Ok(names.zip(times).collect())
}

/// Returns a row for each program with its ratio to Katran or to NAT, and then a row for each other build
/// with its ratio to this build.
fn compare(name: &str, times: &[(String, Vec<f64>)]) -> Vec<Row> {
    let row = |name: &str, (path, own): &(String, Vec<f64>), reference: &str| {
        let row = Row::new(BENCH, name, path, "ns", own);
        match times
            .iter()
            .find(|(other, _)| other == reference && other != path)
        {
            Some((_, other)) => row.compare_in_turns(own, other, reference),
            None => row,
        }
    };
    let has_nat = times.iter().any(|(path, _)| path == WITH_NAT);
    let peer = if has_nat { WITH_NAT } else { KATRAN };
    let to_peer = times.iter().map(|times| row(name, times, peer));
    let other_builds = times
        .iter()
        .filter(|(path, _)| path != THIS_BUILD && path != peer);
    let name = format!("{name} of other builds");
    let to_this_build = other_builds.map(|times| row(&name, times, THIS_BUILD));
    to_peer.chain(to_this_build).collect()
}
