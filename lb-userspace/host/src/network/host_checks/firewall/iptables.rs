//! Converts the output of `iptables-save`, which has no format for programs.

use std::mem;

use lb_engine::host_rules::End::{Destination, Source};
use lb_engine::host_rules::{Chain, Condition, Effect, Ranges, Rule, RuleKind, Table, Test};

use super::values::{self, rule};

/// The matches that only test what their options say. Any other match is not understood.
const KNOWN_MATCHES: [&str; 14] = [
    "addrtype",
    "cgroup",
    "comment",
    "connmark",
    "conntrack",
    "iprange",
    "mark",
    "multiport",
    "owner",
    "physdev",
    "policy",
    "state",
    "tcp",
    "tcpmss",
];

/// The options whose value is any text, which may look like an option.
const TEXT_OPTIONS: [&str; 4] = ["--comment", "--log-prefix", "--nflog-prefix", "--string"];

/// An option of a rule, such as `! --dport 80`.
struct Argument<'a> {
    is_negated: bool,
    name: &'a str,
    values: Vec<&'a str>,
}

/// Returns false if iptables-nft has left out rules that `nft` has added.
pub(super) fn is_complete(text: &str) -> bool {
    let mut comments = text.lines().filter(|line| line.starts_with('#'));
    !comments.any(|line| line.contains("incompatible"))
}

/// Returns the tables in `text`. The `family` is `ip` or `ip6`.
pub(super) fn parse(text: &str, family: &str) -> Vec<Table> {
    let mut tables = Vec::new();
    for line in text.lines() {
        if let Some(name) = line.strip_prefix('*') {
            tables.push(Table {
                name: format!("{family} {name}"),
                is_ipv4: Some(family == "ip"),
                ..Table::default()
            });
        } else if let Some(table) = tables.last_mut() {
            add_line(table, line);
        }
    }
    tables
}

fn add_line(table: &mut Table, line: &str) {
    match Vec::from_iter(line.splitn(3, ' '))[..] {
        ["-A", chain, text] => {
            let rules = match shlex::split(text) {
                Some(words) => parse_rule(&words, chain, table),
                None => vec![rule(&[], Effect::Change(RuleKind::Unknown))],
            };
            let chain = table.chains.entry(chain.to_owned()).or_default();
            chain.rules.extend(rules);
        }
        [name, policy, ..] if name.starts_with(':') => {
            let name = &name[1..];
            let chain = Chain {
                hook: values::hook(name).filter(|_| policy != "-"),
                is_nat: table.name.ends_with(" nat"),
                drops_by_default: policy == "DROP",
                rules: Vec::new(),
            };
            table.chains.insert(name.to_owned(), chain);
        }
        _ => {}
    }
}

fn split_arguments(words: &[String]) -> Vec<Argument<'_>> {
    let mut arguments: Vec<Argument<'_>> = Vec::new();
    let mut is_negated = false;
    for word in words {
        match arguments.last_mut() {
            Some(last) if last.values.is_empty() && TEXT_OPTIONS.contains(&last.name) => {
                last.values.push(word)
            }
            _ if word == "!" => is_negated = true,
            Some(last) if !word.starts_with('-') => last.values.push(word),
            _ => arguments.push(Argument {
                is_negated: mem::take(&mut is_negated),
                name: word,
                values: Vec::new(),
            }),
        }
    }
    arguments
}

fn parse_rule(words: &[String], chain: &str, table: &Table) -> Vec<Rule> {
    let arguments = split_arguments(words);
    let value_of = |name| {
        let argument = arguments.iter().find(|argument| argument.name == name)?;
        argument.values.first().copied()
    };
    let matches = arguments
        .iter()
        .take_while(|argument| !matches!(argument.name, "-j" | "-g"));
    let mut conditions = Vec::from_iter(matches.map(|argument| Condition {
        test: parse_test(argument).unwrap_or(Test::Unknown),
        is_negated: argument.is_negated,
    }));
    conditions.retain(|condition| condition.test != Test::Constant(!condition.is_negated));
    let effect = match value_of("-j") {
        Some(target) if table.chains.contains_key(target) => Some(Effect::Jump(target.to_owned())),
        Some(target) => values::target_effect(target).map(|effect| match effect {
            Effect::Mark(any) => {
                Effect::Mark(value_of("--set-xmark").and_then(parse_mark).unwrap_or(any))
            }
            other => other,
        }),
        None => value_of("-g").map(|target| Effect::Goto(target.to_owned())),
    };
    let counts = match effect {
        Some(Effect::Change(RuleKind::Snat)) => {
            return values::snat_rules(&conditions, value_of("--to-source")).into();
        }
        // `lb` clamps the MSS to the path's MTU itself.
        Some(Effect::Change(RuleKind::Mss)) => value_of("--set-mss").is_some(),
        Some(Effect::Mark(_)) => {
            // A mark that is only cleared or copied comes from another rule.
            let sets_mark = value_of("--set-xmark").is_some_and(|mark| !is_zero(mark))
                || value_of("-j") == Some("HMARK");
            let is_of_plugin = values::is_of_plugin(chain)
                || value_of("--comment").is_some_and(values::is_of_plugin);
            sets_mark && !is_of_plugin
        }
        _ => true,
    };
    Vec::from_iter(
        effect
            .filter(|_| counts)
            .map(|effect| rule(&conditions, effect)),
    )
}

/// Returns `None` if the option is not understood.
fn parse_test(argument: &Argument<'_>) -> Option<Test> {
    let value = argument.values.first().copied().unwrap_or_default();
    let list = || Vec::from_iter(value.split(','));
    let addresses = || values::addresses(value).map(|range| Ranges::from_iter([range]));
    let ports = || {
        value
            .split(',')
            .map(parse_ports)
            .collect::<Option<Ranges>>()
    };
    let nics = || match value.strip_suffix('+') {
        Some(prefix) => vec![format!("{prefix}*")],
        None => vec![value.to_owned()],
    };
    Some(match argument.name {
        "-m" if KNOWN_MATCHES.contains(&value) => Test::Constant(true),
        "-p" => Test::Constant(matches!(value, "tcp" | "6")),
        "-s" | "--src-range" => Test::Address(Source, addresses()?),
        "-d" | "--dst-range" => Test::Address(Destination, addresses()?),
        "--sport" | "--sports" => Test::Port(Source, ports()?),
        "--dport" | "--dports" => Test::Port(Destination, ports()?),
        "-i" => Test::Nic(Source, nics()),
        "-o" => Test::Nic(Destination, nics()),
        "--src-type" => values::address_type_test(Source, &list()),
        "--dst-type" => values::address_type_test(Destination, &list()),
        "--state" | "--ctstate" => values::state_test(&list()),
        "--tcp-flags" => Test::Flags {
            mask: parse_flags(value)?,
            value: parse_flags(argument.values.get(1)?)?,
        },
        "--uid-owner" | "--gid-owner" | "--cgroup" | "--path" => Test::Owner,
        "--mark" => Test::Mark {
            matches_unmarked: is_zero(value),
        },
        // The policies of IPsec are read separately.
        "--pol" => Test::Constant(value == "none"),
        // A test of the MSS only spares the connections whose segments are small enough already.
        "--mss" => Test::Constant(!argument.is_negated),
        "--comment" | "--dir" | "--suppl-groups" => Test::Constant(true),
        "-f" | "--transparent" | "--physdev-is-bridged" => Test::Constant(false),
        _ => return None,
    })
}

/// Returns true if the value in `VALUE/MASK` is 0.
fn is_zero(mark: &str) -> bool {
    parse_mark(mark) == Some(0)
}

/// Returns the value in `VALUE/MASK`.
fn parse_mark(mark: &str) -> Option<u32> {
    let value = mark.split('/').next()?;
    match value.strip_prefix("0x") {
        Some(digits) => u32::from_str_radix(digits, 16).ok(),
        None => value.parse().ok(),
    }
}

fn parse_ports(text: &str) -> Option<(u128, u128)> {
    let (first, last) = text.split_once(':').unwrap_or((text, text));
    Some((first.parse().ok()?, last.parse().ok()?))
}

fn parse_flags(text: &str) -> Option<u8> {
    let mut names = text.split(',').filter(|&name| name != "NONE");
    names.try_fold(0, |flags, name| Some(flags | values::tcp_flag(name)?))
}
