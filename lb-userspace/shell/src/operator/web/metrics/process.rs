//! Metrics of the agent's process, with the usual names of Prometheus exporters.

use std::fs;

use lb_host::process::open_files;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeVal;

use super::text::{Response, Value, integer};

/// Writes the metrics of this process. `started` is its start in Unix time.
pub(super) fn write_process(response: &mut Response, started: u64) {
    let mut process = response.group(&[], [([], ())]);
    process.counter(
        "process_cpu_seconds_total",
        "CPU time of the agent.",
        |()| Some(Value::Real(cpu_time())),
    );
    process.gauge(
        "process_resident_memory_bytes",
        "Memory of the agent.",
        |()| resident_memory().map(Value::Integer),
    );
    process.gauge(
        "process_start_time_seconds",
        "Start time of the agent, in Unix time.",
        |()| integer(started),
    );
    process.gauge(
        "process_open_fds",
        "Open file descriptors of the agent.",
        |()| integer(fs::read_dir("/proc/self/fd").ok()?.count() as u64),
    );
    process.gauge(
        "process_max_fds",
        "Maximum number of open file descriptors.",
        |()| integer(open_files::limit()),
    );
}

/// Returns the CPU time of this process in seconds.
fn cpu_time() -> f64 {
    let seconds = |time: TimeVal| time.tv_sec() as f64 + time.tv_usec() as f64 / 1e6;
    let usage = getrusage(UsageWho::RUSAGE_SELF);
    usage.map_or(0.0, |usage| {
        seconds(usage.user_time()) + seconds(usage.system_time())
    })
}

/// Returns the resident memory in bytes.
fn resident_memory() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kilobytes: u64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kilobytes * 1024)
}
