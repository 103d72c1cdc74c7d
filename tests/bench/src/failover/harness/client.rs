//! Runs a client program, and reads its output while it runs.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use lb_lab::lab::{Lab, Process};

use super::Way;

/// What the lines of a program add up to.
pub trait Output {
    /// Adds the next line.
    fn add(&mut self, line: &str) -> Result<()>;
}

/// A running program on the clients' host.
#[derive(Debug)]
pub struct Client<T> {
    pub way: Way,
    pub library: &'static str,
    /// The name of its log, and the name under which its writes are stored.
    pub name: String,
    pub output: T,
    process: Process,
    /// Number of bytes of the log that were read.
    read: u64,
}

impl<T: Output> Client<T> {
    /// Starts `command`, whose lines are added to `output`.
    pub fn start(
        lab: &Lab,
        way: Way,
        library: &'static str,
        name: String,
        command: Command,
        output: T,
    ) -> Result<Self> {
        let log = lab.run_directory().join(format!("client-{name}.log"));
        // An earlier client may have had this name.
        fs::write(&log, "")?;
        Ok(Self {
            way,
            library,
            name,
            output,
            process: lab.client().spawn(command, &log)?,
            read: 0,
        })
    }

    /// Reads new lines. Fails if the program has exited.
    pub fn refresh(&mut self) -> Result<()> {
        if let Some(status) = self.process.exit_status() {
            bail!("the client {} exited ({status})", self.name);
        }
        let lines = new_lines(self.process.log(), &mut self.read)?;
        lines.iter().try_for_each(|line| self.output.add(line))
    }
}

/// Returns the complete lines of a file after the first `read` bytes, and adds their length to
/// `read`.
pub fn new_lines(path: &Path, read: &mut u64) -> Result<Vec<String>> {
    let mut text = Vec::new();
    let mut file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    file.seek(SeekFrom::Start(*read))?;
    file.read_to_end(&mut text)?;
    let last_newline = text.iter().rposition(|&byte| byte == b'\n');
    text.truncate(last_newline.map_or(0, |last| last + 1));
    *read += text.len() as u64;
    let text = String::from_utf8_lossy(&text);
    Ok(text.lines().map(str::to_owned).collect())
}
