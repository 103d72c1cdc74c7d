//! Runs tests, several at a time.
//!
//! Each test that uses the lab has its own process, so that its duration can be measured and tests
//! that mostly wait can run side by side. They do not disturb each other, because each lab has its
//! own network namespaces. A binary that does not use the lab runs all its tests in one process.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _};
use std::os::unix::process::CommandExt as _;
use std::process::{self, Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;
use std::{env, iter, thread};

use anyhow::{Context as _, Result};

use super::binary::Binary;
use super::cpu_time;
use super::finished::Finished;
use super::output::Output;
use super::progress::Progress;
use crate::build::Profile;
use crate::workspace::Workspace;

/// Set for all processes of a test run, so that `lab guard` can find them.
const RUN_VARIABLE: &str = "LB_TEST_RUN";

/// A process that runs tests.
#[derive(Debug, Clone)]
pub struct Job<'a> {
    binary: &'a Binary,
    /// The name of one test if the binary uses the lab; otherwise a filter for its tests.
    name: Option<String>,
    /// True for the tests with `#[ignore]`, instead of the other tests.
    runs_ignored: bool,
}

/// Runs the jobs, up to `parallel` at a time.
pub fn run(jobs: Vec<Job<'_>>, parallel: usize, progress: &Progress) -> Result<Vec<Finished>> {
    let jobs = Mutex::new(jobs.into_iter());
    let next = || jobs.lock().unwrap_or_else(PoisonError::into_inner).next();
    let work = || -> Vec<_> { iter::from_fn(next).map(|job| job.run(progress)).collect() };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..parallel).map(|_| scope.spawn(work)).collect();
        let results = workers.into_iter().map(|worker| worker.join());
        results
            .flat_map(|results| results.expect("a worker does not panic"))
            .collect()
    })
}

impl<'a> Job<'a> {
    pub fn new(binary: &'a Binary, name: Option<String>) -> Self {
        Self {
            binary,
            name,
            runs_ignored: false,
        }
    }

    /// Selects the tests with `#[ignore]` that have `filter` in their name.
    pub fn ignored(binary: &'a Binary, filter: String) -> Self {
        Self {
            runs_ignored: true,
            ..Self::new(binary, Some(filter))
        }
    }

    /// Returns the size of the test binary, which is a guess of how long its tests take.
    pub fn binary_size(&self) -> u64 {
        fs::metadata(&self.binary.executable).map_or(0, |file| file.len())
    }

    /// Runs the tests and reports them to `progress`.
    fn run(&self, progress: &Progress) -> Result<Finished> {
        let Self {
            binary,
            name,
            runs_ignored,
        } = self;
        let mut command = binary.command();
        // Without `--show-output`, the harness hides the line of a skipped test.
        command
            .args(name)
            .arg("--show-output")
            .env(RUN_VARIABLE, process::id().to_string());
        if binary.uses_lab {
            command.args(["--exact", "--test-threads=1"]);
        }
        if *runs_ignored {
            command.arg("--ignored");
        }
        let mut log = anonymous_file()?;
        command.stdin(Stdio::null());
        command.stdout(log.try_clone()?).stderr(log.try_clone()?);
        let test = name.clone().filter(|_| binary.uses_lab || *runs_ignored);
        let job_name = test.as_ref().unwrap_or(&binary.name).clone();
        progress.start_job(&job_name);
        let started = Instant::now();
        let child = command.spawn();
        let mut child = child.with_context(|| format!("cannot start {}", binary.name))?;
        let cpu_time = progress.is_verbose.then(|| cpu_time::wait_for_exit(&child));
        let succeeded = child.wait()?.success();
        let took = started.elapsed();
        let mut text = Vec::new();
        log.rewind()?;
        log.read_to_end(&mut text)?;
        let text = String::from_utf8_lossy(&text);
        let result = Finished {
            binary: binary.name.clone(),
            output: match &test {
                Some(test) => Output::of_one_test(test, &text, succeeded),
                None => Output::of_several_tests(&text, succeeded),
            },
            test,
            took,
            cpu_time: cpu_time.flatten(),
        };
        progress.finish_job(&job_name, &result);
        Ok(result)
    }
}

/// Returns a new file without a name, so that nothing is left if this process is killed.
fn anonymous_file() -> Result<File> {
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    let path = env::temp_dir().join(format!("lb-test-output-{}-{number}", process::id()));
    let mut options = File::options();
    let file = options.read(true).append(true).create_new(true).open(&path);
    let file = file.with_context(|| format!("cannot create {}", path.display()))?;
    fs::remove_file(path)?;
    Ok(file)
}

/// The process `lab guard`. When xtask ends, even if it is killed, the guard removes what the tests
/// have left behind.
pub struct Guard(Child);

impl Guard {
    pub fn start(workspace: &Workspace) -> Result<Self> {
        let mut command = Command::new(workspace.binary(Profile::Dev, "lab"));
        command.args(["guard", &process::id().to_string()]);
        // The guard gets its own process group, so that Ctrl-C does not end it.
        command.process_group(0).stdin(Stdio::piped());
        Ok(Self(command.spawn().context("cannot start `lab guard`")?))
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // `wait` closes the standard input of the child. That is its signal to clean up.
        match self.0.wait() {
            Ok(status) if status.success() => {}
            result => eprintln!("xtask: the cleanup after the tests failed: {result:?}"),
        }
    }
}
