//! Asks the user before xtask changes the system.

use std::io::{self, BufRead, IsTerminal as _};

/// Returns true if a user can see and answer a question.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal() && std::env::var_os("CI").is_none()
}

/// Returns true if the user agrees. Without a terminal, the command itself is the consent.
pub fn ask(question: &str) -> bool {
    !is_interactive() || read_answer(question, io::stdin().lock())
}

/// There is no default, because the user may have pressed Enter during the build.
fn read_answer(question: &str, input: impl BufRead) -> bool {
    let mut lines = input.lines();
    loop {
        eprint!("xtask: {question} [y/n] ");
        let Some(Ok(line)) = lines.next() else {
            return false;
        };
        match line.trim().to_lowercase().as_str() {
            "y" | "yes" => return true,
            "n" | "no" => return false,
            _ => {}
        }
    }
}

#[test]
fn only_a_yes_is_consent() {
    for (input, agrees) in [
        ("y\n", true),
        ("\n Yes\n", true),
        ("n\ny\n", false),
        ("\n", false),
    ] {
        assert_eq!(read_answer("?", input.as_bytes()), agrees, "{input:?}");
    }
}
