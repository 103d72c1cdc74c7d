//! The results of a test run, and the table at its end.

use std::fmt;
use std::time::Duration;

use anyhow::{Result, bail};

use super::output::Counts;
use super::suite::Suite;

/// How many of the slowest tests are listed.
const SLOWEST: usize = 10;

/// The result of a process that has run tests.
#[derive(Debug, Clone)]
pub struct Finished {
    /// The name of the test binary.
    pub binary: String,
    /// The name of the test. `None` for all tests of a binary.
    pub test: Option<String>,
    pub counts: Counts,
    /// Why tests were skipped.
    pub skipped: Vec<String>,
    pub took: Duration,
    pub succeeded: bool,
}

impl Finished {
    fn name(&self) -> String {
        let test = self.test.as_deref();
        format!("{} {}", self.binary, test.unwrap_or("(all tests)"))
    }
}

impl fmt::Display for Finished {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let result = match (self.succeeded, self.skipped.is_empty()) {
            (false, _) => "FAILED",
            (true, false) => "skipped",
            (true, true) => "ok",
        };
        let seconds = self.took.as_secs_f64();
        write!(out, "{result:>7} {seconds:>7.1} s  {}", self.name())?;
        match self.skipped.first() {
            Some(reason) => write!(out, ": {reason}"),
            None => Ok(()),
        }
    }
}

/// The results of a suite.
#[derive(Debug)]
pub struct SuiteResult {
    pub suite: Suite,
    pub finished: Vec<Finished>,
    pub took: Duration,
}

/// Prints a row of the table of suites.
fn print_row(name: &str, counts: Counts, took: Duration) {
    let Counts { passed, failed, .. } = counts;
    eprintln!("{name:<14} {passed:>7} {failed:>7} {:>7} s", took.as_secs());
}

/// Prints how many tests have passed, which were slow, and which were skipped or have failed.
///
/// # Errors
/// If a test has failed, or if no test has run.
pub fn summarize(suites: &[SuiteResult]) -> Result<()> {
    let (mut total, mut took) = (Counts::default(), Duration::ZERO);
    eprintln!(
        "
{:<14} {:>7} {:>7} {:>9}",
        "suite", "passed", "failed", "time"
    );
    for suite in suites {
        let mut counts = Counts::default();
        for result in &suite.finished {
            counts += result.counts;
        }
        if counts != Counts::default() {
            print_row(&suite.suite.name(), counts, suite.took);
        }
        total += counts;
        took += suite.took;
    }
    print_row("all", total, took);

    let results = || suites.iter().flat_map(|suite| &suite.finished);
    let mut slowest: Vec<&Finished> = results().collect();
    slowest.sort_by_key(|result| std::cmp::Reverse(result.took));
    print_list("the slowest tests", slowest.into_iter().take(SLOWEST));
    let skipped = || results().filter(|result| !result.skipped.is_empty());
    print_list("skipped", skipped());
    let failed = || results().filter(|result| !result.succeeded);
    print_list("failed", failed());
    let failures = failed().count();
    println!("\n{}", result_line(total, failures == 0, took));
    match failures {
        0 if total.passed == 0 => bail!("no test has run"),
        0 => Ok(()),
        count => bail!("{count} failed"),
    }
}

/// Returns the result in the format of Rust's test harness, which CI systems and editors parse.
fn result_line(counts: Counts, succeeded: bool, took: Duration) -> String {
    let Counts {
        passed,
        failed,
        ignored,
    } = counts;
    let result = if succeeded { "ok" } else { "FAILED" };
    format!(
        "test result: {result}. {passed} passed; {failed} failed; {ignored} ignored; 0 measured; \
         0 filtered out; finished in {:.2}s",
        took.as_secs_f64()
    )
}

/// Prints the results below a heading. No-op if there are none.
fn print_list<'a>(heading: &str, results: impl Iterator<Item = &'a Finished>) {
    let mut results = results.peekable();
    if results.peek().is_some() {
        eprintln!("\n{heading}:");
    }
    for result in results {
        eprintln!("{result}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_binary_fails_the_run_even_without_a_failed_test() {
        let result = |succeeded| Finished {
            binary: "x".into(),
            test: None,
            counts: Counts {
                passed: 1,
                ..Counts::default()
            },
            skipped: Vec::new(),
            took: Duration::ZERO,
            succeeded,
        };
        let run = |finished| {
            summarize(&[SuiteResult {
                suite: Suite::Unit,
                finished,
                took: Duration::ZERO,
            }])
        };
        assert!(run(vec![result(true)]).is_ok());
        assert!(run(vec![result(true), result(false)]).is_err());
        assert!(run(Vec::new()).is_err());
    }
}
