//! Finds firewall rules for a service. They have no effect, because lb forwards packets before the
//! host's firewall sees them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::process::{Command, Stdio};
use std::thread;

use nix::sys::signal::{SigSet, Signal};

/// Commands that print all rules. Those that do not exist are skipped.
const COMMANDS: [&[&str]; 3] = [
    &["nft", "--stateless", "list", "ruleset"],
    &["iptables-legacy-save"],
    &["ip6tables-legacy-save"],
];

/// The first file descriptor after the standard streams.
const FIRST_FILE: libc::c_uint = 3;

/// Returns one of the `listeners` that a rule of the host's firewall mentions.
pub(super) fn find_rules(listeners: &BTreeSet<SocketAddr>) -> Option<SocketAddr> {
    let find = || {
        COMMANDS.iter().find_map(|command| {
            let (program, arguments) = command.split_first()?;
            let mut command = Command::new(program);
            command
                .args(arguments)
                .stdin(Stdio::null())
                .stderr(Stdio::null());
            let rules = command.output().ok()?.stdout;
            find_listener(&String::from_utf8_lossy(&rules), listeners)
        })
    };
    run_without_open_files(find).flatten()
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

/// Returns one of the `listeners` if its address or port is in `rules`, which are in the format of
/// nftables or iptables.
fn find_listener(rules: &str, listeners: &BTreeSet<SocketAddr>) -> Option<SocketAddr> {
    let mut is_set_of_ports = false;
    for line in rules.lines() {
        if line.contains("type ") || line.trim() == "}" {
            is_set_of_ports = line.contains("inet_service");
        }
        let ports = match line.find("dport") {
            Some(start) => mentioned_ports(&line[start..]),
            None if is_set_of_ports => words(line).filter_map(port_range).collect(),
            None => Vec::new(),
        };
        let is_mentioned = |listener: &&SocketAddr| {
            let port = listener.port();
            ports
                .iter()
                .any(|&(first, last)| (first..=last).contains(&port))
                || words(line).any(|word| address(word) == Some(listener.ip()))
        };
        if let Some(listener) = listeners.iter().find(is_mentioned) {
            return Some(*listener);
        }
    }
    None
}

/// Returns the ports after `dport`: a single one, or a list such as `{ 80, 5000-5010 }`.
fn mentioned_ports(rule: &str) -> Vec<(u16, u16)> {
    // Skip `dport` or `dports`. The search for the value below also skips `!=` and `vmap`.
    let mut remaining_words = rule.split_whitespace().skip(1);
    let is_value = |word: &&str| word.starts_with('{') || word.starts_with(char::is_numeric);
    match remaining_words.find(is_value) {
        Some(word) if word.starts_with('{') => {
            let list = rule
                .split_once('{')
                .and_then(|(_, list)| list.split('}').next());
            words(list.unwrap_or_default())
                .filter_map(port_range)
                .collect()
        }
        Some(word) => words(word).filter_map(port_range).collect(),
        None => Vec::new(),
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| letter.is_whitespace() || ",{}".contains(letter))
        .filter(|word| !word.is_empty())
}

/// Parses `80`, `80-90` (nftables) or `80:90` (iptables).
fn port_range(word: &str) -> Option<(u16, u16)> {
    let (first, last) = word.split_once(['-', ':']).unwrap_or((word, word));
    Some((first.parse().ok()?, last.parse().ok()?))
}

fn address(word: &str) -> Option<IpAddr> {
    let word = word.trim_end_matches("/32").trim_end_matches("/128");
    word.parse().ok()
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
    fn rules_for_a_vip_or_its_port_are_found() {
        let listeners = ["10.0.0.100:5000", "[fd00::100]:5432"];
        let listeners = listeners.map(|text| text.parse::<SocketAddr>().unwrap());
        let table = [
            ("tcp dport 5000 accept", Some(0)),
            (
                "ip saddr 10.0.0.50 tcp dport { 80, 5000, 6000 } accept",
                Some(0),
            ),
            ("tcp dport 5400-5500 drop", Some(1)),
            ("tcp dport vmap { 22 : accept, 5432 : drop }", Some(1)),
            ("tcp dport != 5000 drop", Some(0)),
            ("-A INPUT -p tcp -m tcp --dport 5000 -j DROP", Some(0)),
            (
                "-A INPUT -p tcp -m multiport --dports 22,4990:5010 -j DROP",
                Some(0),
            ),
            ("-A INPUT -d 10.0.0.100/32 -j DROP", Some(0)),
            ("ip6 daddr fd00::100 drop", Some(1)),
            (
                "type inet_service\nflags interval\nelements = { 80, 5000 }",
                Some(0),
            ),
            ("type ipv4_addr\nelements = { 10.0.0.100 }", Some(0)),
            ("tcp dport 22 counter packets 5000 bytes 5432 accept", None),
            ("tcp sport 5000 accept", None),
            ("ip saddr 10.0.0.1 accept", None),
            ("type inet_service\nelements = { 80 }\n}\nmark 5000", None),
            ("", None),
        ];
        for (rules, expected) in table {
            let found = find_listener(rules, &listeners.into());
            assert_eq!(
                found,
                expected.map(|index: usize| listeners[index]),
                "{rules}"
            );
        }
    }
}
