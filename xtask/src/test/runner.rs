//! Runs tests, several at a time.
//!
//! Each test that uses the lab has its own process, so that its duration can be measured and tests
//! that mostly wait can run side by side. They do not disturb each other, because each lab has its
//! own network namespaces. A binary that does not use the lab runs all its tests in one process.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _};
use std::os::unix::process::CommandExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::{self, Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc;
use std::time::Instant;
use std::{env, thread};

use anyhow::{Context as _, Result};

use super::binary::Binary;
use super::finished::Finished;
use super::output::Output;
use super::progress::Progress;
use super::suite::Suite;
use super::time_limit;
use crate::build::Profile;
use crate::workspace::Workspace;

/// Set for all processes of a test run, so that `lab guard` can find them.
const RUN_VARIABLE: &str = "LB_TEST_RUN";

/// All CPUs, in the unit of a job's share.
const MACHINE: usize = u32::MAX as usize;

/// A process that runs tests.
#[derive(Debug, Clone)]
pub struct Job<'a> {
    pub suite: Suite,
    pub binary: &'a Binary,
    /// A filter for the tests of the binary in the suite `unit`; otherwise the name of one test.
    name: Option<String>,
}

/// Runs the jobs in their order. Each one occupies a share of the machine: one of `parallel(suite)`.
/// A job starts when its share is free and `wait_until_prepared` has returned, so suites overlap.
pub fn run(
    jobs: &[Job<'_>],
    parallel: impl Fn(Suite) -> usize,
    mut wait_until_prepared: impl FnMut(Suite) -> Result<()>,
    progress: &Progress,
) -> Result<Vec<(Suite, Finished)>> {
    let work = |job: &Job<'_>| Ok((job.suite, job.run(progress)?));
    let share =
        |job: &Job<'_>| wait_until_prepared(job.suite).map(|()| MACHINE / parallel(job.suite));
    run_with_shares(jobs, share, work)?.into_iter().collect()
}

/// Calls `work` for each job in a thread, as soon as the job's `share` of [`MACHINE`] is free.
fn run_with_shares<J: Sync, T: Send>(
    jobs: &[J],
    mut share: impl FnMut(&J) -> Result<usize>,
    work: impl Fn(&J) -> T + Sync,
) -> Result<Vec<T>> {
    thread::scope(|scope| {
        let (sender, ended) = mpsc::channel();
        let (mut free, mut results) = (MACHINE, Vec::new());
        for job in jobs {
            let share = share(job)?;
            while free < share {
                let (share, result) = ended.recv()?;
                free += share;
                results.push(result);
            }
            free -= share;
            let (sender, work) = (sender.clone(), &work);
            // After a panic without a message in the channel, the loop would wait forever.
            scope.spawn(move || sender.send((share, catch_unwind(AssertUnwindSafe(|| work(job))))));
        }
        drop(sender);
        results.extend(ended.iter().map(|(_, result)| result));
        let results = results.into_iter();
        Ok(results
            .map(|result| result.unwrap_or_else(|panic| resume_unwind(panic)))
            .collect())
    })
}

impl<'a> Job<'a> {
    pub fn new(suite: Suite, binary: &'a Binary, name: Option<String>) -> Self {
        Self {
            suite,
            binary,
            name,
        }
    }

    /// Returns the size of the test binary, which is a guess of how long its tests take.
    pub fn binary_size(&self) -> u64 {
        fs::metadata(&self.binary.executable).map_or(0, |file| file.len())
    }

    /// Runs the tests and reports them to `progress`.
    fn run(&self, progress: &Progress) -> Result<Finished> {
        let Self {
            suite,
            binary,
            name,
        } = self;
        let mut command = binary.command(*suite);
        // Without `--show-output`, the harness hides the line of a skipped test.
        command
            .args(name)
            .arg("--show-output")
            .env(RUN_VARIABLE, process::id().to_string());
        if binary.uses_lab {
            command.args(["--exact", "--test-threads=1"]);
        } else if *suite != Suite::Unit {
            command.args(["--exact", "--ignored"]);
        }
        let mut log = anonymous_file()?;
        command.stdin(Stdio::null());
        command.stdout(log.try_clone()?).stderr(log.try_clone()?);
        let test = name.clone().filter(|_| *suite != Suite::Unit);
        let job_name = test.as_ref().unwrap_or(&binary.name).clone();
        progress.start_job(*suite, &job_name);
        let started = Instant::now();
        let child = command.spawn();
        let mut child = child.with_context(|| format!("cannot start {}", binary.name))?;
        let limit = time_limit::of_test(*suite, name.as_deref().unwrap_or_default());
        let cpu_time = time_limit::wait_or_kill(&mut child, limit)?;
        let succeeded = child.wait()?.success();
        let took = started.elapsed();
        let mut text = Vec::new();
        log.rewind()?;
        log.read_to_end(&mut text)?;
        let text = String::from_utf8_lossy(&text);
        let mut output = match &test {
            Some(test) => Output::of_one_test(test, &text, succeeded),
            None => Output::of_several_tests(&text, succeeded),
        };
        if cpu_time.is_none() {
            let hanging = match &test {
                Some(test) => vec![test.as_str()],
                None => time_limit::unfinished_tests(&text),
            };
            let limit = humantime::format_duration(limit);
            output.fail(
                &hanging,
                &format!("the test hangs: it was killed after {limit}"),
            );
        }
        let result = Finished {
            binary: binary.name.clone(),
            output,
            test,
            took,
            cpu_time: cpu_time.filter(|_| progress.is_verbose(*suite)),
        };
        progress.finish_job(*suite, &job_name, &result);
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
        let mut command = Command::new(workspace.binary(Profile::Test, "lab"));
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

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[test]
    fn jobs_run_side_by_side_as_far_as_their_shares_allow() {
        let shares = [2, 4, 4, 1, 2, 4, 4].map(|parallel| MACHINE / parallel);
        // Without three jobs at the same time, the test hangs.
        let (three_jobs, used) = (Barrier::new(3), AtomicUsize::new(0));
        let work = |&share: &usize| {
            let all = used.fetch_add(share, Ordering::SeqCst) + share;
            if share < MACHINE {
                three_jobs.wait();
            }
            thread::sleep(std::time::Duration::from_millis(20));
            used.fetch_sub(share, Ordering::SeqCst);
            all
        };
        let loads = run_with_shares(&shares, |&share| Ok(share), work).unwrap();
        assert_eq!((loads.len(), loads.iter().max()), (7, Some(&MACHINE)));
    }
}
