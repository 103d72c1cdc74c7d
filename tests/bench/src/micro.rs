//! Measures the time per packet in the kernel program alone, without a driver.
//!
//! A harness program prepares each packet and then runs the measured program. Directly before each
//! measurement, the harness alone is timed with the same packets, and its time is subtracted.

use anyhow::Result;

use super::Effort;
use super::connect_cost;
use super::datapath::{self, DataPath, PENDING_MAX};
use super::realistic;
use super::report::Row;
use super::stack;
use super::workload::{
    BenchFamily, CONNECTION, Caches, HookPoint, Order, PACKET_KINDS, Packets, Program,
};
use lb_common::wire::addr::{Ipv4, Ipv6};

use lb_lab::lab::in_new_namespace;
use lb_lab::wait::interrupted;

pub(super) const BENCH: &str = "micro";

/// Number of clients that send SYNs in turn. It is large enough that a client's handshake is
/// evicted from the half-open table before the client sends its next SYN.
const NEW_CLIENTS: u32 = 1 << 22;
/// Number of handshakes that fill three quarters of the half-open table, with two entries each.
const HANDSHAKES_PER_CALL: u32 = PENDING_MAX / 2 / 4 * 3;
/// A call with [`HANDSHAKES_PER_CALL`] SYNs is short, so the number of calls is multiplied by this
/// factor.
const SYN_CALLS_FACTOR: usize = 3;

/// Size of a measurement.
struct Plan {
    /// Number of BPF_PROG_TEST_RUN calls for each measured value.
    calls: usize,
    /// Packets per call.
    repeat: u32,
    /// Numbers of connections in the table.
    connections: &'static [u32],
}

impl Plan {
    /// Returns the number of connections for which the connection table has room.
    fn connections_max(&self) -> u32 {
        self.connections.iter().copied().max().unwrap_or(1)
    }

    /// Returns how many whole connections are opened in each call. They stay in the connection
    /// table until the call ends.
    fn connections_per_call(&self, caches: Caches) -> u32 {
        let connections = match caches {
            Caches::Warm => 10_000,
            // Fewer connections, because the CPU caches are overwritten before each packet. That
            // takes longer than processing a hundred packets.
            Caches::Cold => 100,
        };
        connections.min(self.connections_max() / 2)
    }

    fn new(effort: Effort) -> Self {
        match effort {
            Effort::Full => Self {
                calls: 15,
                repeat: 500_000,
                connections: &[1_000, 100_000, 1_000_000],
            },
            Effort::Quick => Self {
                calls: 5,
                repeat: 200_000,
                connections: &[1_000, 100_000, 1_000_000],
            },
            Effort::Smoke => Self {
                calls: 1,
                repeat: 20_000,
                connections: &[1_000],
            },
        }
    }
}

/// Measures everything.
pub fn run(effort: Effort) -> Result<Vec<Row>> {
    let mut rows = in_new_namespace(|| measure_family::<Ipv4>(effort))?;
    rows.extend(in_new_namespace(|| measure_family::<Ipv6>(effort))?);
    rows.extend(realistic::run(effort, &[], None, &[])?);
    rows.extend(program_sizes()?);
    rows.extend(connect_cost::run(effort)?);
    Ok(rows)
}

/// Measures one address family.
fn measure_family<A: BenchFamily>(effort: Effort) -> Result<Vec<Row>> {
    let plan = Plan::new(effort);
    let mut bench = Bench {
        data_path: DataPath::<A>::load(plan.connections_max())?,
        plan,
        rows: Vec::new(),
    };
    bench.data_path.keep_in_dispatcher("lo")?;
    for hook in HookPoint::ALL {
        for caches in Caches::ALL {
            bench.measure_connections(hook, caches)?;
        }
    }
    bench.data_path.fill(1)?;
    for hook in HookPoint::ALL {
        bench.measure_without_table(hook)?;
    }
    for connections in bench.plan.connections {
        if interrupted() {
            break;
        }
        bench.data_path.fill(*connections)?;
        let lookup_row = bench.measure_lookups(*connections)?;
        for hook in HookPoint::ALL {
            bench.measure_with_table(hook, *connections, &lookup_row)?;
        }
    }
    Ok(bench.rows)
}

struct Bench<A: BenchFamily> {
    data_path: DataPath<A>,
    plan: Plan,
    rows: Vec<Row>,
}

impl<A: BenchFamily> Bench<A> {
    /// Measures whole connections, and each kind of packet in them.
    fn measure_connections(&mut self, hook: HookPoint, caches: Caches) -> Result<()> {
        let mut samples = Vec::new();
        for _ in 0..self.plan.calls {
            let mut time_program = |program| {
                let connections = self.plan.connections_per_call(caches);
                self.data_path
                    .time_connections(hook, program, caches, connections)
            };
            let (harness, gross) = (time_program(Program::Pass)?, time_program(Program::Lb)?);
            let net = gross
                .iter()
                .zip(harness)
                .map(|(gross, harness)| gross - harness);
            samples.push(net.collect::<Vec<f64>>());
        }
        let mut row = |name: &str, value: &dyn Fn(&[f64]) -> f64| {
            let name = format!("{}: connection{}, {name}", A::NAME, caches.suffix());
            let samples: Vec<f64> = samples.iter().map(|times| value(times)).collect();
            self.rows
                .push(Row::new(BENCH, &name, hook.name(), "ns", &samples));
        };
        for kind in PACKET_KINDS {
            row(kind, &|times| {
                let packets = times.iter().zip(&CONNECTION);
                let times_of_kind: Vec<f64> = packets
                    .filter(|(_, packet)| packet.kind == kind)
                    .map(|(time, _)| *time)
                    .collect();
                times_of_kind.iter().sum::<f64>() / times_of_kind.len() as f64
            });
        }
        row("all packets", &|times| times.iter().sum());
        Ok(())
    }

    /// Measures minimal programs as a baseline, and `lb` in the cases in which the number of
    /// connections does not matter.
    fn measure_without_table(&mut self, hook: HookPoint) -> Result<()> {
        let repeat = self.plan.repeat;
        let single_flow = Order::Random(1);
        let mut add_gross_row =
            |name: &str, measure_once: &mut dyn FnMut(&mut DataPath<A>) -> Result<f64>| {
                let samples: Vec<f64> = (0..self.plan.calls)
                    .map(|_| measure_once(&mut self.data_path))
                    .collect::<Result<_>>()?;
                let name = format!("{}: {name}", A::NAME);
                self.rows
                    .push(Row::new(BENCH, &name, hook.name(), "ns", &samples));
                anyhow::Ok(())
            };
        for (name, program) in [
            ("pass, no harness (gross)", Program::Pass),
            ("MAC swap + TX, no harness (gross)", Program::Swap),
        ] {
            add_gross_row(name, &mut |data_path| {
                data_path.time_without_harness(hook, program, Packets::Forward, repeat)
            })?;
        }
        add_gross_row("harness + pass (gross)", &mut |data_path| {
            data_path.time(hook, Program::Pass, Packets::Forward, single_flow, repeat)
        })?;
        let swap = self.measure_net(
            "MAC swap + TX",
            hook,
            Program::Swap,
            Packets::Forward,
            single_flow,
        )?;
        self.rows.push(swap.clone());
        for (name, packets) in [
            ("not ours, another address", Packets::Foreign),
            ("not ours, no service of the VIP", Packets::NoService),
            ("forward, one connection", Packets::Forward),
            ("reply, one connection", Packets::Reply),
            ("SYN refused", Packets::SynRefused),
        ] {
            let row = self.measure_net(name, hook, Program::Lb, packets, single_flow)?;
            self.rows.push(row.compare_with(&swap, &swap.name));
        }
        Ok(())
    }

    /// Measures lookups in a plain hash map. Returns the row of the program that also uses the
    /// result of its lookup.
    fn measure_lookups(&mut self, connections: u32) -> Result<Row> {
        let random = Order::Random(connections);
        let [unused_result, used_result] = [
            ("hash map lookup", Program::Lookup),
            ("hash map lookup, used", Program::LookupUsed),
        ]
        .map(|(name, program)| {
            let name = format!("{name}, {}", format_count(connections));
            self.measure_net(&name, HookPoint::Xdp, program, Packets::Forward, random)
        });
        let (unused_result, used_result) = (unused_result?, used_result?);
        self.rows.push(
            unused_result
                .clone()
                .compare_with(&used_result, &used_result.name),
        );
        self.rows.push(used_result.clone());
        Ok(used_result)
    }

    /// Measures everything that depends on the number of connections.
    fn measure_with_table(
        &mut self,
        hook: HookPoint,
        connections: u32,
        lookup_row: &Row,
    ) -> Result<()> {
        let random = Order::Random(connections);
        for (name, packets) in [("forward", Packets::Forward), ("reply", Packets::Reply)] {
            let name = format!("{name}, {}", format_count(connections));
            let row = self.measure_net(&name, hook, Program::Lb, packets, random)?;
            self.rows
                .push(row.compare_with(lookup_row, &lookup_row.name));
        }
        let syn_row = self.measure_syn_without_flood(hook, connections)?;
        self.rows
            .push(syn_row.clone().compare_with(lookup_row, &lookup_row.name));
        let name = format!("SYN accepted in a flood, {}", format_count(connections));
        let order = Order::Sequence(NEW_CLIENTS);
        let flood = self.measure_net(&name, hook, Program::Lb, Packets::Syn, order)?;
        self.rows.push(flood.compare_with(&syn_row, &syn_row.name));
        Ok(())
    }

    /// Measures SYNs while the half-open table has room, as in normal operation. The table is
    /// cleared before each call.
    fn measure_syn_without_flood(&mut self, hook: HookPoint, connections: u32) -> Result<Row> {
        // Clients without a connection, with addresses after those of existing clients.
        let (packets, order) = (Packets::Syn, Order::Sequence(NEW_CLIENTS));
        let samples: Vec<f64> = (0..self.plan.calls * SYN_CALLS_FACTOR)
            .map(|_| {
                self.data_path.clear_handshakes()?;
                let mut time_program = |program| {
                    self.data_path
                        .time(hook, program, packets, order, HANDSHAKES_PER_CALL)
                };
                let harness = time_program(Program::Pass)?;
                Ok(time_program(Program::Lb)? - harness)
            })
            .collect::<Result<_>>()?;
        let name = format!("{}: SYN accepted, {}", A::NAME, format_count(connections));
        Ok(Row::new(BENCH, &name, hook.name(), "ns", &samples))
    }

    /// Returns the time of `program` after subtracting the time of the harness.
    fn measure_net(
        &mut self,
        name: &str,
        hook: HookPoint,
        program: Program,
        packets: Packets,
        order: Order,
    ) -> Result<Row> {
        let repeat = self.plan.repeat;
        // Run once to fill the caches, train the branch predictor and, for SYNs, fill the half-open
        // table as under load.
        self.data_path
            .time(hook, program, packets, order, repeat.min(100_000))?;
        let samples: Vec<f64> = (0..self.plan.calls)
            .map(|_| {
                let harness = self
                    .data_path
                    .time(hook, Program::Pass, packets, order, repeat)?;
                let gross = self.data_path.time(hook, program, packets, order, repeat)?;
                Ok(gross - harness)
            })
            .collect::<Result<_>>()?;
        let name = format!("{}: {name}", A::NAME);
        Ok(Row::new(BENCH, &name, hook.name(), "ns", &samples))
    }
}

pub(super) fn format_count(connections: u32) -> String {
    match connections {
        1_000_000.. => format!("{}M connections", connections / 1_000_000),
        _ => format!("{}k connections", connections / 1_000),
    }
}

/// Returns the number of verified instructions and the stack depth of each program.
fn program_sizes() -> Result<Vec<Row>> {
    let path = |name: &str| match name {
        "lb_tc" | "lb_egress" => "tc",
        _ => "xdp",
    };
    let mut rows = Vec::new();
    for (program, instructions) in datapath::verified_instructions(lb_object::LB)? {
        let name = format!("{program}: verified instructions");
        let instructions = [f64::from(instructions)];
        rows.push(Row::new(
            BENCH,
            &name,
            path(&program),
            "count",
            &instructions,
        ));
    }
    for chain in stack::chains(lb_object::LB)? {
        let name = format!("{}: stack", chain.program);
        let bytes = [chain.depth as f64];
        rows.push(Row::new(BENCH, &name, path(&chain.program), "B", &bytes));
    }
    Ok(rows)
}
