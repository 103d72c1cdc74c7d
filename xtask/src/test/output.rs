//! Parses what test binaries print with `--show-output`.

use std::ops::AddAssign;

/// Numbers of tests. Each test is counted once.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    pub passed: u32,
    pub failed: u32,
    pub skipped: u32,
    pub expected_failures: u32,
    /// The tests with `#[ignore]`, which another suite or another test runs.
    pub ignored: u32,
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.skipped += other.skipped;
        self.expected_failures += other.expected_failures;
        self.ignored += other.ignored;
    }
}

/// How a test has ended. The harness reports a skipped test and an expected failure as passed, so
/// these tests print a line with a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    Failed,
    Skipped,
    ExpectedFailure,
}

/// The prefixes of these lines. The rest of a line is the reason.
const PREFIXES: [(&str, Outcome); 2] = [
    ("SKIPPED: ", Outcome::Skipped),
    ("EXPECTED FAILURE: ", Outcome::ExpectedFailure),
];

/// The result of one test.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Test {
    pub name: String,
    pub outcome: Outcome,
    /// Why the test was skipped, or the fault that makes it fail as expected. Otherwise empty.
    pub reason: String,
    /// What the test has printed. Each line begins with a line break.
    pub text: String,
}

/// The output of a test binary.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Output {
    pub counts: Counts,
    /// The tests for which the harness has reported a result.
    pub tests: Vec<Test>,
    /// The lines that belong to no test: those of child processes, or of a crash. Each line begins
    /// with a line break.
    pub other_text: String,
}

impl Output {
    /// Parses the output of a process that has run several tests. `succeeded` is its exit status.
    pub fn of_several_tests(text: &str, succeeded: bool) -> Self {
        let mut output = Self::default();
        // The index of the test whose captured output the next line belongs to.
        let mut current = None;
        let mut is_in_name_list = false;
        for line in text.lines() {
            // The harness lists the names of the tests below these headings.
            is_in_name_list = matches!(line, "successes:" | "failures:")
                || is_in_name_list && line.starts_with("    ");
            if is_in_name_list {
                // The list of names comes directly after its heading, without an empty line.
                if let Some(name) = line.strip_prefix("    ") {
                    output.find_or_add(name);
                }
                current = None;
            } else if let Some(name) = parse_heading(line) {
                current = Some(output.find_or_add(name));
            } else if let Some(index) = current {
                add_line(&mut output.tests[index].text, line);
            } else if !is_harness_line(line) {
                add_line(&mut output.other_text, line);
            }
        }
        // The harness ends with the list of the failed tests.
        let failures = text.rsplit_once("\nfailures:\n").filter(|_| !succeeded);
        let failures = failures.map_or("", |(_, rest)| rest).lines();
        for name in failures.map_while(|line| line.strip_prefix("    ")) {
            let index = output.find_or_add(name);
            output.tests[index].outcome = Outcome::Failed;
        }
        output.count(text, succeeded);
        output
    }

    /// Marks tests as failed for which the harness has reported no result.
    pub fn fail(&mut self, names: &[&str], reason: &str) {
        for name in names {
            let index = self.find_or_add(name);
            self.tests[index].outcome = Outcome::Failed;
            add_line(&mut self.tests[index].text, reason);
        }
        self.counts.failed = self.counts.failed.max(names.len() as u32);
    }

    /// Parses the output of a process that has run the test `name`. All lines belong to this test,
    /// including those of a harness that it has started.
    pub fn of_one_test(name: &str, text: &str, succeeded: bool) -> Self {
        let mut output = Self::default();
        let was_run = parse_result(text).is_some_and(|counts| counts.passed > 0);
        if was_run || !succeeded {
            let index = output.find_or_add(name);
            let test = &mut output.tests[index];
            if !succeeded {
                test.outcome = Outcome::Failed;
            }
            let is_frame = |line: &str| {
                matches!(line, "successes:" | "failures:")
                    || line.strip_prefix("    ") == Some(name)
                    || parse_heading(line) == Some(name)
                    || is_harness_line(line)
            };
            let start = format!("test {name} ... ");
            for line in text.lines().filter(|line| !is_frame(line)) {
                // The first line of a child process follows the name of the test.
                add_line(&mut test.text, line.strip_prefix(&start).unwrap_or(line));
            }
        }
        output.count(text, succeeded);
        output
    }

    /// Returns the index of the test `name`. Adds a passed test if there is none with this name.
    fn find_or_add(&mut self, name: &str) -> usize {
        let found = self.tests.iter().position(|test| test.name == name);
        found.unwrap_or_else(|| {
            self.tests.push(Test {
                name: name.to_owned(),
                outcome: Outcome::Passed,
                reason: String::new(),
                text: String::new(),
            });
            self.tests.len() - 1
        })
    }

    /// Finds the skipped tests and the expected failures, and corrects the numbers of the harness.
    fn count(&mut self, text: &str, succeeded: bool) {
        let mut counts = parse_result(text).unwrap_or_default();
        let tests = self.tests.iter_mut();
        for test in tests.filter(|test| test.outcome == Outcome::Passed) {
            let Some((outcome, reason)) = test.text.lines().find_map(parse_prefixed_line) else {
                continue;
            };
            (test.outcome, test.reason) = (outcome, reason.to_owned());
            counts.passed = counts.passed.saturating_sub(1);
            counts.skipped += u32::from(outcome == Outcome::Skipped);
            counts.expected_failures += u32::from(outcome == Outcome::ExpectedFailure);
        }
        // A process that crashes prints no numbers.
        counts.failed = counts.failed.max(u32::from(!succeeded));
        self.counts = counts;
    }
}

/// Appends a line break and `line`. No-op for an empty line.
fn add_line(text: &mut String, line: &str) {
    if !line.is_empty() {
        text.push('\n');
        text.push_str(line);
    }
}

/// Parses a line that starts with one of the [`PREFIXES`].
fn parse_prefixed_line(line: &str) -> Option<(Outcome, &str)> {
    let mut prefixes = PREFIXES.iter();
    prefixes.find_map(|&(prefix, outcome)| Some((outcome, line.strip_prefix(prefix)?)))
}

/// Returns the name in the heading of a test's output: `---- a::b stdout ----`.
fn parse_heading(line: &str) -> Option<&str> {
    line.strip_prefix("---- ")?.strip_suffix(" stdout ----")
}

/// Returns true if the test harness has printed the line as progress or as its result.
fn is_harness_line(line: &str) -> bool {
    let result = line.strip_prefix("test ");
    let result = result.and_then(|line| line.split_once(" ... "));
    line.starts_with("running ") && line.trim_end_matches('s').ends_with(" test")
        || line.starts_with("test result: ")
        || result.is_some_and(|(_, result)| {
            matches!(result, "ok" | "FAILED") || result.starts_with("ignored")
        })
}

/// Parses the last line of the harness: `test result: ok. 3 passed; 0 failed; …`. Earlier lines of
/// this kind come from a harness that a test has started.
fn parse_result(text: &str) -> Option<Counts> {
    let mut lines = text.lines().rev();
    let line = lines.find_map(|line| line.strip_prefix("test result: "))?;
    let (_, numbers) = line.split_once(". ")?;
    let mut counts = Counts::default();
    for part in numbers.split(';') {
        let Some((number, label)) = part.trim().split_once(' ') else {
            continue;
        };
        match label {
            "passed" => counts.passed = number.parse().ok()?,
            "failed" => counts.failed = number.parse().ok()?,
            "ignored" => counts.ignored = number.parse().ok()?,
            _ => {}
        }
    }
    Some(counts)
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// The output of a binary with a test of each kind.
    pub const SEVERAL_TESTS: &str = "
running 6 tests
test a::long ... ignored, takes long
test a::broken ... FAILED
from a child process
test a::known ... ok
test a::loud ... ok
test a::quiet ... ok
test a::root ... ok

successes:

---- a::known stdout ----
EXPECTED FAILURE: a port is reused too early

---- a::loud stdout ----
took 3 ms

---- a::root stdout ----
SKIPPED: this test requires root
SKIPPED: this test requires tmux


successes:
    a::known
    a::loud
    a::quiet
    a::root

failures:

---- a::broken stdout ----
SKIPPED: a part of this test
assertion failed
    indented


failures:
    a::broken

test result: FAILED. 4 passed; 1 failed; 1 ignored; 0 measured; 3 filtered out; finished in 0.01s
";

    const ONE_TEST: &str = "
running 1 test
test a::b ... ok

successes:

---- a::b stdout ----
SKIPPED: this test requires root
    indented


successes:
    a::b

test result: ok. 1 passed; 0 failed; 0 ignored; 0 measured; 9 filtered out; finished in 0.00s
";

    #[test]
    fn each_test_of_a_binary_is_counted_once() {
        let output = Output::of_several_tests(SEVERAL_TESTS, false);
        let counts = Counts {
            passed: 2,
            failed: 1,
            skipped: 1,
            expected_failures: 1,
            ignored: 1,
        };
        assert_eq!(output.counts, counts);
        let tests = output.tests.iter();
        let tests: Vec<_> = tests
            .map(|test| (&*test.name, test.outcome, &*test.reason))
            .collect();
        let fault = "a port is reused too early";
        let expected = [
            ("a::known", Outcome::ExpectedFailure, fault),
            ("a::loud", Outcome::Passed, ""),
            ("a::root", Outcome::Skipped, "this test requires root"),
            ("a::quiet", Outcome::Passed, ""),
            ("a::broken", Outcome::Failed, ""),
        ];
        assert_eq!(tests, expected);
        assert_eq!(output.tests[1].text, "\ntook 3 ms");
        assert_eq!(output.other_text, "\nfrom a child process");
    }

    #[test]
    fn a_skipped_test_has_not_passed() {
        let output = Output::of_one_test("a::b", ONE_TEST, true);
        assert_eq!((output.counts.passed, output.counts.skipped), (0, 1));
        assert_eq!(
            output.tests[0].text,
            "\nSKIPPED: this test requires root\n    indented"
        );
    }

    #[test]
    fn the_tests_of_a_harness_that_a_test_has_started_are_not_counted() {
        let inner = "test result: ok. 3 passed; 0 failed; 0 ignored";
        let text = ONE_TEST.replace("SKIPPED: this test requires root", inner);
        assert_eq!(Output::of_one_test("a::b", &text, true).counts.passed, 1);
    }

    #[test]
    fn an_ignored_test_has_no_result() {
        let text = "running 1 test\ntest a::b ... ignored\n\n\
                    test result: ok. 0 passed; 0 failed; 1 ignored";
        let output = Output::of_one_test("a::b", text, true);
        assert_eq!((output.tests.len(), output.counts.ignored), (0, 1));
    }

    #[test]
    fn a_crash_is_a_failure_and_its_message_is_kept() {
        let text = "running 1 test\ntest a::b ... stack overflow\n";
        let output = Output::of_one_test("a::b", text, false);
        assert_eq!(output.counts.failed, 1);
        assert_eq!(output.tests[0].text, "\nstack overflow");
        let output = Output::of_several_tests(text, false);
        assert_eq!(output.counts.failed, 1);
        assert!(output.other_text.ends_with("stack overflow"));
    }
}
