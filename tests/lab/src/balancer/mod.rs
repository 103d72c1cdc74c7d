//! Runs `lb` in a lab's balancer namespace, and reads its JSON output. The agent has the
//! restrictions of `lb.service`: see [`unit`](mod@unit).

mod admin_api;
mod configuration;
pub mod leader_history;
mod report;
pub mod unit;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal};
use serde::de::DeserializeOwned;

pub use self::configuration::{
    Configuration, DataPath, Hook, POOL, READ_SERVICE, ServerEntry, WRITE_SERVICE,
};
pub use self::report::{
    ConnectionLogCount, Flow, Flows, MissingConnections, Peer, Pool, Server, Service, ServiceCount,
    Stats, Status, Target, TargetCount, TraceResult, VerdictCount,
};
use self::unit::DescriptorStore;
use crate::binaries;
use crate::lab::{Lab, Loopback, Namespace, Process};
use crate::traffic::sampling::Sampler;
use crate::wait::{wait_for, wait_until};

/// Longest wait for a line of the log.
const LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// How long `lb` may take to exit after SIGTERM.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// An `lb` process, running or not. Dropping it kills the process; the pinned maps and links stay
/// in the lab's bpffs until the lab is removed.
#[derive(Debug)]
pub struct Balancer {
    namespace: Namespace,
    configuration: PathBuf,
    bpffs: PathBuf,
    run_directory: PathBuf,
    log: PathBuf,
    log_filter: Option<&'static str>,
    has_own_resolver_files: bool,
    program: Option<PathBuf>,
    is_root: bool,
    environment: Vec<(String, String)>,
    arguments: Vec<String>,
    descriptor_store: Option<DescriptorStore>,
    process: Option<Process>,
}

impl Balancer {
    /// Writes the configuration and starts `lb`. Does not wait until it serves.
    pub fn start(lab: &Lab, configuration: &Configuration) -> Result<Self> {
        let mut balancer = Self::with_configuration(lab, &configuration.to_toml())?;
        balancer.start_process()?;
        Ok(balancer)
    }

    /// Writes `toml` to `lb.toml`, but does not start `lb`.
    pub fn with_configuration(lab: &Lab, toml: &str) -> Result<Self> {
        let run = lab.run_directory().to_owned();
        let bpffs = lab.bpffs().to_owned();
        Self::in_directories(lab, lab.balancer(), run, bpffs, toml)
    }

    /// Same as [`with_configuration`](Self::with_configuration), but on another host of the lab.
    /// Its files and its pins are stored in subdirectories called `name`.
    pub fn on_host(lab: &Lab, host: &Namespace, name: &str, toml: &str) -> Result<Self> {
        let (run, bpffs) = (lab.run_directory().join(name), lab.bpffs().join(name));
        for directory in [&run, &bpffs] {
            fs::create_dir_all(directory)
                .with_context(|| format!("cannot create {}", directory.display()))?;
        }
        Self::in_directories(lab, host, run, bpffs, toml)
    }

    /// Creates a `Balancer` on each balancer host of the lab, all with the same `toml`. Does not
    /// start them.
    pub fn on_each(lab: &Lab, toml: &str) -> Result<Vec<Self>> {
        let hosts = lab.balancers().iter();
        hosts
            .map(|host| Self::on_host(lab, host, host.name(), toml))
            .collect()
    }

    /// Writes `toml` to `lb.toml` for an agent of the current user. Does not start `lb`.
    pub fn on_loopback(loopback: &Loopback, toml: &str) -> Result<Self> {
        let run = loopback.directory().to_owned();
        Self::unrestricted(loopback.host(), run.clone(), run, toml)
    }

    fn in_directories(
        lab: &Lab,
        namespace: &Namespace,
        run: PathBuf,
        bpffs: PathBuf,
        toml: &str,
    ) -> Result<Self> {
        let mut balancer = Self::unrestricted(namespace, run, bpffs, toml)?;
        if !lab.agent_is_root() {
            balancer.run_restricted()?;
            unit::give_to_user(&balancer.bpffs)?;
        }
        Ok(balancer)
    }

    fn unrestricted(
        namespace: &Namespace,
        run: PathBuf,
        bpffs: PathBuf,
        toml: &str,
    ) -> Result<Self> {
        let configuration = run.join("lb.toml");
        fs::write(&configuration, toml)
            .with_context(|| format!("cannot write {}", configuration.display()))?;
        Ok(Self {
            namespace: namespace.clone(),
            configuration,
            log: run.join("lb.log"),
            bpffs,
            run_directory: run,
            log_filter: None,
            has_own_resolver_files: false,
            program: None,
            is_root: true,
            environment: Vec::new(),
            arguments: Vec::new(),
            descriptor_store: None,
            process: None,
        })
    }

    /// Returns the command that starts `lb` in this lab. Tests also use the command to check that a
    /// second `lb` refuses to start.
    pub fn command(&self) -> Result<Command> {
        let program = match &self.program {
            Some(program) => program.clone(),
            None => binaries::find("lb")?,
        };
        let mut command = match &self.descriptor_store {
            Some(store) => store.command(&program)?,
            None => Command::new(program),
        };
        command.arg("run");
        command.arg("--config").arg(&self.configuration);
        command.arg("--bpffs").arg(&self.bpffs);
        command.arg("--run-dir").arg(&self.run_directory);
        if let Some(filter) = self.log_filter {
            command.env("RUST_LOG", filter);
        }
        if self.has_own_resolver_files {
            command
                .arg("--resolv-conf")
                .arg(self.run_directory.join("resolv.conf"));
            command.arg("--hosts").arg(self.run_directory.join("hosts"));
        }
        command.args(&self.arguments);
        command.envs(self.environment.iter().cloned());
        if !self.is_root {
            unit::restrict(&mut command)?;
        }
        Ok(command)
    }

    /// From the next start, the agent runs as root, without the restrictions of `lb.service`.
    /// `_reason` tells the reader why the test needs root.
    pub fn run_as_root(&mut self, _reason: &'static str) {
        self.is_root = true;
    }

    /// From the next start, the agent runs with the restrictions of `lb.service`.
    pub fn run_restricted(&mut self) -> Result<()> {
        self.is_root = false;
        unit::give_to_user(&self.run_directory)
    }

    /// From the next start, the agent has a descriptor store and `--on-stop leave`, as in
    /// `lb.service`.
    pub fn use_descriptor_store(&mut self) -> Result<()> {
        let socket = self.run_directory.join("notify.sock");
        self.descriptor_store = Some(DescriptorStore::start(&socket)?);
        self.add_argument("--on-stop=leave");
        Ok(())
    }

    /// Returns the number of descriptors in the descriptor store.
    pub fn stored_descriptors(&self) -> usize {
        self.descriptor_store
            .as_ref()
            .map_or(0, DescriptorStore::count)
    }

    /// Sets an environment variable for the next start.
    pub fn set_variable(&mut self, name: &str, value: &str) {
        self.environment.push((name.to_owned(), value.to_owned()));
    }

    /// Adds an argument of `lb run` for the next start.
    pub fn add_argument(&mut self, argument: &str) {
        self.arguments.push(argument.to_owned());
    }

    /// Sets the bpffs for the next start.
    pub fn set_bpffs(&mut self, bpffs: &Path) {
        self.bpffs = bpffs.to_owned();
    }

    /// Sets the log filter (`RUST_LOG`) for the next start.
    pub fn set_log_filter(&mut self, filter: &'static str) {
        self.log_filter = Some(filter);
    }

    /// From the next start, host names are resolved with the files `resolv.conf` and `hosts` in the
    /// run directory.
    pub fn use_own_resolver_files(&mut self) {
        self.has_own_resolver_files = true;
    }

    /// Sets the program for the next start. `None` selects the `lb` of this build.
    pub fn set_program(&mut self, program: impl Into<Option<PathBuf>>) {
        self.program = program.into();
    }

    /// Starts `lb`, which must not be running. It uses the pinned maps and links of the previous
    /// process, if there are any.
    pub fn start_process(&mut self) -> Result<()> {
        self.start_logging_to(&self.log.clone())
    }

    /// Same as [`start_process`](Self::start_process), but writes the output to `log`.
    pub fn start_logging_to(&mut self, log: &Path) -> Result<()> {
        ensure!(self.process.is_none(), "lb is already running");
        self.process = Some(self.namespace.spawn(self.command()?, log)?);
        Ok(())
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) -> Result<()> {
        self.running()?.kill()?;
        self.process = None;
        Ok(())
    }

    /// Sends SIGTERM and waits until the process has exited.
    pub fn terminate(&mut self) -> Result<ExitStatus> {
        let status = self.running()?.terminate(SHUTDOWN_TIMEOUT)?;
        self.process = None;
        Ok(status)
    }

    /// Runs `lb detach`, which removes what an agent has left for the next one.
    pub fn detach(&self) -> Result<()> {
        let mut command = Command::new(binaries::find("lb")?);
        command.arg("detach").arg("--bpffs").arg(&self.bpffs);
        command.arg("--run-dir").arg(&self.run_directory);
        let output = self.namespace.enter(move || command.output())?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}", errors.trim_end());
        Ok(())
    }

    /// Sends a signal.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        self.running()?.signal(signal)
    }

    /// Returns the exit status if the process has exited by itself.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.exit_status()
    }

    /// Same as [`exit_status`](Self::exit_status). If the process has exited, also drops its
    /// handle, so that `lb` can be started again.
    pub fn take_exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.exit_status()?;
        self.process = None;
        Some(status)
    }

    /// Returns the process ID, if `lb` is running.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::pid)
    }

    /// Sets the maximum number of open files of the running agent.
    /// `None` restores the limit of `lb.service`.
    pub fn limit_open_files(&self, files: Option<u64>) -> Result<()> {
        let pid = self.pid().and_then(|pid| Pid::from_raw(pid as i32));
        let user = if self.is_root { 0 } else { unit::USER };
        unit::limit_open_files(pid.context("lb is not running")?, user, files)
    }

    /// Returns the path of the admin socket.
    pub fn socket(&self) -> PathBuf {
        self.run_directory.join("lb.sock")
    }

    /// Returns the path of the configuration file.
    pub fn configuration(&self) -> &Path {
        &self.configuration
    }

    /// Returns the path of the log.
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// Returns what the log has so far. A running agent may write a line long after its event
    /// became visible, so check for lines with [`expect_log`](Self::expect_log).
    pub fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the log contains `text`, and returns the log.
    ///
    /// # Panics
    /// The text does not appear.
    #[track_caller]
    pub fn expect_log(&self, text: &str) -> String {
        wait_until(LOG_TIMEOUT, || self.output().contains(text));
        let log = self.output();
        assert!(log.contains(text), "no {text:?} in:\n{log}");
        log
    }

    /// Waits until the log contains `text` `count` times.
    ///
    /// # Panics
    /// The text appears less often or more often.
    #[track_caller]
    pub fn expect_log_count(&self, text: &str, count: usize) {
        wait_until(LOG_TIMEOUT, || self.output().matches(text).count() >= count);
        let log = self.output();
        assert_eq!(log.matches(text).count(), count, "{text:?} in:\n{log}");
    }

    /// Returns the last lines of the log, for error messages.
    pub fn last_lines(&self, count: usize) -> String {
        let log = self.output();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(count)..].join("\n")
    }

    /// Returns what `lb status --json` prints.
    pub fn status(&self) -> Result<Status> {
        admin_api::get(&self.socket(), "status")
    }

    /// Returns what `lb stats --json` prints.
    pub fn stats(&self) -> Result<Stats> {
        admin_api::get(&self.socket(), "stats")
    }

    /// Runs `lb flows --json`.
    pub fn flows(&self) -> Result<Flows> {
        self.query("flows")
    }

    /// Returns what `lb flows --json --service NAME` prints.
    pub fn flows_of(&self, service: &str) -> Result<Flows> {
        admin_api::get(&self.socket(), &format!("flows?service={service}"))
    }

    /// Runs `lb reload` and returns its output. If it fails, the error contains its standard error.
    pub fn reload(&self) -> Result<String> {
        self.lb(&["reload"])
    }

    /// Runs an `lb` command and returns its output. If it fails, the error contains its standard
    /// error.
    pub fn lb(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(binaries::find("lb")?);
        command.args(arguments).arg("--socket").arg(self.socket());
        let output = command.output()?;
        if !output.status.success() {
            bail!("{}", String::from_utf8_lossy(&output.stderr).trim_end());
        }
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Runs `lb trace --json`. The result includes the exit code.
    pub fn trace(&self, client: &str, service: &str) -> Result<TraceResult> {
        let mut command = Command::new(binaries::find("lb")?);
        command.args(["trace", client, service, "--json", "--socket"]);
        let output = command.arg(self.socket()).output()?;
        if !output.stderr.is_empty() {
            bail!("{}", String::from_utf8_lossy(&output.stderr).trim_end());
        }
        let mut result: TraceResult = serde_json::from_slice(&output.stdout)?;
        result.code = output.status.code().context("lb trace was killed")?;
        Ok(result)
    }

    /// Returns the directory with the pinned maps.
    pub fn pins(&self) -> Result<PathBuf> {
        let mut directories = fs::read_dir(self.bpffs.join("lb"))?.flatten();
        Ok(directories
            .next()
            .context("lb has not pinned anything")?
            .path())
    }

    /// Overwrites the configuration file. Does not reload `lb`.
    pub fn write(&self, configuration: &Configuration) -> Result<()> {
        fs::write(&self.configuration, configuration.to_toml())?;
        Ok(())
    }

    /// Runs an `lb` command with `--json` and returns its parsed output.
    pub fn query<T: DeserializeOwned>(&self, subcommand: &str) -> Result<T> {
        let output = self.lb(&[subcommand, "--json"]);
        let output = output.with_context(|| format!("`lb {subcommand}` failed"))?;
        serde_json::from_str(&output)
            .with_context(|| format!("unexpected output of `lb {subcommand} --json`"))
    }

    /// Reads the status repeatedly in the background, even while `lb` is not running.
    pub fn watch_status(&self, pause: Duration) -> Sampler<Result<Status>> {
        let socket = self.socket();
        Sampler::start(&self.namespace, pause, move || {
            admin_api::get(&socket, "status")
        })
    }

    /// Waits until `condition` returns true for the output of `lb status`.
    pub fn wait_for_status(
        &mut self,
        description: &str,
        time_limit: Duration,
        mut condition: impl FnMut(&Status) -> bool,
    ) -> Result<Status> {
        let mut last_status = Err(anyhow::anyhow!("no status yet"));
        let found = wait_for(time_limit, || {
            if let Some(status) = self.exit_status() {
                return Some(Err(anyhow::anyhow!("lb exited ({status})")));
            }
            last_status = self.status();
            match &last_status {
                Ok(status) if condition(status) => Some(Ok(status.clone())),
                _ => None,
            }
        });
        let error = match found {
            Some(Ok(status)) => return Ok(status),
            Some(Err(exit_error)) => exit_error,
            None => anyhow::anyhow!("no success after {time_limit:?}; lb status: {last_status:?}"),
        };
        let log_tail = self.last_lines(20);
        Err(error.context(format!(
            "{description}: failed; the log of lb ends with:\n{log_tail}\n"
        )))
    }

    /// Waits until both services have a target.
    pub fn wait_until_serving(&mut self, time_limit: Duration) -> Result<Status> {
        self.wait_for_status("waiting for both services", time_limit, |status| {
            [WRITE_SERVICE, READ_SERVICE]
                .iter()
                .all(|name| !status.targets(name).is_empty())
        })
    }

    fn running(&mut self) -> Result<&mut Process> {
        self.process.as_mut().context("lb is not running")
    }
}
