//! Ends a process whose tests hang, and names these tests.

use std::process::Child;
use std::time::{Duration, Instant};
use std::{io, thread};

use super::cpu_time::{self, CpuTime};
use super::suite::Suite;
use super::tier::Tier;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the limit for a process that runs the test `name`, or the tests that match it. A busy
/// machine needs a fraction of it.
pub fn of_test(suite: Suite, name: &str) -> Duration {
    Duration::from_mins(match Tier::of_test(suite, name) {
        Tier::Quick => 15,
        Tier::Ci => 25,
        Tier::All => 120,
    })
}

/// Waits until `child` has exited, and returns its CPU time. Kills it after `limit`, and then returns
/// `None`. The caller must call `wait` in both cases.
pub fn wait_or_kill(child: &mut Child, limit: Duration) -> io::Result<Option<CpuTime>> {
    let started = Instant::now();
    while started.elapsed() < limit {
        if let Some(time) = cpu_time::of_exited(child)? {
            return Ok(Some(time));
        }
        thread::sleep(POLL_INTERVAL);
    }
    child.kill().map(|()| None)
}

/// Returns the tests that have no result in the output of a killed process. With several threads, the
/// harness names a test after a minute; with one, when it starts.
pub fn unfinished_tests(output: &str) -> Vec<&str> {
    let mut names = Vec::new();
    let lines = output.lines();
    for (name, rest) in lines.filter_map(|line| line.strip_prefix("test ")?.split_once(' ')) {
        names.retain(|other| *other != name);
        if rest.starts_with("has been running") || rest.trim_end() == "..." {
            names.push(name);
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_a_process_that_exceeds_its_limit_is_killed() {
        for (sleep, limit_ms, ends) in [("0", 60_000, true), ("60", 50, false)] {
            let mut child = Command::new("sleep").arg(sleep).spawn().unwrap();
            let time = wait_or_kill(&mut child, Duration::from_millis(limit_ms)).unwrap();
            assert_eq!(
                (time.is_some(), child.wait().unwrap().success()),
                (ends, ends)
            );
        }
    }

    #[test]
    fn a_slow_test_that_has_ended_is_not_named() {
        let output = "running 3 tests\ntest a::quick ... ok\n\
            test a::slow has been running for over 60 seconds\n\
            test a::hangs has been running for over 60 seconds\ntest a::slow ... ok\n";
        assert_eq!(unfinished_tests(output), ["a::hangs"]);
        assert_eq!(
            unfinished_tests("test a::b ... ok\ntest a::c ... "),
            ["a::c"]
        );
    }
}
