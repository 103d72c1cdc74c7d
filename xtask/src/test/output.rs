//! Parses what test binaries print.

use std::ops::AddAssign;

/// Prefix of the line that says why a test was skipped.
const SKIPPED: &str = "SKIPPED: ";

/// Numbers of tests.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    pub passed: u32,
    pub failed: u32,
    pub ignored: u32,
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.ignored += other.ignored;
    }
}

/// The output of a test binary.
#[derive(Debug, PartialEq, Eq)]
pub struct Output {
    pub counts: Counts,
    /// Why tests were skipped.
    pub skipped: Vec<String>,
    /// What the tests have printed, without the lines of the test harness. Each line begins with a
    /// line break.
    pub text: String,
}

impl Output {
    /// Parses the output of one test, or of several tests.
    pub fn parse(text: &str, is_one_test: bool) -> Self {
        let mut output = Self {
            counts: Counts::default(),
            skipped: Vec::new(),
            text: String::new(),
        };
        let mut is_in_name_list = false;
        for line in text.lines() {
            if let Some(counts) = parse_result(line) {
                output.counts += counts;
                continue;
            }
            // Skip the headings `successes:` and `failures:`, and the indented test names that the
            // harness lists below them.
            is_in_name_list = matches!(line, "successes:" | "failures:")
                || is_in_name_list && line.starts_with("    ");
            let is_redundant_heading = is_one_test && line.starts_with("---- ");
            if is_in_name_list || is_redundant_heading || is_harness_line(line) {
                continue;
            }
            output
                .skipped
                .extend(line.strip_prefix(SKIPPED).map(str::to_owned));
            output.text.push('\n');
            output.text.push_str(line);
        }
        output
    }
}

/// Returns true if the line is empty or was printed by the test harness.
fn is_harness_line(line: &str) -> bool {
    line.is_empty()
        || line.starts_with("running ") && line.trim_end_matches('s').ends_with(" test")
        || line.starts_with("test ") && line.ends_with(" ... ok")
}

/// Parses the last line of the harness: `test result: ok. 3 passed; 0 failed; …`.
fn parse_result(line: &str) -> Option<Counts> {
    let (_, numbers) = line.strip_prefix("test result: ")?.split_once(". ")?;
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
mod tests {
    use super::*;

    #[test]
    fn the_last_line_of_the_harness_is_parsed() {
        let line = "test result: FAILED. 12 passed; 1 failed; 2 ignored; 0 measured; 3 filtered out; finished in 0.01s";
        let counts = Counts {
            passed: 12,
            failed: 1,
            ignored: 2,
        };
        assert_eq!(parse_result(line), Some(counts));
        assert_eq!(parse_result("test a::b ... ok"), None);
    }

    #[test]
    fn only_the_output_of_the_tests_is_kept() {
        let text = "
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
        let output = Output::parse(text, true);
        assert_eq!(
            output.text,
            "\nSKIPPED: this test requires root\n    indented"
        );
        assert_eq!(output.skipped, ["this test requires root"]);
        assert_eq!(output.counts.passed, 1);
        let output_of_several_tests = Output::parse(text, false);
        assert!(
            output_of_several_tests
                .text
                .starts_with("\n---- a::b stdout ----\n")
        );
    }
}
