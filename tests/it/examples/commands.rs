//! Extracts the commands from an example's `README.md`, so that tests run exactly what a reader
//! would copy.

use std::fs;
use std::process::Command;

use super::servers::directory_of;

/// Returns the commands that begin with `start`, from code blocks and from the text.
///
/// # Panics
/// If no command begins with `start`.
pub fn commands_of(example: &str, start: &str) -> Vec<String> {
    let page = fs::read_to_string(directory_of(example).join("README.md")).unwrap();
    let commands = page.lines().filter_map(|line| {
        let (_, command) = line.split_at_checked(line.find(start)?)?;
        // In the text, a backtick ends the command.
        command.split('`').next().map(str::to_owned)
    });
    let commands: Vec<String> = commands.collect();
    assert!(!commands.is_empty(), "{example}: no command {start:?}");
    commands
}

/// Returns a shell that runs `command`. Its environment has the password of the PostgreSQL
/// examples.
pub fn shell(command: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).env("PGPASSWORD", "change-me-1");
    shell
}
