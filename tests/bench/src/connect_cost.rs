//! Measures how much time `lb` adds to `connect()` and `close()` of a process on the same host,
//! both for connections to a VIP and for other connections. The reference is a whole connection
//! over loopback. The time comes from the kernel's statistics for each program, minus the time of
//! an empty program in the same calls.
//!
//! Also measures a whole connection to a VIP, and one to the server's own address.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use aya::Ebpf;
use aya::programs::{CgroupAttachMode, CgroupSock, CgroupSockAddr, ProgramInfo, loaded_programs};
use aya::sys::{Stats, enable_stats};

use super::Effort;
use super::peers::{LbSettings, PORT, Way};
use super::report::Row;
use lb_lab::lab::{Cgroup, Lab, Namespace};

const BENCH: &str = "micro";
/// The programs for `connect()` and `close()`, first those of `lb`, then the empty ones.
const PROGRAMS: [&str; 4] = ["lb_connect4", "lb_closed", "bench_connect4", "bench_closed"];

/// Measures all targets alternately.
pub fn run(effort: Effort) -> Result<Vec<Row>> {
    let (calls, connections) = match effort {
        Effort::Full => (15, 2000),
        Effort::Quick => (5, 2000),
        Effort::Smoke => (1, 100),
    };
    let way = Way::LbConnect;
    let cgroup = Cgroup::enter()?;
    let lab = Lab::new(&way.spec())?;
    let listen = |namespace: &Namespace, address| -> io::Result<_> {
        let listener = namespace.enter(|| TcpListener::bind(address))?;
        listener.set_nonblocking(true)?;
        Ok(listener)
    };
    let server = listen(lab.node(1), Way::Direct.client_target())?;
    let loopback = SocketAddrV4::new(Ipv4Addr::LOCALHOST, PORT);
    let loopback_listener = listen(lab.client(), loopback)?;
    let previous_program_id = last_loaded(PROGRAMS[0]).map_or(0, |program| program.id());
    let settings = LbSettings {
        program: None,
        cgroup: Some(cgroup.path()),
    };
    let _lb = way.start(&lab, settings)?;
    let _empty_programs = attach_empty_programs(&cgroup)?;
    let loaded = last_loaded(PROGRAMS[0]).is_some_and(|program| program.id() > previous_program_id);
    ensure!(loaded, "lb has loaded no program for connect()");
    let measure = |target, listener: &TcpListener| -> Result<[f64; 3]> {
        // Measure the whole connection without the kernel's statistics, because collecting them
        // takes time.
        let whole_connection = lab
            .client()
            .enter(|| time_connections(target, listener, connections))?;
        let stats_guard = enable_stats(Stats::RunTime)?;
        let start = program_times()?;
        lab.client()
            .enter(|| time_connections(target, listener, connections))?;
        let end = program_times()?;
        drop(stats_guard);
        let times = [0, 1, 2, 3].map(|index| {
            let ((runs, spent), (runs_before, spent_before)) = (end[index], start[index]);
            (spent - spent_before).as_nanos() as f64 / (runs - runs_before) as f64
        });
        let [
            connect_time,
            close_time,
            empty_connect_time,
            empty_close_time,
        ] = times;
        let run_count = end[0].0 - start[0].0;
        ensure!(
            run_count >= u64::from(connections),
            "lb's program did not run for each connection"
        );
        Ok([
            connect_time - empty_connect_time,
            close_time - empty_close_time,
            whole_connection,
        ])
    };
    let targets = [
        (loopback, &loopback_listener),
        (Way::Direct.client_target(), &server),
        (way.client_target(), &server),
    ];
    let mut samples = targets.map(|_| [const { Vec::new() }; 3]);
    for _ in 0..calls {
        for ((target, listener), samples) in targets.iter().zip(&mut samples) {
            for (samples, sample) in samples.iter_mut().zip(measure(*target, listener)?) {
                samples.push(sample);
            }
        }
    }
    let row = |name, samples: &[f64]| Row::new(BENCH, name, "lb", "ns", samples);
    let [loopback_samples, [_, _, direct], service_samples] = &samples;
    let ([connect, close, over_loopback], [service_connect, service_close, whole_connection]) =
        (loopback_samples, service_samples);
    let over_loopback = row("connection over loopback", over_loopback);
    let direct = row("connection to the server", direct);
    let compare_with_loopback =
        |row: Row| row.compare_with(&over_loopback, "connection over loopback");
    Ok(vec![
        compare_with_loopback(row("connect(), other address", connect)),
        compare_with_loopback(row("close(), other address", close)),
        compare_with_loopback(row("connect(), service", service_connect)),
        compare_with_loopback(row("close(), service", service_close)),
        row("connection to a service", whole_connection)
            .compare_with(&direct, "connection to the server"),
        over_loopback,
        direct,
    ])
}

/// Attaches the empty programs. They are detached when the returned object is dropped.
fn attach_empty_programs(cgroup: &Cgroup) -> Result<Ebpf> {
    let mut empty_programs =
        Ebpf::load(lb_object::BENCH).context("cannot load the benchmarks' BPF programs")?;
    let mode = CgroupAttachMode::Single;
    let program = empty_programs
        .program_mut(PROGRAMS[2])
        .context("no such program")?;
    let program: &mut CgroupSockAddr = program.try_into()?;
    program.load()?;
    program.attach(cgroup.open()?, mode)?;
    let program = empty_programs
        .program_mut(PROGRAMS[3])
        .context("no such program")?;
    let program: &mut CgroupSock = program.try_into()?;
    program.load()?;
    program.attach(cgroup.open()?, mode)?;
    Ok(empty_programs)
}

/// Returns the number of runs and the total run time of each program in [`PROGRAMS`].
fn program_times() -> Result<[(u64, Duration); 4]> {
    let runs = PROGRAMS.map(|name| {
        let program = last_loaded(name)?;
        Some((program.run_count(), program.run_time()))
    });
    let [Some(a), Some(b), Some(c), Some(d)] = runs else {
        bail!("a program was unloaded");
    };
    Ok([a, b, c, d])
}

/// Returns the program called `name` that was loaded last.
fn last_loaded(name: &str) -> Option<ProgramInfo> {
    let programs = loaded_programs().flatten();
    let with_name = programs.filter(|program| program.name_as_str() == Some(name));
    with_name.max_by_key(ProgramInfo::id)
}

/// Returns the average time to open a connection and close it at both ends, in nanoseconds.
fn time_connections(
    target: SocketAddrV4,
    listener: &TcpListener,
    connections: u32,
) -> io::Result<f64> {
    let started = Instant::now();
    for _ in 0..connections {
        let client = TcpStream::connect(target)?;
        // Accept all pending connections, including those of health checks: if the accept queue
        // were full, clients would wait for one second.
        while let Ok(accepted) = listener.accept() {
            drop(accepted);
        }
        drop(client);
    }
    Ok(started.elapsed().as_nanos() as f64 / f64::from(connections))
}
