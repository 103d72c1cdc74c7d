//! The lab of a benchmark, and its hosts.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lb_lab::lab::{Lab, Namespace, Spec, address, ip};
use lb_lab::wait::interrupted;

/// The IDs of the nodes. The node 1 has the name `n1`.
pub const NODES: [usize; 3] = [1, 2, 3];
/// How many lines of each log an error shows.
const LOG_LINES: usize = 15;

/// Runs `work` in a new lab. An error of `work` gets the end of each log.
pub fn in_lab<T>(spec: Spec, work: impl FnOnce(&Lab) -> Result<T>) -> Result<T> {
    let lab = Lab::new(&spec.without_peer_program())?;
    match work(&lab) {
        Err(error) if !interrupted() => {
            Err(error.context(ends_of_logs(lab.run_directory()) + "\nthe cause"))
        }
        result => result,
    }
}

fn ends_of_logs(directory: &Path) -> String {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths = Vec::from_iter(entries.map(|entry| entry.path()));
    paths.sort();
    let mut text = String::new();
    for path in paths {
        if path.is_dir() {
            text += &ends_of_logs(&path);
        } else if path.extension().is_some_and(|it| it == "log") {
            let log = String::from_utf8_lossy_owned(fs::read(&path).unwrap_or_default());
            let lines = Vec::from_iter(log.lines());
            let end = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
            text += &format!("\n{} ends with:\n{end}\n", path.display());
        }
    }
    text
}

/// Returns the address of the host with HAProxy, and with etcd or the Sentinel. The lab needs two
/// clients for it.
pub fn third_host() -> Ipv4Addr {
    address::client(2)
}

/// Returns the namespace of [`third_host`].
pub fn third_namespace(lab: &Lab) -> &Namespace {
    &lab.clients()[1]
}

/// Sets the switch port of a node `up` or `down`.
pub fn set_link(lab: &Lab, node: usize, state: &str) -> Result<()> {
    ip::batch(lab.switch().name(), &[format!("link set n{node} {state}")])
}

/// Runs a command that must succeed, and returns its output.
pub fn output_of(host: &Namespace, command: &mut Command) -> Result<String> {
    let output = host.output(command);
    let output = output.with_context(|| format!("cannot start {command:?}"))?;
    let [text, errors] = [output.stdout, output.stderr].map(String::from_utf8_lossy_owned);
    ensure!(output.status.success(), "{command:?}: {text}{errors}");
    Ok(text)
}
