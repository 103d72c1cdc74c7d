//! The names and values that nftables and iptables have in common.

use lb_engine::host_rules::{Condition, Effect, End, Hook, Ranges, Rule, RuleKind, State, Test};

/// How the tables, chains or comments of the network plugins of Kubernetes begin.
const PLUGIN_PREFIXES: [&str; 7] = [
    "KUBE-",
    "kube-proxy",
    "cali-",
    "calico",
    "CILIUM_",
    "AWS-",
    "AWS, ",
];

/// Returns true if this name or comment belongs to a network plugin. The plugins also mark the host's
/// packets, but only to pass a result to their own rules for pods and policies.
pub(super) fn is_of_plugin(name: &str) -> bool {
    PLUGIN_PREFIXES
        .iter()
        .any(|prefix| name.starts_with(prefix))
}

pub(super) fn hook(name: &str) -> Option<Hook> {
    match name.to_ascii_lowercase().as_str() {
        "prerouting" => Some(Hook::Prerouting),
        "input" => Some(Hook::Input),
        "output" | "postrouting" => Some(Hook::Output),
        _ => None,
    }
}

/// Returns the effect of a target of iptables, without regard to its arguments. Masquerading keeps the
/// host's own address, so it changes nothing.
pub(super) fn target_effect(name: &str) -> Option<Effect> {
    Some(match name {
        "ACCEPT" | "MASQUERADE" | "DNAT" | "REDIRECT" | "NETMAP" | "TPROXY" | "NFQUEUE" => {
            Effect::Accept
        }
        "DROP" | "REJECT" => Effect::Drop,
        "RETURN" => Effect::Return,
        "SNAT" => Effect::Change(RuleKind::Snat),
        "TCPMSS" => Effect::Change(RuleKind::Mss),
        "SYNPROXY" => Effect::Change(RuleKind::Synproxy),
        "MARK" | "CONNMARK" | "HMARK" => Effect::Mark(u32::MAX),
        _ => return None,
    })
}

/// Returns the rules for SNAT to `target`. A packet that already has this address does not change.
pub(super) fn snat_rules(conditions: &[Condition], target: Option<&str>) -> [Rule; 2] {
    let mut change = rule(conditions, Effect::Change(RuleKind::Snat));
    change
        .conditions
        .extend(target.and_then(addresses).map(|target| Condition {
            test: Test::Address(End::Source, Ranges::from_iter([target])),
            is_negated: true,
        }));
    [change, rule(conditions, Effect::Accept)]
}

pub(super) fn rule(conditions: &[Condition], effect: Effect) -> Rule {
    Rule {
        conditions: conditions.to_vec(),
        effect,
    }
}

/// Returns the bounds of an address, a network, or a range such as `10.0.0.1-10.0.0.9`.
pub(super) fn addresses(text: &str) -> Option<(u128, u128)> {
    if let Ok(network) = text.parse() {
        return Some(Ranges::bounds(network));
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some((
        Ranges::number(first.parse().ok()?),
        Ranges::number(last.parse().ok()?),
    ))
}

pub(super) fn tcp_flag(name: &str) -> Option<u8> {
    let names = ["fin", "syn", "rst", "psh", "ack", "urg", "ecn", "cwr"];
    let bit = names
        .iter()
        .position(|known| known.eq_ignore_ascii_case(name))?;
    Some(1 << bit)
}

/// Returns the test for states of connection tracking. The connections of `lb` never have the other
/// states, such as `related` or `DNAT`.
pub(super) fn state_test(names: &[&str]) -> Test {
    let state = |name: &&str| match name.to_ascii_lowercase().as_str() {
        "new" => Some(State::New),
        "established" => Some(State::Established),
        "untracked" => Some(State::Untracked),
        _ => None,
    };
    Test::State(names.iter().filter_map(state).collect())
}

/// Returns the test for a status of connection tracking. A translated connection follows from another
/// rule.
pub(super) fn status_test(names: &[&str]) -> Option<Test> {
    let is_nat = names.iter().all(|&name| matches!(name, "dnat" | "snat"));
    is_nat.then_some(Test::Constant(false))
}

/// Returns the test for the types of an address. One end is local, and the other one unicast.
pub(super) fn address_type_test(end: End, names: &[&str]) -> Test {
    let has = |wanted| names.iter().any(|name| name.eq_ignore_ascii_case(wanted));
    let other_end = match end {
        End::Source => End::Destination,
        End::Destination => End::Source,
    };
    match (has("local"), has("unicast")) {
        (true, false) => Test::IsLocal(end),
        (false, true) => Test::IsLocal(other_end),
        (both, _) => Test::Constant(both),
    }
}
