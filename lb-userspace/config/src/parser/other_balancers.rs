//! Recognizes keys and configuration files of other load balancers.

/// Each row pairs a name in `lb` with the keys and values that HAProxy, nginx, keepalived and
/// databases use for the same thing. A word with several meanings is in several rows.
const SYNONYMS: &[(&str, &[&str])] = &[
    ("address", &["host", "hostname", "ip"]),
    ("affinity", &["persistence_timeout", "stick"]),
    ("agent_interval", &["agent-inter"]),
    ("algorithm", &["balance", "lb_algo"]),
    ("any", &["all"]),
    ("backup", &["sorry_server"]),
    ("certificate", &["crt"]),
    ("check", &["option", "http-check"]),
    ("connections", &["maxconn"]),
    ("down_interval", &["downinter"]),
    ("dsr", &["dr"]),
    ("fast_interval", &["fastinter"]),
    ("idle_timeout", &["proxy_timeout", "timeout"]),
    ("interval", &["delay_loop", "inter"]),
    ("ipip", &["tun"]),
    (
        "leader",
        &["master", "primary", "read-write", "rw", "write"],
    ),
    (
        "least-connections",
        &["lc", "least_conn", "leastconn", "wlc"],
    ),
    ("listen", &["address", "bind", "port", "vip"]),
    ("maglev", &["mh"]),
    ("max_connections", &["connections", "max_conns", "maxconn"]),
    ("mode", &["lb_kind"]),
    ("path", &["uri"]),
    (
        "pool",
        &["backend", "default_backend", "proxy_pass", "upstream"],
    ),
    ("replica", &["follower", "secondary", "slave", "standby"]),
    (
        "replicas",
        &[
            "followers",
            "read",
            "read-only",
            "ro",
            "secondaries",
            "secondary",
            "slaves",
            "standby",
        ],
    ),
    ("round-robin", &["rr", "static-rr", "wrr"]),
    ("server", &["real_server", "servers"]),
    ("server_name", &["check-sni", "sni", "verifyhost"]),
    ("service", &["frontend", "virtual_server"]),
    ("source-hash", &["ip_hash", "sh", "source"]),
    ("tls", &["check-ssl", "ssl"]),
];

/// Returns the name in `known` that means the same as `word` does in another load balancer.
pub(crate) fn find_synonym<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    let has_word = |words: &[&str]| {
        words
            .iter()
            .any(|candidate| candidate.eq_ignore_ascii_case(word))
    };
    let is_synonym = |name: &&&str| {
        let mut rows = SYNONYMS.iter();
        rows.any(|(own_name, words)| own_name == *name && has_word(words))
    };
    known.iter().find(is_synonym).copied()
}

/// Another load balancer with a known configuration format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// `haproxy.cfg`.
    HaProxy,
    /// `nginx.conf`, with its module `stream`.
    Nginx,
    /// `keepalived.conf`.
    Keepalived,
}

impl Program {
    /// Detects the program that the configuration `text` belongs to.
    pub fn detect(text: &str) -> Option<Self> {
        let lines = text.lines().map(str::trim);
        // These tables show that the text is a configuration of `lb`, possibly with errors.
        if lines
            .clone()
            .any(|line| line.starts_with("[pool.") || line.starts_with("[service."))
        {
            return None;
        }
        lines
            .filter(|line| !line.is_empty() && !line.starts_with(['#', '!']))
            .find_map(Self::detect_by_line)
    }

    /// Detects the program by a line that begins a section.
    fn detect_by_line(line: &str) -> Option<Self> {
        let line = line.to_ascii_lowercase();
        let words = line.split(|found: char| found.is_whitespace() || found == '{');
        let mut words = words.filter(|word| !word.is_empty());
        let first = words.next()?;
        // In TOML, `=` follows a key.
        if words
            .clone()
            .next()
            .is_some_and(|word| word.starts_with('='))
        {
            return None;
        }
        // The brace can also be in the next line.
        let opens_block = line.contains('{') || words.clone().next().is_none();
        match first {
            "global" | "defaults" | "frontend" | "backend" | "listen" | "resolvers" | "peers"
            | "userlist"
                if !line.contains('{') && !line.ends_with(';') =>
            {
                Some(Self::HaProxy)
            }
            "stream" | "events" | "http" | "upstream" | "server" if opens_block => {
                Some(Self::Nginx)
            }
            "virtual_server"
            | "vrrp_instance"
            | "global_defs"
            | "vrrp_script"
            | "virtual_server_group" => Some(Self::Keepalived),
            _ => None,
        }
    }

    /// Returns the usual spelling of its name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::HaProxy => "HAProxy",
            Self::Nginx => "nginx",
            Self::Keepalived => "keepalived",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_synonym_depends_on_the_keys_of_the_table() {
        let service = ["listen", "pool", "max_connections", "algorithm"];
        assert_eq!(find_synonym("maxconn", &service), Some("max_connections"));
        let limits = ["connections", "half_open"];
        assert_eq!(find_synonym("maxconn", &limits), Some("connections"));
        assert_eq!(find_synonym("Balance", &service), Some("algorithm"));
        assert_eq!(find_synonym("listen", &service), None);
    }

    #[test]
    fn configurations_of_other_programs_are_detected() {
        let table = [
            ("# x\nglobal\n  maxconn 5\n", Some(Program::HaProxy)),
            ("listen pg\n bind *:5432\n", Some(Program::HaProxy)),
            ("worker_processes 2;\nstream {\n", Some(Program::Nginx)),
            ("stream{ include a; }\n", Some(Program::Nginx)),
            ("events\n{\n", Some(Program::Nginx)),
            (
                "! x\nvirtual_server 10.0.0.1 80\n{\n",
                Some(Program::Keepalived),
            ),
            ("listen = \"10.0.0.1:80\"\n", None),
            ("listen =\"10.0.0.1:80\"\n", None),
            ("listen\u{a0}=\u{a0}\"10.0.0.1:80\"\n", None),
            ("server = [{ name = \"a\" }]\n", None),
            ("[pool.a]\n", None),
            ("[service.a]\nlisten \"10.0.0.1:80\"\n", None),
            ("These are words.\n", None),
            ("", None),
        ];
        for (text, expected) in table {
            assert_eq!(Program::detect(text), expected, "{text}");
        }
    }
}
