//! Collects the test results of each kernel and prints them as a table.

use std::collections::BTreeMap;

use anyhow::{Result, bail};

/// The hooks that `lb` can attach to. Each has a test with this name in `tests/it/other_kernels/life_cycle.rs`.
const HOOKS: [&str; 4] = ["xdp_native", "xdp_generic", "tc", "local"];

/// Test results of one kernel.
#[derive(Debug, Default)]
pub struct Report {
    /// For each hook, whether its test passed.
    passed: BTreeMap<String, bool>,
    /// For each hook, the last step that its test started.
    steps: BTreeMap<String, String>,
    /// For each eBPF program, the number of instructions that the verifier processed.
    verified: BTreeMap<String, String>,
    /// The test to which the current output belongs.
    current: Option<String>,
    /// True if all tests passed and the kernel reported no errors.
    pub succeeded: bool,
}

impl Report {
    /// Reads a line of the tests' output.
    pub fn read_line(&mut self, line: &str) {
        if let Some((name, result)) = line
            .strip_prefix("test other_kernels::life_cycle::variants::")
            .and_then(|rest| rest.split_once(" ... "))
        {
            self.passed.insert(name.to_owned(), result == "ok");
        } else if let Some(name) = line
            .strip_prefix("---- ")
            .and_then(|rest| rest.strip_suffix(" stdout ----"))
        {
            self.current = name
                .strip_prefix("other_kernels::life_cycle::variants::")
                .map(str::to_owned);
        } else if let (Some(step), Some(hook)) = (line.strip_prefix("step: "), &self.current) {
            self.steps.insert(hook.clone(), step.to_owned());
        } else if let Some((program, count)) = line
            .strip_suffix(" verified instructions")
            .and_then(|line| line.split_once(": "))
        {
            self.verified.insert(program.to_owned(), count.to_owned());
        }
    }

    fn result(&self, hook: &str) -> &'static str {
        match self.passed.get(hook) {
            Some(true) => "ok",
            Some(false) => "FAILED",
            None => "not run",
        }
    }

    /// Returns the failures, one per line.
    fn failures(&self) -> Vec<String> {
        let mut messages = Vec::new();
        for hook in HOOKS {
            let result = self.result(hook);
            if result != "ok" {
                let step = self.steps.get(hook);
                let step = step.map(|step| format!(" at step \"{step}\""));
                messages.push(format!("{hook} {result}{}", step.unwrap_or_default()));
            }
        }
        if messages.is_empty() && !self.succeeded {
            messages
                .push("another test failed, or the kernel reported an error: see above".to_owned());
        }
        messages
    }
}

/// Prints a row for each kernel.
///
/// # Errors
/// If there are failures on any kernel.
pub fn summarise(reports: &[(&str, Report)]) -> Result<()> {
    eprintln!();
    row("kernel", HOOKS);
    for (kernel, report) in reports {
        row(kernel, HOOKS.map(|hook| report.result(hook)));
    }
    let programs = reports
        .iter()
        .flat_map(|(_, report)| report.verified.keys());
    let mut programs: Vec<&str> = programs.map(String::as_str).collect();
    programs.sort_unstable();
    programs.dedup();
    eprintln!();
    row("verified instructions", programs.iter().copied());
    for (kernel, report) in reports {
        let count = |program: &&str| report.verified.get(*program).map_or("-", String::as_str);
        row(kernel, programs.iter().map(count));
    }
    let mut failed = Vec::new();
    for (kernel, report) in reports {
        let failures = report.failures();
        if !failures.is_empty() {
            failed.push(format!("{kernel}: {}", failures.join(", ")));
        }
    }
    if !failed.is_empty() {
        bail!("{}", failed.join("; "));
    }
    Ok(())
}

fn row<'a>(name: &str, cells: impl IntoIterator<Item = &'a str>) {
    let cells: String = cells
        .into_iter()
        .map(|cell| format!(" {cell:>11}"))
        .collect();
    eprintln!("{name:<30}{cells}");
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "\
test kernel::load::every_program_passes_the_verifier_far_below_its_limit ... ok
test other_kernels::life_cycle::variants::local ... ok
test other_kernels::life_cycle::variants::tc ... FAILED
test other_kernels::life_cycle::variants::xdp_generic ... ok
test other_kernels::life_cycle::variants::xdp_native ... ok

successes:

---- kernel::load::every_program_passes_the_verifier_far_below_its_limit stdout ----
lb: 324288 verified instructions

---- other_kernels::life_cycle::variants::local stdout ----
step: starts
step: serves

failures:

---- other_kernels::life_cycle::variants::tc stdout ----
step: starts
step: serves

thread 'other_kernels::life_cycle::variants::tc' panicked at tests/it/other_kernels/life_cycle.rs:88:9:
";

    fn report(output: &str) -> Report {
        let mut report = Report {
            succeeded: !output.contains("FAILED"),
            ..Report::default()
        };
        output.lines().for_each(|line| report.read_line(line));
        report
    }

    #[test]
    fn a_report_has_the_failed_hook_and_step() {
        let failed = report(OUTPUT);
        assert_eq!(failed.verified["lb"], "324288");
        assert_eq!(failed.failures(), ["tc FAILED at step \"serves\""]);
        let passed = report(&OUTPUT.replace("FAILED", "ok"));
        assert_eq!(passed.failures(), Vec::<String>::new());
        assert!(summarise(&[("6.1", passed)]).is_ok());
        assert!(summarise(&[("6.1", failed)]).is_err());
    }

    #[test]
    fn missing_tests_are_failures() {
        let report = Report {
            succeeded: true,
            ..Report::default()
        };
        assert_eq!(report.failures().len(), HOOKS.len());
    }

    #[test]
    fn a_kernel_error_is_a_failure_even_if_all_tests_pass() {
        let mut report = report(&OUTPUT.replace("FAILED", "ok"));
        report.succeeded = false;
        assert_eq!(report.failures().len(), 1);
    }
}
