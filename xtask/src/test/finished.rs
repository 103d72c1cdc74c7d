//! The result of a process that has run tests, and the text that is printed for it.

use std::fmt;
use std::time::Duration;

use super::cpu_time::CpuTime;
use super::output::{Outcome, Output};

/// The result of a process that has run tests.
#[derive(Debug, Default, Clone)]
pub struct Finished {
    /// The name of the test binary.
    pub binary: String,
    /// The name of the test. `None` if the process has run several tests.
    pub test: Option<String>,
    pub output: Output,
    pub took: Duration,
    /// Only shown with `--verbose`.
    pub cpu_time: Option<CpuTime>,
}

impl Finished {
    /// Returns true if a test has failed, or if the process has crashed.
    pub fn has_failed(&self) -> bool {
        self.output.counts.failed > 0
    }

    /// Returns a line for the process, and a line and the output for each failed test. With
    /// `all_tests`, the text includes the other tests, too.
    pub fn describe(&self, all_tests: bool) -> String {
        let mut text = format!("{self}{}", self.output.other_text);
        let tests = self.output.tests.iter();
        for test in tests.filter(|test| all_tests || test.outcome == Outcome::Failed) {
            if self.test.is_none() {
                // The harness does not report the time of a single test.
                text += &format!("\n{:>8}   {}", label(test.outcome), test.name);
            }
            text += &test.text;
        }
        text
    }
}

impl fmt::Display for Finished {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = match &self.output.tests[..] {
            _ if self.has_failed() => Outcome::Failed,
            [test] => test.outcome,
            _ => Outcome::Passed,
        };
        let seconds = self.took.as_secs_f64();
        write!(out, "{:>8} {seconds:>7.1} s", label(outcome))?;
        if let Some(CpuTime { user, kernel }) = self.cpu_time {
            let (user, kernel) = (user.as_secs_f64(), kernel.as_secs_f64());
            write!(out, " {user:>6.1} s user {kernel:>6.1} s kernel")?;
        }
        let test = self.test.as_deref().unwrap_or("(all tests)");
        write!(out, "  {} {test}", self.binary)
    }
}

fn label(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Passed => "ok",
        Outcome::Failed => "FAILED",
        Outcome::Skipped => "skipped",
        Outcome::ExpectedFailure => "expected",
    }
}

#[cfg(test)]
mod tests {
    use super::super::output::tests::SEVERAL_TESTS;
    use super::*;

    #[test]
    fn the_tests_that_have_not_failed_are_only_described_on_request() {
        let finished = Finished {
            binary: "x/it".into(),
            output: Output::of_several_tests(SEVERAL_TESTS, false),
            ..Finished::default()
        };
        let failures = "  FAILED     0.0 s  x/it (all tests)
from a child process
  FAILED   a::broken
SKIPPED: a part of this test
assertion failed
    indented";
        assert_eq!(finished.describe(false), failures);
        let all = finished.describe(true);
        assert!(all.contains("ok   a::loud\ntook 3 ms\n"), "{all}");
        assert!(all.contains("skipped   a::root\n"), "{all}");
    }
}
