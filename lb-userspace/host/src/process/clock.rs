//! The kernel's monotonic clock, and the other clocks for saved times.
//!
//! In a time namespace, as in some containers, the monotonic clock of a process has an offset. BPF
//! programs and agents in other namespaces do not have this offset, so it is subtracted here.

use std::fs;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use lb_config::Clock;
use nix::time::{ClockId, clock_gettime};

/// Offset of this process's monotonic clock, in nanoseconds.
static OFFSET_NS: LazyLock<i64> = LazyLock::new(|| read_offset().unwrap_or(0));

/// Without the kernel's ID, the process ID makes the next agent use the system clock.
static BOOT_ID: LazyLock<u64> =
    LazyLock::new(|| read_boot_id().unwrap_or_else(|| std::process::id().into()));

/// Returns the time of a monotonic clock as the kernel sees it.
#[inline] // Into the proxy, which is optimized in every build.
pub fn kernel_time(clock: ClockId) -> Duration {
    // The monotonic clocks exist on every Linux.
    let own = clock_gettime(clock).map_or(Duration::ZERO, Duration::from);
    Duration::from_nanos((own.as_nanos() as u64).saturating_sub_signed(*OFFSET_NS))
}

/// Returns the current time of all clocks.
pub fn current_time() -> Clock {
    let unix_time = SystemTime::now().duration_since(UNIX_EPOCH);
    Clock {
        now: Instant::now(),
        unix_ms: unix_time.unwrap_or_default().as_millis() as u64,
        boot_id: *BOOT_ID,
        uptime_ms: kernel_time(ClockId::CLOCK_MONOTONIC).as_millis() as i64,
    }
}

/// Returns `None` if the kernel has no time namespaces.
fn read_offset() -> Option<i64> {
    // The file describes the namespace for child processes. On older kernels, a process that was
    // started by `unshare --time` without `--fork` has not entered that namespace.
    let namespace = |name| fs::read_link(format!("/proc/self/ns/{name}")).ok();
    if namespace("time") != namespace("time_for_children") {
        return None;
    }
    parse_offset(&fs::read_to_string("/proc/self/timens_offsets").ok()?)
}

fn parse_offset(offsets: &str) -> Option<i64> {
    let mut lines = offsets.lines();
    let line = lines.find_map(|line| line.strip_prefix("monotonic"))?;
    let mut numbers = line.split_whitespace().map(str::parse::<i64>);
    let (seconds, nanoseconds) = (numbers.next()?.ok()?, numbers.next()?.ok()?);
    seconds.checked_mul(1_000_000_000)?.checked_add(nanoseconds)
}

/// Returns the first 48 bits of the kernel's random ID for this boot. JSON tools keep a number of
/// this size exact.
fn read_boot_id() -> Option<u64> {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    u64::from_str_radix(id.replace('-', "").get(..12)?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_negative_offset_has_positive_nanoseconds() {
        let offsets = "monotonic         -61 500000000\nboottime            7         0\n";
        assert_eq!(parse_offset(offsets), Some(-60_500_000_000));
    }
}
