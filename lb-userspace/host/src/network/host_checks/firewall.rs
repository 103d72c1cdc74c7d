//! Finds out whether the host has a firewall, for the warning that lb bypasses it.

use std::collections::{HashMap, HashSet};
use std::process::{Command, Stdio};
use std::thread;

use nix::sys::signal::{SigSet, Signal};

/// Commands that print all rules, and their parsers. Those that do not exist are skipped. A host with
/// ufw often has no `nft`.
const COMMANDS: [(&[&str], Parser); 5] = [
    (&["nft", "--stateless", "list", "ruleset"], parse_nftables),
    (&["iptables-save"], parse_iptables),
    (&["ip6tables-save"], parse_iptables),
    (&["iptables-legacy-save"], parse_iptables),
    (&["ip6tables-legacy-save"], parse_iptables),
];

/// The first file descriptor after the standard streams.
const FIRST_FILE: libc::c_uint = 3;

/// The verdicts and jumps of each chain, by table and chain. Each chain with the hook `input` is a
/// target of [`INPUT`] in its table.
type Chains<'a> = HashMap<(&'a str, &'a str), Vec<&'a str>>;
type Parser = for<'a> fn(&'a str) -> Chains<'a>;

const INPUT: &str = "INPUT";

/// Returns true if a rule or a policy of the host can drop or reject an incoming connection.
pub(super) fn filters_input() -> bool {
    let mut texts = list_rules().into_iter().zip(COMMANDS);
    texts.any(|(text, (_, parse))| can_block(&parse(&text)))
}

/// Returns the output of each of the [`COMMANDS`].
pub(super) fn list_rules() -> [String; 5] {
    let run = |(words, _): (&[&str], Parser)| {
        let mut command = Command::new(words[0]);
        command
            .args(&words[1..])
            .stdin(Stdio::null())
            .stderr(Stdio::null());
        let output = command.output().map(|it| it.stdout).unwrap_or_default();
        String::from_utf8_lossy(&output).into_owned()
    };
    run_without_open_files(|| COMMANDS.map(run)).unwrap_or_default()
}

/// Runs `task` in a thread in which only the standard streams are open, and none of the agent's
/// other files. Returns `None` if the thread cannot be started.
///
/// Until a child process has started its command, it has copies of its thread's open files. If the
/// agent was killed at that moment, the admin socket and the lock of the pins would stay in use.
fn run_without_open_files<T: Send>(task: impl FnOnce() -> T + Send) -> Option<T> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("firewall".to_owned());
        let thread = thread.spawn_scoped(scope, move || {
            block_signals();
            // If this fails, the commands still work.
            // SAFETY: this thread gets its own table of open files, so the files stay open in all
            // other threads. It does not own any of them.
            unsafe {
                libc::syscall(
                    libc::SYS_close_range,
                    FIRST_FILE,
                    libc::c_uint::MAX,
                    libc::CLOSE_RANGE_UNSHARE,
                );
            }
            task()
        });
        thread.ok()?.join().ok()
    })
}

/// Keeps the agent's signals away from the calling thread. Their handler wakes the main loop through
/// a pipe, so a signal would be lost in a thread that has closed this pipe.
///
/// The commands inherit the blocked signals. They end by themselves, and SIGKILL still works.
fn block_signals() {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
    signals.thread_block().expect("these signals exist");
}

/// Returns true if a packet for this host can reach a verdict that blocks it.
fn can_block(chains: &Chains<'_>) -> bool {
    let roots = chains.keys().filter(|&&(_, chain)| chain == INPUT);
    let (mut pending, mut seen) = (Vec::from_iter(roots.copied()), HashSet::new());
    while let Some((table, target)) = pending.pop() {
        if matches!(target, "drop" | "reject" | "DROP" | "REJECT") {
            return true;
        }
        if seen.insert((table, target)) {
            let targets = chains.get(&(table, target)).into_iter().flatten();
            pending.extend(targets.map(|&next| (table, next)));
        }
    }
    false
}

/// Returns the words of a line, without its quoted strings.
fn words(line: &str) -> Vec<&str> {
    let parts = line.split('"').step_by(2);
    let words = parts.flat_map(|part| part.split([' ', '\t', ',', ';']));
    words.filter(|word| !word.is_empty()).collect()
}

fn parse_nftables(rules: &str) -> Chains<'_> {
    let (mut chains, mut table, mut chain) = (Chains::new(), "", "");
    for line in rules.lines() {
        let words = words(line);
        match words[..] {
            ["table", ..] => table = line,
            ["chain" | "map" | "set", name, "{"] => chain = name,
            ["type", _, "hook", "input", ..] if !table.starts_with("table arp") => {
                chains.entry((table, INPUT)).or_default().push(chain);
            }
            _ => {}
        }
        let targets = chains.entry((table, chain)).or_default();
        // Any other word is the name of no chain.
        targets.extend(words.iter().map(|word| word.trim_start_matches('@')));
    }
    chains
}

fn parse_iptables(rules: &str) -> Chains<'_> {
    let (mut chains, mut table) = (Chains::new(), "");
    for line in rules.lines() {
        let (chain, targets) = match words(line)[..] {
            [name] if name.starts_with('*') => {
                table = name;
                continue;
            }
            [chain, policy, _] if chain.starts_with(':') => (&chain[1..], vec![policy]),
            ["-A", chain, ref rule @ ..] => (chain, rule.to_vec()),
            _ => continue,
        };
        chains.entry((table, chain)).or_default().extend(targets);
    }
    chains
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn the_thread_without_open_files_handles_no_signal_of_the_agent() {
        let blocked = run_without_open_files(|| SigSet::thread_get_mask().unwrap()).unwrap();
        for signal in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP] {
            assert!(blocked.contains(signal), "{signal}");
            assert!(!SigSet::thread_get_mask().unwrap().contains(signal));
        }
    }

    #[test]
    fn commands_are_started_without_the_open_files_of_the_agent() {
        let file = File::open("/dev/null").unwrap();
        let path = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
        let is_open = || fs::exists(&path).unwrap();
        assert!(is_open());
        assert_eq!(run_without_open_files(is_open), Some(false));
        assert!(is_open());
    }

    #[test]
    fn only_nftables_rules_that_can_block_input_count() {
        let blocks = |policy: &str, rule: &str| {
            let rules = format!(
                "table inet t {{
                    map ports {{
                        elements = {{ 22 : accept, 5432 : drop }}
                    }}
                    chain in {{
                        type filter hook input priority filter + 10; policy {policy};
                        {rule}
                    }}
                    chain through {{
                        type filter hook forward priority filter; policy drop;
                    }}
                    chain bans {{
                        ip saddr @banned reject with icmp port-unreachable
                    }}
                    chain loop {{
                        jump loop
                    }}
                }}"
            );
            can_block(&parse_nftables(&rules))
        };
        assert!(blocks("drop", ""));
        for rule in ["tcp dport 1 drop", "goto bans", "tcp dport vmap @ports"] {
            assert!(blocks("accept", rule), "{rule}");
        }
        for rule in ["", "jump loop", "accept comment \"never drop\""] {
            assert!(!blocks("accept", rule), "{rule}");
        }
    }

    #[test]
    fn only_iptables_rules_that_can_block_input_count() {
        let blocks = |policy: &str, rule: &str| {
            let rules = format!(
                "*filter\n:INPUT {policy} [0:0]\n:FORWARD DROP [0:0]\n:f2b-sshd - [0:0]\n{rule}\n\
                 -A f2b-sshd -s 192.0.2.1/32 -j REJECT\nCOMMIT"
            );
            can_block(&parse_iptables(&rules))
        };
        assert!(blocks("DROP", ""));
        assert!(blocks("ACCEPT", "-A INPUT -p tcp -j f2b-sshd"));
        assert!(!blocks("ACCEPT", "-A FORWARD -j f2b-sshd"));
    }
}
