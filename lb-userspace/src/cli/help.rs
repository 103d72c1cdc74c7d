//! The list of commands in `lb --help`, and the answers to commands that other programs have.

use clap::Command;

/// The commands by their purpose, in the order in which a new user needs them.
const GROUPS: [(&str, &[&str]); 5] = [
    (
        "Set up",
        &["init", "run", "check", "reload", "import", "try"],
    ),
    (
        "See what happens",
        &[
            "status", "explain", "top", "events", "stats", "flows", "trace", "ready",
        ],
    ),
    (
        "Planned work",
        &[
            "drain",
            "clear",
            "pause",
            "resume",
            "set",
            "rebalance",
            "add",
            "remove",
            "handover",
        ],
    ),
    (
        "Repair",
        &["accept", "reset", "state", "forget", "detach", "report"],
    ),
    ("Other", &["version", "pages"]),
];

/// The first steps. They stand before the commands, whose list is longer than a small terminal.
const EXAMPLE: &str = "  lb init raft://n1:8081,n2:8081,n3:8081 > lb.toml    # ask the nodes
  lb run lb.toml    # writes on port 5000, reads on port 5001
  lb status         # in another terminal: which node leads
";

/// Returns `lb` with an example, and with its commands in groups, which clap cannot do itself.
pub(super) fn with_groups(lb: Command) -> Command {
    let styles = lb.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    template += &format!("\n{header}Example:{header:#}\n{EXAMPLE}");
    for (title, names) in GROUPS {
        template += &format!("\n{header}{title}:{header:#}\n");
        for name in names {
            let about = lb.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{name:<9}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    lb.help_template(template)
}

/// Returns what to run instead of a command that `lb` does not have. The most similar name would often
/// do the opposite.
pub(super) fn replacement(command: &str) -> Option<&'static str> {
    Some(match command {
        "undrain" | "enable" | "up" => "`lb clear POOL/SERVER` puts a server back into use",
        "disable" | "maint" | "down" => "`lb drain POOL/SERVER` takes a server out of use",
        "unpause" => "`lb resume SERVICE` ends a pause",
        "start" | "stop" | "restart" => {
            "`systemctl` starts, stops and restarts lb; `lb reload` applies a changed file"
        }
        "failover" | "switchover" | "promote" => {
            "lb promotes no server; `lb pause SERVICE --drain -- COMMAND` holds the clients while the cluster's tool does"
        }
        "log" | "logs" => "`lb events` shows the changes, and `journalctl -u lb` the log",
        "list" | "ls" | "show" => "`lb status` shows services and servers",
        _ => return None,
    })
}

#[test]
fn each_command_is_in_one_group() {
    let lb = <super::Arguments as clap::CommandFactory>::command();
    let mut all: Vec<&str> = lb.get_subcommands().map(Command::get_name).collect();
    let mut grouped = GROUPS.map(|(_, names)| names).concat();
    all.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(all, grouped);
}
