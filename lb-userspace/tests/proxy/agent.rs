//! Runs `lb` as an ordinary user, with a directory of its own as XDG_RUNTIME_DIR.

use std::fs::{self, File, Permissions};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Output};
use std::thread;

use lb_api::{QueueStatus, Status};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CapabilitySet, capabilities};
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use crate::server::{LEADER, Port, REPLICA, Server};
use crate::{connect, wait_for};

/// The user of the agent if the tests run as root.
const NOBODY: u32 = 65_534;

/// The keys of a service for the leader.
pub const TO_LEADER: &str = "route = \"leader\"";

/// An agent with the pool `p` of the servers `n1`, `n2` and so on, and with the service `s`.
pub struct Agent {
    directory: TempDir,
    port: Port,
    process: Option<Child>,
    /// The limit on open files.
    pub files_max: Option<u32>,
    /// False if the commands must find the run directory themselves.
    pub names_run_dir: bool,
    /// Further arguments of `lb run`.
    pub arguments: Vec<String>,
    /// Further environment variables.
    pub variables: Vec<(&'static str, String)>,
    /// True if all commands get the environment of the container image.
    pub is_in_image: bool,
    /// The option of `lb run` that names the file.
    pub source_option: &'static str,
    /// Replaces the file.
    pub url: Option<String>,
}

/// Returns true if the tests can give the agent an unprivileged user. Root in a container may not.
pub fn runs_as_nobody() -> bool {
    let needed = CapabilitySet::SETUID
        | CapabilitySet::SETGID
        | CapabilitySet::CHOWN
        | CapabilitySet::DAC_OVERRIDE
        | CapabilitySet::KILL;
    capabilities(None).unwrap().effective.contains(needed)
}

impl Agent {
    /// Starts an agent, and waits until it has checked all servers. `service` ends the file.
    pub fn start(servers: &[&Server], service: &str) -> Self {
        let mut agent = Self::new(servers, service);
        agent.run();
        agent
    }

    /// Writes the configuration, but starts nothing.
    pub fn new(servers: &[&Server], service: &str) -> Self {
        // TMPDIR may be too long for a socket, or closed to the agent's user.
        let directory = tempfile::tempdir_in("/tmp").unwrap();
        fs::set_permissions(&directory, Permissions::from_mode(0o700)).unwrap();
        if runs_as_nobody() {
            chown(&directory, Some(NOBODY), Some(NOBODY)).unwrap();
        }
        let agent = Self {
            directory,
            port: Port::new(),
            process: None,
            files_max: None,
            names_run_dir: true,
            arguments: Vec::new(),
            variables: Vec::new(),
            is_in_image: false,
            source_option: "-f",
            url: None,
        };
        agent.configure(servers, service);
        agent
    }

    /// Replaces the configuration file. No check fails because the machine is busy.
    pub fn configure(&self, servers: &[&Server], service: &str) {
        let servers = servers.iter().zip(1..).map(|(server, number)| {
            let (address, port) = (server.address(), server.check_port);
            format!("{{ name = \"n{number}\", address = \"{address}\", check_port = {port} }},")
        });
        let (servers, listen) = (servers.collect::<String>(), self.address());
        let log = self.path("connections.log");
        self.write_file(&format!(
            r#"hook = "none"
            web = {{ listen = "none" }}
            log = {{ connections = "all", format = "json", output = {log:?} }}
            [pool.p]
            check = {{ type = "http", interval = "50ms", timeout = "60s", rise = 1, service_port = false }}
            role = {{ leader = "{LEADER}", replica = "{REPLICA}" }}
            server = [{servers}]
            [service.s]
            listen = "{listen}"
            pool = "p"
            {service}"#
        ));
    }

    /// Writes a file in which the pool has these keys, and the service uses its leader.
    pub fn configure_pool(&self, keys: &str) {
        self.write_file(&format!(
            "hook = 'none'
            web = {{ listen = 'none' }}
            service.s = {{ listen = '{}', pool = 'p', route = 'leader' }}
            [pool.p]
            {keys}",
            self.address()
        ));
    }

    pub fn write_file(&self, text: &str) {
        self.write_readable("lb.toml", text);
    }

    /// Writes a file that the agent's user can read.
    pub fn write_readable(&self, name: &str, text: &str) {
        let new = self.path(name).with_added_extension("written");
        fs::write(&new, text).unwrap();
        fs::set_permissions(&new, Permissions::from_mode(0o644)).unwrap();
        fs::rename(new, self.path(name)).unwrap();
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns the address of the service.
    pub fn address(&self) -> SocketAddr {
        self.port.address
    }

    /// Returns both ends of a new connection, which must arrive at `server`.
    #[track_caller]
    pub fn connect(&self, server: &Server) -> (TcpStream, TcpStream) {
        (connect(self.address()), server.accept())
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let limit = self.files_max.map(|files| format!("ulimit -n {files} && "));
        // The user may have no access to the build directory, so the program is passed as an open
        // file.
        let script = limit.unwrap_or_default() + "exec /proc/self/fd/0 \"$@\"";
        let mut command = Command::new("sh");
        command.args(["-c", &script, "lb"]).args(arguments);
        command.stdin(File::open(env!("CARGO_BIN_EXE_lb")).unwrap());
        command.current_dir(&self.directory);
        command.env("XDG_RUNTIME_DIR", self.directory.path());
        command.env("XDG_STATE_HOME", self.path("state"));
        command.env_remove("LB_SOCKET").env_remove("RUST_LOG");
        command.env("LB_CONTAINER", self.is_in_image.to_string());
        if self.names_run_dir {
            command.env("LB_SOCKET", self.path("lb/lb.sock"));
        }
        if runs_as_nobody() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    pub fn spawn(&mut self) {
        let mut command = match &self.url {
            Some(url) => self.command(&["run", url]),
            None => self.command(&["run", self.source_option, "lb.toml"]),
        };
        command.args(&self.arguments).envs(self.variables.clone());
        if self.names_run_dir {
            command.arg("--run-dir").arg(self.path("lb"));
        }
        command.stderr(File::create(self.path("lb.log")).unwrap());
        self.process = Some(command.spawn().unwrap());
    }

    /// Starts the agent, and waits until it has checked all servers.
    pub fn run(&mut self) {
        self.spawn();
        wait_for("the admin socket", || {
            assert_eq!(self.exit_status(), None);
            self.output(&["status"]).status.success().then_some(())
        });
        self.wait_for_status("the first checks", |status| {
            let mut servers = status.pools.iter().flat_map(|pool| &pool.servers);
            servers.all(|server| server.state == lb_api::ServerState::Up)
        });
    }

    /// Starts the agent, which must fail. Returns its log.
    pub fn run_and_fail(&mut self) -> String {
        self.spawn();
        let status = wait_for("the end of the agent", || self.exit_status());
        assert_eq!(status.code(), Some(1));
        self.log()
    }

    /// Returns the arguments of the agent, as `ps` shows them.
    pub fn command_line(&self) -> String {
        let pid = self.process.as_ref().unwrap().id();
        fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap()
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().unwrap().id()
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self.process.as_ref().unwrap()), signal).unwrap();
    }

    /// Runs `work` while all threads of the agent are stopped.
    pub fn while_stopped<T>(&self, work: impl FnOnce() -> T) -> T {
        let pid = Pid::from_child(self.process.as_ref().unwrap());
        self.signal(Signal::STOP);
        rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::UNTRACED).unwrap();
        let result = work();
        self.signal(Signal::CONT);
        result
    }

    /// Sends a signal, and waits until the agent has ended.
    pub fn stop(&mut self, signal: Signal) -> ExitStatus {
        self.signal(signal);
        wait_for("the end of the agent", || self.exit_status())
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.as_mut().unwrap().try_wait().unwrap()
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.path("lb.log")).unwrap_or_default()
    }

    pub fn output(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().unwrap()
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    pub fn lb(&self, arguments: &[&str]) -> String {
        let output = self.output(arguments);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must fail, and returns its error message.
    #[track_caller]
    pub fn error(&self, arguments: &[&str]) -> String {
        let output = self.output(arguments);
        assert!(!output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    #[track_caller]
    pub fn query<T: DeserializeOwned>(&self, command: &str) -> T {
        serde_json::from_str(&self.lb(&[command, "--json"])).unwrap()
    }

    #[track_caller]
    pub fn wait_for_status(&self, what: &str, condition: impl Fn(&Status) -> bool) {
        wait_for(what, || condition(&self.query("status")).then_some(()));
    }

    /// Waits until the service has these targets.
    #[track_caller]
    pub fn wait_for_targets(&self, names: &[&str]) {
        self.wait_for_status("the targets", |status| {
            let targets = status.services[0].targets.iter();
            targets
                .map(|target| target.server.as_str())
                .eq(names.iter().copied())
        });
    }

    #[track_caller]
    pub fn wait_for_queue(&self, condition: impl Fn(QueueStatus) -> bool) {
        self.wait_for_status("the queue", |status| {
            status.services[0].queue.is_some_and(&condition)
        });
    }

    /// Waits until the service has this number of open connections.
    #[track_caller]
    pub fn wait_for_connections(&self, count: u64) {
        self.wait_for_status("the connection count", |status| {
            status.services[0].connections == count
        });
    }

    /// Waits for the line of a client in the connection log.
    #[track_caller]
    pub fn log_line(&self, client: SocketAddr) -> serde_json::Value {
        wait_for("the line in the connection log", || {
            let log = fs::read_to_string(self.path("connections.log")).ok()?;
            let mut lines = log
                .lines()
                .filter_map(|line| serde_json::from_str(line).ok());
            lines.find(|line: &serde_json::Value| line["client_port"] == client.port())
        })
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
        if thread::panicking() {
            eprintln!("the log of lb:\n{}", self.log());
        }
    }
}

/// Starts a leader, and an agent with a service for it.
pub fn leader_and_agent() -> (Server, Agent) {
    let server = Server::new(LEADER);
    let agent = Agent::start(&[&server], TO_LEADER);
    agent.wait_for_targets(&["n1"]);
    (server, agent)
}
