//! Measures packets per second on one core. The kernel's packet generator (BPF_PROG_TEST_RUN with
//! live frames) sends frames into the receive path of a veth with native XDP. The program sends
//! them back, and the other end of the veth drops and counts them.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use lb_common::wire::addr::{Ipv4, Ipv6};
use rustix::net::netdevice::name_to_index;
use rustix::net::{AddressFamily, SocketType, socket};

use super::Effort;
use super::datapath::DataPath;
use super::report::Row;
use super::workload::{BenchFamily, Order, Packets, Program};
use lb_lab::lab::{Lab, NIC, Namespace};
use lb_lab::wait::interrupted;

/// Measures everything.
pub fn run(effort: Effort) -> Result<Vec<Row>> {
    let mut rows = measure_family::<Ipv4>(effort)?;
    rows.extend(measure_family::<Ipv6>(effort)?);
    Ok(rows)
}

fn measure_family<A: BenchFamily>(effort: Effort) -> Result<Vec<Row>> {
    let (runs, frames, connections) = match effort {
        Effort::Full => (9, 4_000_000, 1_000_000),
        Effort::Quick => (3, 1_000_000, 100_000),
        Effort::Smoke => (1, 100_000, 1_000),
    };
    let lab = Lab::new(&crate::benchmark_spec(1).without_peer_program())?;
    let ingress = nic_index(lab.balancer())?;
    let mut data_path = DataPath::<A>::load_for(connections, ingress)?;
    lab.balancer().enter(|| data_path.attach_near(NIC))?;
    lab.switch().enter(|| data_path.attach_far("balancer"))?;
    data_path.fill(connections)?;

    let forward_name = format!("forward, {connections} connections");
    let cases = [
        ("MAC swap + TX", Program::Swap, Packets::Forward, 1),
        ("forward, one connection", Program::Lb, Packets::Forward, 1),
        ("reply, one connection", Program::Lb, Packets::Reply, 1),
        (&forward_name, Program::Lb, Packets::Forward, connections),
        ("SYN refused", Program::Lb, Packets::SynRefused, connections),
    ];
    let mut rows: Vec<Row> = Vec::new();
    for (name, program, packets, flows) in cases {
        let mut samples = Vec::new();
        for _ in 0..runs {
            if interrupted() {
                return Ok(rows);
            }
            let started = Instant::now();
            let arrived = lab.balancer().enter(|| {
                data_path.send(program, packets, Order::Random(flows), frames, ingress)
            })?;
            let took = started.elapsed().as_secs_f64();
            ensure!(
                arrived >= u64::from(frames) * 9 / 10,
                "{name}: only {arrived} of {frames} frames arrived"
            );
            samples.push(arrived as f64 / took / 1e6);
        }
        let name = format!("{}: {name}", A::NAME);
        let row = Row::new("pps", &name, "veth native", "Mpps", &samples);
        let row = match rows.first() {
            Some(swap) => row.compare_with(swap, &swap.name),
            None => row,
        };
        rows.push(row);
    }
    Ok(rows)
}

/// Returns the index of the NIC in `namespace`.
fn nic_index(namespace: &Namespace) -> Result<u32> {
    namespace
        .enter(|| {
            let socket = socket(AddressFamily::INET, SocketType::DGRAM, None)?;
            name_to_index(&socket, NIC)
        })
        .with_context(|| format!("no {NIC} in {}", namespace.name()))
}
