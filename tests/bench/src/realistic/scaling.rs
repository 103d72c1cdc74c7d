//! Measures what a second core gains if all connections go to one server. In the control, each core
//! has its own copy of the program and of all maps.

use std::cmp::min_by_key;
use std::ops::Range;
use std::ptr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use aya::maps::{Map, MapData, MapInfo, PerCpuArray};
use lb_common::tables::counters::Traffic;
use lb_common::tables::verdict::Reason;

use super::agent::{self, Settings};
use super::program::{Mode, Program};
use super::sender::{Batch, Sender, Timing, send_together};
use super::{NamedBuild, THIS_BUILD};
use crate::Effort;
use crate::cores::Cores;
use crate::micro::BENCH;
use crate::report::Row;
use crate::turns::{self, Limit};
use crate::workload::{CONNECTION, ConnectionPacket};

/// The start of the rows' names.
pub const CASE: &str = "two cores";

/// The connection table has its default size.
const SETTINGS: Settings = Settings {
    mode: Mode::Nat,
    servers: 1,
    sources: 1,
    connections: 131_072,
};

/// A turn is repeated if another program has delayed a core: cores that do not run at the same time
/// would not show what they share.
const ATTEMPTS: usize = 5;

/// What each core sends.
struct Load {
    name: &'static str,
    /// The packets from each port before the measurement.
    preparation: &'static [ConnectionPacket],
    packets: &'static [ConnectionPacket],
    /// What `packets` add to the rate.
    operations: u64,
    /// Two of `packets` must get one of these verdicts.
    verdicts: &'static [Reason],
    /// The ports of each core.
    ports: [Range<u16>; 2],
    passes: u32,
}

fn loads() -> [Load; 2] {
    [
        Load {
            name: "established packets",
            preparation: &CONNECTION[..3],
            packets: &CONNECTION[3..5],
            operations: 2,
            verdicts: &[Reason::Forward, Reason::Reply],
            ports: [2000..3000, 3000..4000],
            passes: 15,
        },
        // Each SYN replaces a closed connection, so the time includes its removal.
        Load {
            name: "short connections",
            preparation: &CONNECTION,
            packets: &CONNECTION,
            operations: 1,
            verdicts: &[Reason::Closing],
            ports: [4000..10_000, 10_000..16_000],
            passes: 1,
        },
    ]
}

/// The copy of the program that each core runs: one core, two cores, and the control.
const SETUPS: [&[usize]; 3] = [&[0], &[0, 0], &[0, 1]];

/// Measures each build. Returns no rows on a machine with one core.
pub fn run(effort: Effort, builds: &[NamedBuild<'_>]) -> Result<Vec<Row>> {
    let Some(cores) = Cores::new()?.pair() else {
        println!("  {CASE}: not measured, because this process has only one core");
        return Ok(Vec::new());
    };
    let rounds = match effort {
        Effort::Full => 200,
        Effort::Quick => 60,
        Effort::Smoke => 2,
    };
    let mut copies = Vec::new();
    for (_, binary) in builds {
        copies.push([
            agent::load(*binary, SETTINGS)?,
            agent::load(*binary, SETTINGS)?,
        ]);
    }
    let mut senders = Vec::new();
    for (core, program) in cores.into_iter().zip(&copies[0]) {
        senders.push(Sender::load(core, program.lab()?.node(1))?);
    }
    let mut rows = Vec::new();
    for load in loads() {
        for program in copies.as_flattened() {
            load.prepare(&mut senders, program)?;
        }
        let limit = Limit {
            rounds,
            time: Duration::MAX,
        };
        let paths = builds.len() * SETUPS.len();
        let mut turn = 0;
        let rates = turns::measure(paths, limit, |path| {
            let (build, setup) = (path / SETUPS.len(), SETUPS[path % SETUPS.len()]);
            // The copies swap their roles in each round, because one may have faster memory.
            let round = turn / paths;
            turn += 1;
            let programs = setup.iter().map(|copy| &copies[build][(copy + round) % 2]);
            load.measure(&mut senders, &programs.collect::<Vec<_>>())
        })?;
        let (rates, _) = rates.as_chunks();
        for ((name, _), own) in builds.iter().zip(rates) {
            rows.extend(load.rows(name, own, &rates[0]));
        }
    }
    Ok(rows)
}

impl Load {
    fn prepare(&self, senders: &mut [Sender], program: &Program) -> Result<()> {
        for ports in self.ports.clone() {
            let packets = self.preparation;
            send_together(
                senders,
                &[Batch {
                    program,
                    packets,
                    ports,
                    passes: 1,
                }],
            )?;
        }
        Ok(())
    }

    /// Runs each of `programs` on its own core. Returns the operations per second of all cores.
    fn measure(&self, senders: &mut [Sender], programs: &[&Program]) -> Result<f64> {
        let batch = |(&program, ports)| Batch {
            program,
            packets: self.packets,
            ports,
            passes: self.passes,
        };
        let batches: Vec<_> = programs.iter().zip(self.ports.clone()).map(batch).collect();
        let mut best = self.send(senders, &batches)?;
        for _ in 1..ATTEMPTS {
            if best.delay < best.total / 20 {
                break;
            }
            best = min_by_key(best, self.send(senders, &batches)?, |timing| timing.delay);
        }
        let operations = batches.len() as u64 * self.repetitions() * self.operations;
        Ok(operations as f64 / best.total.as_secs_f64())
    }

    /// Returns how often a core sends the packets in a turn.
    fn repetitions(&self) -> u64 {
        self.ports[0].len() as u64 * u64::from(self.passes)
    }

    /// Sends the batches, and checks that the time is not that of other code. The check has a margin,
    /// because a connection fails if the other core is interrupted while it has locked the same bucket.
    fn send(&self, senders: &mut [Sender], batches: &[Batch<'_>]) -> Result<Timing> {
        let mut programs: Vec<_> = batches.iter().map(|batch| batch.program).collect();
        programs.dedup_by(|first, second| ptr::eq(*first, *second));
        let before = self.count_verdicts(&programs)?;
        let timing = send_together(senders, batches)?;
        let counted = self.count_verdicts(&programs)? - before;
        let expected = batches.len() as u64 * self.repetitions() * 2;
        ensure!(
            counted.abs_diff(expected) <= expected / 100,
            "{expected} packets should have a verdict of {:?}, but {counted} have",
            self.verdicts
        );
        Ok(timing)
    }

    fn count_verdicts(&self, programs: &[&Program]) -> Result<u64> {
        let mut packets = 0;
        for program in programs {
            let counters = open_verdicts(program)?;
            for &reason in self.verdicts {
                let of_cpus = counters.get(&(reason as u32), 0)?;
                packets += of_cpus.iter().map(|traffic| traffic.packets).sum::<u64>();
            }
        }
        Ok(packets)
    }

    /// Returns the rows of `build`, from the rates of each setup.
    fn rows(&self, build: &str, rates: &[Vec<f64>; 3], this_build: &[Vec<f64>; 3]) -> Vec<Row> {
        let row = |what: &str, path: &str, unit: &str, values: &[f64]| {
            Row::new(
                BENCH,
                &format!("{CASE}, {}: {what}", self.name),
                path,
                unit,
                values,
            )
        };
        let rate_row = |what: &str, setup: usize| {
            let row = row(what, build, "1/s", &rates[setup]);
            match build {
                THIS_BUILD => row,
                _ => row.compare_in_turns(&rates[setup], &this_build[setup], THIS_BUILD),
            }
        };
        let [one_core, two_cores, control] = rates;
        let gain = |rates: &[f64]| -> Vec<f64> {
            rates
                .iter()
                .zip(one_core)
                .map(|(two, one)| two / one)
                .collect()
        };
        let control_name = format!("{build}, nothing shared");
        vec![
            rate_row("rate of one", 0),
            rate_row("rate of both", 1),
            row("gain", build, "times", &gain(two_cores)).compare_in_turns(
                two_cores,
                control,
                &control_name,
            ),
            row("gain", &control_name, "times", &gain(control)),
        ]
    }
}

/// Opens the program's counters, which have the same layout in all releases.
fn open_verdicts(program: &Program) -> Result<PerCpuArray<MapData, Traffic>> {
    let ids = program.xdp().info()?.map_ids()?.unwrap_or_default();
    let is_verdicts = |id: &u32| MapInfo::from_id(*id).is_ok_and(|map| map.name() == b"VERDICTS");
    let id = ids
        .into_iter()
        .find(is_verdicts)
        .context("the program has no map VERDICTS")?;
    Ok(Map::PerCpuArray(MapData::from_id(id)?).try_into()?)
}
