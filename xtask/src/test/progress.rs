//! Prints the progress and the failures of a test run.
//!
//! On a terminal, one line is rewritten. In a log, a new line is added from time to time.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal as _};
use std::ops::Range;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{env, thread};

use super::finished::Finished;
use super::output::Counts;
use super::suite::Suite;

/// Time between two updates on a terminal, and in a log.
const TERMINAL_INTERVAL: Duration = Duration::from_millis(250);
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// A job is named in the progress line after this time, so that a hanging test can be found.
const SLOW_JOB: Duration = Duration::from_secs(30);
/// Moves the cursor to the start of the line, and erases the line.
const ERASE_LINE: &str = "\r\x1b[K";
/// Turn the terminal's line wrapping off and on. A wrapped line could not be erased.
const WRAP_OFF: &str = "\x1b[?7l";
const WRAP_ON: &str = "\x1b[?7h";

/// The progress of a test run. All threads that run its jobs share it.
#[derive(Debug)]
pub struct Progress {
    jobs: usize,
    /// True if each test is printed, and not only the failed tests.
    is_verbose: bool,
    is_terminal: bool,
    started: Instant,
    /// Locked while a thread prints, so that the progress line does not end up inside a failure.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    finished_jobs: usize,
    counts: Counts,
    /// The running jobs, oldest first.
    running: Vec<RunningJob>,
    /// For each suite, the start of its first job and the end of its last one.
    times: BTreeMap<Suite, Range<Instant>>,
}

#[derive(Debug)]
struct RunningJob {
    suite: Suite,
    name: String,
    started: Instant,
}

impl Progress {
    /// Creates the progress of a run with `jobs` processes.
    pub fn new(jobs: usize, is_verbose: bool) -> Self {
        let is_dumb = env::var_os("TERM").is_some_and(|name| name == "dumb");
        Self {
            jobs,
            is_verbose,
            is_terminal: io::stderr().is_terminal() && !is_dumb,
            started: Instant::now(),
            state: Mutex::default(),
        }
    }

    /// Returns true if each test of `suite` is printed.
    pub fn is_verbose(&self, suite: Suite) -> bool {
        self.is_verbose || suite.prints_measurements()
    }

    /// Returns the time from the start of the first job of `suite` to the end of its last one.
    pub fn time_of(&self, suite: Suite) -> Duration {
        let state = self.lock();
        let time = state.times.get(&suite);
        time.map_or(Duration::ZERO, |time| time.end - time.start)
    }

    /// Prints the progress while `work` runs.
    pub fn show_during<T>(&self, work: impl FnOnce() -> T) -> T {
        let interval = match self.is_terminal {
            true => TERMINAL_INTERVAL,
            false => LOG_INTERVAL,
        };
        let result = thread::scope(|scope| {
            // The thread ends when the sender is dropped.
            let (_sender, receiver) = mpsc::channel::<()>();
            scope.spawn(move || {
                while receiver.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                    self.print_line();
                }
            });
            work()
        });
        self.erase_line();
        result
    }

    /// Records that the job `name` starts.
    pub fn start_job(&self, suite: Suite, name: &str) {
        let (mut state, name, started) = (self.lock(), name.to_owned(), Instant::now());
        state.times.entry(suite).or_insert(started..started);
        state.running.push(RunningJob {
            suite,
            name,
            started,
        });
    }

    /// Records the result of the job `name`, and prints its failures.
    pub fn finish_job(&self, suite: Suite, name: &str, result: &Finished) {
        let (mut state, is_verbose) = (self.lock(), self.is_verbose(suite));
        state.running.retain(|job| job.name != name);
        state
            .times
            .entry(suite)
            .and_modify(|time| time.end = Instant::now());
        state.finished_jobs += 1;
        state.counts += result.output.counts;
        if result.has_failed() || is_verbose && !result.output.tests.is_empty() {
            self.erase_line();
            println!("{}", result.describe(is_verbose));
        }
    }

    fn print_line(&self) {
        let state = self.lock();
        let line = self.line(&state, Instant::now());
        // One write for the whole text, so that Ctrl-C cannot leave the wrapping off.
        let text = match self.is_terminal {
            true => format!("{ERASE_LINE}{WRAP_OFF}{line}{WRAP_ON}"),
            false => line + "\n",
        };
        eprint!("{text}");
    }

    fn erase_line(&self) {
        if self.is_terminal {
            eprint!("{ERASE_LINE}");
        }
    }

    /// Returns a line such as `xtask: lab: 40% after 35 s: 120 passed, 1 failed`.
    fn line(&self, state: &State, now: Instant) -> String {
        let suites: BTreeSet<Suite> = state.running.iter().map(|job| job.suite).collect();
        let suites = match suites.is_empty() {
            true => "preparing".to_owned(),
            false => Vec::from_iter(suites.into_iter().map(Suite::name)).join(", "),
        };
        let counts = state.counts;
        let percent = 100 * state.finished_jobs / self.jobs.max(1);
        let (seconds, passed) = ((now - self.started).as_secs(), counts.passed);
        let mut line = format!("xtask: {suites}: {percent}% after {seconds} s: {passed} passed");
        for (count, label) in [
            (counts.failed, "failed"),
            (counts.skipped, "skipped"),
            (counts.expected_failures, "failed as expected"),
        ] {
            if count > 0 {
                line += &format!(", {count} {label}");
            }
        }
        if let Some(RunningJob { name, started, .. }) = state.running.first()
            && now - *started >= SLOW_JOB
        {
            line += &format!("; running for {} s: {name}", (now - *started).as_secs());
        }
        line
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_has_the_numbers_and_names_a_slow_job() {
        let progress = Progress::new(4, false);
        let job = |suite, name: &str| RunningJob {
            suite,
            name: name.into(),
            started: progress.started,
        };
        let mut state = State {
            finished_jobs: 3,
            running: vec![job(Suite::Unit, "a::slow"), job(Suite::Lab, "b")],
            ..State::default()
        };
        (state.counts.passed, state.counts.skipped) = (2, 1);
        let line = |time| progress.line(&state, progress.started + time);
        assert_eq!(
            line(Duration::from_secs(5)),
            "xtask: unit, lab: 75% after 5 s: 2 passed, 1 skipped"
        );
        assert!(line(SLOW_JOB).ends_with("; running for 30 s: a::slow"));
    }

    #[test]
    fn measurements_are_printed_without_a_flag() {
        assert!(Progress::new(1, false).is_verbose(Suite::Bench));
        assert!(!Progress::new(1, false).is_verbose(Suite::Lab));
    }
}
