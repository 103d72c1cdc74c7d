//! Tests `lb pages`.

use std::fs;
use std::process::Command;

#[test]
fn every_command_has_a_man_page() {
    let lb = || Command::new(env!("CARGO_BIN_EXE_lb"));
    let share = tempfile::tempdir().unwrap();
    let status = lb().arg("pages").arg(share.path()).status().unwrap();
    assert!(status.success());
    let read = |name: &str| fs::read_to_string(share.path().join(name)).unwrap();

    let help = String::from_utf8(lb().arg("help").output().unwrap().stdout).unwrap();
    let lines = help.lines().skip_while(|line| *line != "Set up:");
    let lines = lines.take_while(|line| *line != "Options:");
    let command_names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let command_names: Vec<&str> = command_names
        .filter(|command| !command.is_empty() && *command != "help")
        .collect();
    assert!(command_names.contains(&"detach"), "{command_names:?}");
    for command in command_names {
        let page = read(&format!("man/man1/lb-{command}.1"));
        assert!(page.contains(&format!("lb\\-{command} \\- ")), "{page}");
    }
    assert!(read("man/man1/lb.1").contains("Exit codes:"));

    for (file, shell) in [
        ("bash-completion/completions/lb", "bash"),
        ("fish/vendor_completions.d/lb.fish", "fish"),
        ("zsh/site-functions/_lb", "zsh"),
    ] {
        let request = format!("LB_COMPLETE={shell} lb");
        assert!(read(file).contains(&request), "{file}");
        let code = lb().env("LB_COMPLETE", shell).output().unwrap();
        let code = String::from_utf8(code.stdout).unwrap();
        assert!(
            code.contains(&format!("LB_COMPLETE=\"{shell}\"")) || code.contains(&request),
            "{code}"
        );
    }
}
