//! Finds out if the machine can run one more test.

use std::fs;
use std::thread;
use std::time::Duration;

/// How long the CPUs are observed.
const WINDOW: Duration = Duration::from_millis(250);

/// Minimum idle time of all CPUs together, as a share of one CPU.
const IDLE_MIN: f64 = 0.5;

/// Time of all CPUs since boot, in clock ticks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Times {
    idle: u64,
    total: u64,
    cpus: usize,
}

/// Observes the CPUs for a moment. Returns true if their total idle time was at least [`IDLE_MIN`]
/// of one CPU, or if the idle time cannot be read.
pub fn is_idle() -> bool {
    let Some(before) = Times::now() else {
        return true;
    };
    thread::sleep(WINDOW);
    Times::now().is_none_or(|after| idle_since(before, after) >= IDLE_MIN)
}

/// Returns the idle time between two moments, as a share of one CPU.
fn idle_since(before: Times, after: Times) -> f64 {
    let idle = after.idle.saturating_sub(before.idle) as f64;
    let total = after.total.saturating_sub(before.total).max(1) as f64;
    idle / total * after.cpus as f64
}

impl Times {
    fn now() -> Option<Self> {
        Self::parse(&fs::read_to_string("/proc/stat").ok()?)
    }

    /// Parses `/proc/stat`. The first line is the sum of all CPUs:
    /// `cpu user nice system idle iowait …`.
    fn parse(stat: &str) -> Option<Self> {
        let mut lines = stat.lines().take_while(|line| line.starts_with("cpu"));
        let fields = lines.next()?.split_whitespace().skip(1);
        let fields: Vec<u64> = fields.map(str::parse).collect::<Result<_, _>>().ok()?;
        // Processes with a lower priority (nice) do not delay the tests, so their time counts as
        // idle.
        let idle = [1, 3, 4].map(|field| fields.get(field).copied().unwrap_or(0));
        Some(Self {
            idle: idle.iter().sum(),
            // The time of guests, in the last two fields, is left out, because `user` and `nice`
            // already include it.
            total: fields.iter().take(8).sum(),
            cpus: lines.count(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_is_a_share_of_one_cpu() {
        let stat = |idle: u64, busy: u64| {
            let text = format!("cpu  {busy} 0 0 {idle} 0 0 0 0 0 0\ncpu0 1\ncpu1 1\nintr 1\n");
            Times::parse(&text).unwrap()
        };
        assert_eq!(idle_since(stat(0, 0), stat(100, 0)), 2.0);
        assert_eq!(idle_since(stat(0, 0), stat(0, 100)), 0.0);
        assert_eq!(idle_since(stat(7, 7), stat(32, 82)), 0.5);
    }
}
