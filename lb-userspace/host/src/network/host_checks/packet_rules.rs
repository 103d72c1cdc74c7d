//! Finds the firewall's rules that change the TCP packets of this host, in the output of `nft list
//! ruleset` or `iptables-save`.
//!
//! A rule is found if it can apply: negated conditions and earlier verdicts are ignored. Masquerading
//! keeps the host's own address, and `lb` clamps the MSS to the path's MTU itself, so neither counts.

use std::collections::HashMap;
use std::net::IpAddr;

use ipnet::IpNet;
use lb_engine::{HostRule, RuleEnd, RuleKind};

/// The kernel allows no more nested jumps.
const DEPTH_MAX: usize = 16;
/// Many ways can lead to one chain, so the search stops after this many rules.
const VISITS_MAX: usize = 100_000;

/// The conditions of a rule, and of the jumps that lead to it.
#[derive(Clone, Default)]
struct Conditions {
    source: RuleEnd,
    destination: RuleEnd,
    is_unclear: bool,
}

/// Returns the rules that can apply to packets on one of the `interfaces`.
pub(super) fn parse(text: &str, interfaces: &[String]) -> Vec<HostRule> {
    let (mut chains, mut pending) = (HashMap::<_, Vec<_>>::new(), Vec::new());
    let (mut table, mut chain, mut family) = ("", "", None);
    for line in text.lines() {
        let mut hook = "";
        match words(line)[..] {
            ["#", "Generated", "by", tool, ..] => family = tool.split("tables").next(),
            ["table", name, ..] => (table, family) = (line, Some(name)),
            [name] if name.starts_with('*') => table = name,
            ["chain" | "map" | "set", name, "{"] => chain = name,
            ["type", _, "hook", name, ..] => hook = name,
            [name, "ACCEPT" | "DROP", _] if name.starts_with(':') => {
                (chain, hook) = (&name[1..], &name[1..])
            }
            ["-A", name, ref rule @ ..] => {
                chains.entry((table, name)).or_default().push(rule.to_vec())
            }
            ref rule => chains
                .entry((table, chain))
                .or_default()
                .push(rule.to_vec()),
        }
        let is_incoming = match hook.to_lowercase().as_str() {
            "prerouting" | "input" => true,
            "output" | "postrouting" => false,
            _ => continue,
        };
        let networks = Vec::from_iter(match family {
            Some("ip") => "0.0.0.0/0".parse().ok(),
            Some("ip6") => "::/0".parse().ok(),
            Some("inet") | None => None,
            Some(_) => continue,
        });
        let mut any = Conditions::default();
        (any.source.networks, any.destination.networks) = (networks.clone(), networks);
        pending.push(((table, chain), is_incoming, any, 0));
    }
    let (mut rules, mut visits) = (Vec::new(), 0..VISITS_MAX);
    while let Some((chain, is_incoming, outer, depth)) = pending.pop() {
        for (words, _) in chains.get(&chain).into_iter().flatten().zip(&mut visits) {
            let Some(it) = outer.clone().and(words, interfaces) else {
                continue;
            };
            for pair in words.windows(2).filter(|_| depth < DEPTH_MAX) {
                if let ["jump" | "goto" | "-j" | "-g", next] = *pair {
                    pending.push(((chain.0, next), is_incoming, it.clone(), depth + 1));
                }
            }
            let (local, remote) = match is_incoming {
                true => (it.destination, it.source),
                false => (it.source, it.destination),
            };
            let is_certain = !it.is_unclear;
            rules.extend(kind_of(words).map(|kind| HostRule {
                kind,
                local,
                remote,
                is_certain,
            }));
        }
    }
    rules
}

/// Returns the words of a line, without comments. A quoted string is one word.
fn words(line: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for (index, part) in line.split('"').enumerate() {
        match words.last() {
            _ if index % 2 == 0 => words.extend(
                part.split_whitespace()
                    .map(|it| it.trim_end_matches([',', ';'])),
            ),
            Some(&("comment" | "--comment" | "prefix" | "--log-prefix")) => {}
            _ => words.push(part),
        }
    }
    words
}

fn kind_of(words: &[&str]) -> Option<RuleKind> {
    (0..words.len()).find_map(|at| match words[at..] {
        ["maxseg", "size", "set", "rt", ..] => None,
        ["maxseg", "size", "set", ..] | ["--set-mss", ..] => Some(RuleKind::Mss),
        ["synproxy", ..] | ["-j", "SYNPROXY", ..] => Some(RuleKind::Synproxy),
        ["snat", _, ..] | ["-j", "SNAT", ..] => Some(RuleKind::Snat),
        // A mark that is only cleared, toggled or copied comes from another rule.
        ["--set-xmark", value, ..] if value.ends_with("/0x0") => None,
        ["mark", "set", "meta" | "ct", "mark", "|", value, ..]
        | ["mark", "set", value, ..]
        | ["--set-xmark", value, ..] => {
            let digits = value.split('/').next()?.strip_prefix("0x")?;
            digits
                .contains(|digit| digit != '0')
                .then_some(RuleKind::Mark)
        }
        _ => None,
    })
}

impl Conditions {
    /// Adds the conditions of a rule. Returns `None` if it is not about connections such as those of `lb`.
    fn and(mut self, words: &[&str], interfaces: &[String]) -> Option<Self> {
        for at in 0..words.len() {
            let rest = &words[at + 1..];
            let is_negated = words[..at].ends_with(&["!"]) || rest.starts_with(&["!="]);
            let values: Vec<&str> = match rest.strip_prefix(&["!="]).unwrap_or(rest) {
                ["{", set @ ..] => set.iter().copied().take_while(|&it| it != "}").collect(),
                [list, ..] => list.split(',').collect(),
                [] => Vec::new(),
            };
            let is_listed = |name: &String| {
                values.iter().any(|it| {
                    it.strip_suffix(['*', '+'])
                        .map_or(name == it, |start| name.starts_with(start))
                })
            };
            match words[at..] {
                ["-j" | "-g", ..] | ["mark", "set", ..] => break,
                [_, "." | "vmap" | "map", ..]
                | ["xt", "match", ..]
                | [
                    "--match-set" | "--src-range" | "--dst-range" | "--ports" | "--ctdir",
                    ..,
                ] => self.is_unclear = true,
                [_, name, ..] if name.starts_with('@') => self.is_unclear = true,
                ["iif" | "oif" | "iifname" | "oifname" | "-i" | "-o", ..] => {
                    interfaces
                        .iter()
                        .find(|name| is_listed(name) != is_negated)?;
                }
                // These select the packets of another program, or follow from another rule.
                [
                    "mark" | "connmark" | "socket" | "owner" | "skuid" | "skgid" | "cgroup"
                    | "policy" | "ipsec",
                    ..,
                ]
                | ["status", "dnat" | "snat", ..]
                | ["udp" | "sctp", "dport" | "sport", ..]
                | ["icmp" | "icmpv6", "type", ..] => return None,
                _ if is_negated => {}
                ["-p" | "l4proto" | "protocol" | "nexthdr", ..] if !values.contains(&"tcp") => {
                    return None;
                }
                ["saddr" | "-s", ..] => {
                    self.is_unclear |= !replace(&mut self.source.networks, &values, network)
                }
                ["daddr" | "-d", ..] => {
                    self.is_unclear |= !replace(&mut self.destination.networks, &values, network)
                }
                ["sport" | "--sport" | "--sports", ..] => {
                    self.is_unclear |= !replace(&mut self.source.ports, &values, ports)
                }
                ["dport" | "--dport" | "--dports", ..] => {
                    self.is_unclear |= !replace(&mut self.destination.ports, &values, ports)
                }
                _ => {}
            }
        }
        Some(self)
    }
}

/// Replaces a list by the parsed `values`. Returns false if one of them is not understood.
fn replace<T>(list: &mut Vec<T>, values: &[&str], parse: fn(&str) -> Option<T>) -> bool {
    let parsed: Option<Vec<T>> = values.iter().copied().map(parse).collect();
    parsed.map(|parsed| *list = parsed).is_some()
}

fn network(text: &str) -> Option<IpNet> {
    text.parse()
        .ok()
        .or(text.parse::<IpAddr>().ok().map(IpNet::from))
}

fn ports(text: &str) -> Option<std::ops::RangeInclusive<u16>> {
    let (first, last) = text.split_once(['-', ':']).unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns which connections of a service at 10.0.0.5:5000 with the server 10.0.0.11:5432 are affected.
    fn affected(text: &str) -> String {
        let [listen, server] = ["10.0.0.5:5000", "10.0.0.11:5432"]
            .map(|it| it.parse::<std::net::SocketAddr>().unwrap());
        let mut found = String::new();
        for rule in parse(text, &["eth0".to_owned()]) {
            found.extend(rule.applies_to_clients(listen).then_some('c'));
            found.extend(rule.applies_to_server(server, listen.ip()).then_some('s'));
            found.extend((!rule.is_certain).then_some('?'));
        }
        found
    }

    #[test]
    fn rules_of_nftables() {
        for (hook, rule, expected) in [
            (
                "postrouting",
                "tcp flags syn tcp option maxseg size set 1200",
                "cs",
            ),
            (
                "postrouting",
                "tcp flags syn tcp option maxseg size set rt mtu",
                "",
            ),
            (
                "forward",
                "tcp flags syn tcp option maxseg size set 1200",
                "",
            ),
            (
                "postrouting",
                r#"oifname "wg*" tcp option maxseg size set 1200"#,
                "",
            ),
            (
                "input",
                "tcp dport { 80, 5000-5001 } ct state invalid,untracked synproxy mss 1460",
                "c",
            ),
            ("input", "tcp dport 443 synproxy mss 1460", ""),
            (
                "postrouting",
                r#"oifname { "eth0", "eth1" } ip daddr 10.0.0.0/24 snat ip to 10.0.0.9"#,
                "s",
            ),
            (
                "postrouting",
                r#"ip saddr 172.17.0.0/16 oifname != "docker0" snat ip to 10.0.0.9"#,
                "",
            ),
            ("postrouting", r#"oifname "eth0" masquerade"#, ""),
            ("output", "tcp dport 5432 meta mark set 0x00000002", "s"),
            ("output", "udp dport 5432 meta mark set 0x00000002", ""),
            ("output", "meta mark set ct mark", ""),
            (
                "output",
                "ip daddr @far tcp dport 5432 ct mark set 0x00000002",
                "s?",
            ),
            ("input", r#"accept comment "synproxy""#, ""),
        ] {
            let text = format!(
                "table inet t {{\nchain a {{\ntype filter hook {hook} priority 0;\njump b\n}}\nchain b {{\n{rule}\n}}\n}}"
            );
            assert_eq!(affected(&text), expected, "{rule}");
        }
    }

    #[test]
    fn rules_of_iptables() {
        for (rule, expected) in [
            (
                "POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE",
                "",
            ),
            ("POSTROUTING ! -o docker0 -j SNAT --to-source 10.0.0.9", "s"),
            (
                "POSTROUTING -p tcp -m tcp --tcp-flags SYN,RST SYN -j TCPMSS --set-mss 1200",
                "cs",
            ),
            (
                "POSTROUTING ! -s 10.244.0.0/16 -d 10.96.0.1/32 -p tcp -m tcp --dport 443 -j KUBE-MARK-MASQ",
                "",
            ),
            (
                "PREROUTING -p tcp -m multiport --dports 80,5000:5001 -j KUBE-MARK-MASQ",
                "c",
            ),
            (
                "PREROUTING -m socket --transparent -j MARK --set-xmark 0x200/0xffffffff",
                "",
            ),
            ("PREROUTING -j MARK --set-xmark 0x0/0xf0000", ""),
            ("POSTROUTING -j MARK --set-xmark 0x4000/0x0", ""),
        ] {
            let text = format!(
                "# Generated by iptables-save\n*nat\n:PREROUTING ACCEPT [0:0]\n:POSTROUTING ACCEPT [0:0]\n\
                 -A KUBE-MARK-MASQ -j MARK --set-xmark 0x4000/0x4000\n-A {rule}\nCOMMIT"
            );
            assert_eq!(affected(&text), expected, "{rule}");
            assert_eq!(
                affected(&text.replace("iptables", "ip6tables")),
                "",
                "{rule}"
            );
        }
    }
}
