//! `lb report`: collects the information for a bug report, without secrets.

use std::io::{self, Read as _, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, SystemTime};

use lb_api::{Status, path};
use lb_config::Config;
use lb_config::secrets::hide_passwords;

use super::{ConfigFile, DEFAULT_CONFIG, Failure, client, default_socket};

/// The arguments of `lb report`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("config", |arg| arg.help("The configuration, if no agent runs or names the file of the agent")))]
pub(super) struct Arguments {
    #[command(flatten)]
    config: ConfigFile,
    /// The agent's admin socket
    #[arg(long, value_name = "PATH", env = "LB_SOCKET", default_value_os_t = default_socket())]
    socket: PathBuf,
}

/// The commands of `lb` that are run for the report.
const OWN_COMMANDS: [&str; 7] = [
    "status",
    "stats",
    "events",
    "flows --limit 100",
    "ready",
    "status --json",
    "stats --json",
];

/// The other programs that are run for the report. Some of them may not be installed.
const HOST_COMMANDS: [&str; 18] = [
    "systemctl status --no-pager --lines 0 lb lb-datapath",
    "journalctl --no-pager --unit lb --lines 1000",
    "uname -a",
    "cat /etc/os-release",
    "nproc",
    "free -m",
    "ip -statistics -details link show",
    "ip address show",
    "ip rule show",
    "ip route show table all",
    "ip -6 route show table all",
    "ip neighbour show",
    "ss --summary",
    "sysctl -a -r net.(ipv4.(ip_|conf.*.(arp_|rp_filter)|tcp_t)|core.bpf)|kernel.unprivileged_bpf",
    "nft --stateless list ruleset",
    "bpftool net show",
    "bpftool cgroup tree",
    "ls -lR /sys/fs/bpf/lb",
];

/// How long a command may take.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let Arguments { config, socket } = arguments;
    let version = env!("CARGO_PKG_VERSION");
    let now = humantime::format_rfc3339_seconds(SystemTime::now());
    writeln!(
        out,
        "# Report of lb {version}, {now}\n\n\
         It contains names and addresses of this host, of servers and of clients. It contains no \
         headers and no data of health checks, no tokens and no keys."
    )?;
    let status = client::fetch::<Status>(socket, path::STATUS).ok();
    let of_agent = status
        .as_ref()
        .and_then(|status| status.config_file.as_ref());
    let file = match of_agent.filter(|_| config.path == Path::new(DEFAULT_CONFIG)) {
        Some(file) => Path::new(file),
        None => &config.path,
    };
    // The path may be a URL that was meant for `lb run`.
    writeln!(out, "\n## {}\n", hide_passwords(&file.to_string_lossy()))?;
    if status
        .as_ref()
        .is_some_and(|status| status.version == version && status.config_file.is_none())
    {
        writeln!(
            out,
            "# The agent does not use this file, but a URL or a file of HAProxy."
        )?;
    }
    match Config::load_without_secrets(file) {
        Ok(text) => out.write_all(text.as_bytes())?,
        Err(error) => writeln!(out, "{}", hide_passwords(&error.to_string()))?,
    }
    for command in OWN_COMMANDS {
        let mut lb = Command::new("/proc/self/exe");
        lb.args(command.split(' ')).env("LB_SOCKET", socket);
        add_output(&format!("lb {command}"), lb, out)?;
    }
    for command in HOST_COMMANDS {
        let mut words = command.split(' ');
        let mut program = Command::new(words.next().unwrap_or_default());
        program.args(words);
        add_output(command, program, out)?;
    }
    Ok(())
}

/// Prints a title, and the output and errors of a command.
fn add_output(title: &str, mut command: Command, out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "\n## {title}\n")?;
    let (mut reader, writer) = io::pipe()?;
    command.stdin(Stdio::null()).stderr(writer.try_clone()?);
    let child = command.stdout(writer).spawn();
    // `command` holds the write end of the pipe. Close it, or the reader never gets EOF.
    drop(command);
    let mut child = match child {
        Ok(child) => child,
        Err(error) => return writeln!(out, "not available: {error}"),
    };
    let (sender, output) = mpsc::channel();
    thread::spawn(move || {
        let mut output = Vec::new();
        sender.send(reader.read_to_end(&mut output).map(|_| output))
    });
    match output.recv_timeout(TIMEOUT) {
        Ok(output) => out.write_all(&output?)?,
        Err(_) => {
            child.kill()?;
            writeln!(out, "no answer within {} s", TIMEOUT.as_secs())?;
        }
    }
    child.wait().map(drop)
}
