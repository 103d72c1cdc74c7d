//! The table and the lists at the end of a test run.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};

use super::finished::Finished;
use super::output::{Counts, Outcome};
use super::suite::Suite;

/// How many of the slowest tests are listed.
const SLOWEST: usize = 10;

/// The results of a suite.
#[derive(Debug)]
pub struct SuiteResult {
    pub suite: Suite,
    pub finished: Vec<Finished>,
    pub took: Duration,
}

/// Prints how many tests have passed, and names all other tests that have run. With `is_verbose`,
/// also prints the slowest tests. `took` is the time of the run, in which suites overlap.
///
/// # Errors
/// If a test has failed, or if no test was selected.
pub fn summarize(suites: &[SuiteResult], took: Duration, is_verbose: bool) -> Result<()> {
    let results: Vec<&Finished> = suites.iter().flat_map(|suite| &suite.finished).collect();
    if is_verbose {
        let mut slowest = results.clone();
        slowest.retain(|result| !result.output.tests.is_empty());
        slowest.sort_by_key(|result| Reverse(result.took));
        let lines = slowest.iter().take(SLOWEST).map(ToString::to_string);
        print_list("the slowest tests", &lines.collect::<Vec<_>>());
    }
    print_list("skipped", &list_by_reason(&results, Outcome::Skipped));
    let expected_failures = list_by_reason(&results, Outcome::ExpectedFailure);
    print_list("expected failures", &expected_failures);
    print_list("failed", &list_failures(&results));

    let total = print_table(suites, took);
    println!("\n{}", result_line(total, took));
    match total.failed {
        0 if total.passed + total.skipped + total.expected_failures == 0 => {
            bail!("no test has run")
        }
        0 => Ok(()),
        count => bail!("{count} failed"),
    }
}

/// Prints a row for each suite, and returns the sums.
fn print_table(suites: &[SuiteResult], took: Duration) -> Counts {
    let mut total = Counts::default();
    eprintln!("\nsuite           passed  failed  skipped  expected failures      time");
    for suite in suites {
        let mut counts = Counts::default();
        for result in &suite.finished {
            counts += result.output.counts;
        }
        if counts != Counts::default() {
            print_row(&suite.suite.name(), counts, suite.took);
        }
        total += counts;
    }
    print_row("all", total, took);
    total
}

fn print_row(name: &str, counts: Counts, took: Duration) {
    eprintln!(
        "{name:<14} {:>7} {:>7} {:>8} {:>18} {:>7} s",
        counts.passed,
        counts.failed,
        counts.skipped,
        counts.expected_failures,
        took.as_secs()
    );
}

/// Returns a line for each reason of this outcome, followed by a line for each of its tests.
fn list_by_reason(results: &[&Finished], outcome: Outcome) -> Vec<String> {
    let mut names_by_reason: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for result in results {
        let tests = result.output.tests.iter();
        for test in tests.filter(|test| test.outcome == outcome) {
            let names = names_by_reason.entry(&test.reason).or_default();
            names.push(format!("    {} {}", result.binary, test.name));
        }
    }
    let mut lines = Vec::new();
    for (reason, mut names) in names_by_reason {
        names.sort();
        lines.push(format!("  {reason}"));
        lines.append(&mut names);
    }
    lines
}

/// Lists each failed test with the start of its panic, and each binary that has crashed.
fn list_failures(results: &[&Finished]) -> Vec<String> {
    let mut lines = Vec::new();
    for result in results.iter().filter(|result| result.has_failed()) {
        let tests = result.output.tests.iter();
        let failed = tests.filter(|test| test.outcome == Outcome::Failed);
        let mut failed = failed.peekable();
        if failed.peek().is_none() {
            lines.push(format!("    {} (crashed)", result.binary));
        }
        for test in failed {
            lines.push(format!("    {} {}", result.binary, test.name));
            // CI systems often show only the end of the output.
            let panic = test
                .text
                .lines()
                .skip_while(|line| !line.contains(" panicked at "));
            let panic = panic.take_while(|line| !line.contains("backtrace")).take(4);
            lines.extend(panic.map(|line| format!("        {line:.300}")));
        }
    }
    lines
}

/// Returns the result in the format of Rust's test harness, which CI systems and editors parse.
/// This format only has `ignored` for tests that have neither passed nor failed.
fn result_line(counts: Counts, took: Duration) -> String {
    let Counts { passed, failed, .. } = counts;
    let ignored = counts.ignored + counts.skipped + counts.expected_failures;
    let result = if failed == 0 { "ok" } else { "FAILED" };
    format!(
        "test result: {result}. {passed} passed; {failed} failed; {ignored} ignored; 0 measured; \
         0 filtered out; finished in {:.2}s",
        took.as_secs_f64()
    )
}

/// Prints the lines below a heading. No-op if there are none.
fn print_list(heading: &str, lines: &[String]) {
    if !lines.is_empty() {
        eprintln!("\n{heading}:\n{}", lines.join("\n"));
    }
}

#[cfg(test)]
mod tests {
    use super::super::output::Output;
    use super::super::output::tests::SEVERAL_TESTS;
    use super::*;

    fn finished(text: &str, succeeded: bool) -> Finished {
        Finished {
            binary: "x".into(),
            output: Output::of_several_tests(text, succeeded),
            ..Finished::default()
        }
    }

    #[test]
    fn a_failed_binary_fails_the_run_even_without_a_failed_test() {
        let result = |succeeded| finished("test result: ok. 1 passed", succeeded);
        let run = |finished| {
            let suite = SuiteResult {
                suite: Suite::Unit,
                finished,
                took: Duration::ZERO,
            };
            summarize(&[suite], Duration::ZERO, false)
        };
        assert!(run(vec![result(true)]).is_ok());
        assert!(run(vec![result(true), result(false)]).is_err());
        assert!(run(Vec::new()).is_err());
        assert_eq!(list_failures(&[&result(false)]), ["    x (crashed)"]);
    }

    #[test]
    fn the_start_of_a_panic_is_repeated() {
        let panic = "'a' panicked at a.rs:1:\nwhy\nstack backtrace:";
        let result = finished(&SEVERAL_TESTS.replace("assertion failed", panic), false);
        assert_eq!(
            list_failures(&[&result])[1..],
            ["        'a' panicked at a.rs:1:", "        why"]
        );
    }

    #[test]
    fn each_test_that_has_not_passed_is_named() {
        let result = finished(SEVERAL_TESTS, false);
        assert_eq!(
            list_by_reason(&[&result], Outcome::Skipped),
            ["  this test requires root", "    x a::root"]
        );
        assert_eq!(
            list_by_reason(&[&result], Outcome::ExpectedFailure),
            ["  a port is reused too early", "    x a::known"]
        );
        assert_eq!(list_failures(&[&result]), ["    x a::broken"]);
        assert_eq!(
            result_line(result.output.counts, Duration::from_secs(2)),
            "test result: FAILED. 2 passed; 1 failed; 3 ignored; 0 measured; 0 filtered out; \
             finished in 2.00s"
        );
    }
}
