//! Converts the comparisons of nftables into conditions.

use std::slice;

use lb_engine::host_rules::End::{Destination, Source};
use lb_engine::host_rules::{Condition, Ranges, Test};
use serde_json::Value;

use super::values;

/// Returns the name and the body of an object such as `{"jump": …}`.
pub(super) fn tagged(value: &Value) -> Option<(&str, &Value)> {
    let (name, body) = value.as_object()?.iter().next()?;
    Some((name, body))
}

/// Returns the two words of a field as in a rule, such as `ip daddr` or `ct state`.
fn field(expression: &Value) -> Option<(&str, &str)> {
    let (name, body) = tagged(expression)?;
    match name {
        "payload" => body["protocol"].as_str().zip(body["field"].as_str()),
        "tcp option" => body["name"].as_str().zip(body["field"].as_str()),
        "fib" if body["result"] == "type" => match names(&body["flags"])?[..] {
            [address] => Some((name, address)),
            _ => None,
        },
        _ => Some((name, body["key"].as_str()?)),
    }
}

pub(super) fn is_mark(expression: &Value) -> bool {
    matches!(field(expression), Some(("meta" | "ct", "mark")))
}

fn is_owner(expression: &Value) -> bool {
    let masked = expression.get("&").map_or(expression, |it| &it[0]);
    matches!(
        field(masked),
        Some(("meta", "skuid" | "skgid" | "cgroup") | ("socket", "cgroupv2"))
    )
}

pub(super) fn is_mss(expression: &Value) -> bool {
    field(expression) == Some(("maxseg", "size"))
}

/// Returns `None` if this is not the name of one IP version.
pub(super) fn is_ipv4(name: &str) -> Option<bool> {
    match name {
        "ip" | "ipv4" => Some(true),
        "ip6" | "ipv6" => Some(false),
        _ => None,
    }
}

/// Returns the value of an expression for a packet without a mark, if it depends on nothing else.
pub(super) fn value_without_mark(expression: &Value) -> Option<u64> {
    if is_mark(expression) {
        return Some(0);
    }
    let Some((operator, operands)) = tagged(expression) else {
        return expression.as_u64();
    };
    let mut operands = operands.as_array()?.iter().map(value_without_mark);
    let first = operands.next()??;
    operands.try_fold(first, |left, right| match operator {
        "&" => Some(left & right?),
        "|" => Some(left | right?),
        "^" => Some(left ^ right?),
        "<<" | ">>" if left == 0 => Some(0),
        _ => None,
    })
}

/// Returns the conditions of a comparison.
pub(super) fn parse_match(left: &Value, operator: &str, right: &Value) -> Vec<Condition> {
    // A field of a header also demands its protocol, even if the comparison is negated.
    let fields = || elements(left.get("concat").unwrap_or(left));
    let mut conditions = Vec::from_iter(fields().filter_map(protocol_test).map(Condition::from));
    if fields().any(is_owner) {
        conditions.push(Test::Owner.into());
    }
    if !is_owner(left) {
        conditions.push(parse_comparison(left, operator, right).unwrap_or(Test::Unknown.into()));
    }
    conditions
}

fn protocol_test(field: &Value) -> Option<Test> {
    match field["payload"]["protocol"].as_str()? {
        "udp" | "udplite" | "sctp" | "dccp" | "icmp" | "icmpv6" | "igmp" | "esp" | "ah" | "gre" => {
            Some(Test::Constant(false))
        }
        protocol => is_ipv4(protocol).map(Test::IsIpv4),
    }
}

/// Returns `None` if the comparison is not understood.
fn parse_comparison(left: &Value, operator: &str, right: &Value) -> Option<Condition> {
    // A test of the MSS only spares the connections whose segments are small enough already.
    if is_mss(left) {
        return Some(Test::Constant(true).into());
    }
    let masked = left.get("&").map_or(left, |operands| &operands[0]);
    if field(masked) == Some(("tcp", "flags")) {
        return parse_flags_comparison(&left["&"][1], operator, right);
    }
    let is_negated = matches!(operator, "!=" | "!" | "<" | ">");
    let ranges = || parse_ranges(operator, right);
    if let Some(value) = value_without_mark(left) {
        let test = Test::Mark {
            matches_unmarked: ranges()?.contains(value.into()),
        };
        return Some(Condition { test, is_negated });
    }
    let nics = || Some(names(right)?.into_iter().map(str::to_owned).collect());
    let test = match field(left)? {
        ("ip" | "ip6", "saddr") => Test::Address(Source, ranges()?),
        ("ip" | "ip6", "daddr") => Test::Address(Destination, ranges()?),
        ("tcp" | "th", "sport") => Test::Port(Source, ranges()?),
        ("tcp" | "th", "dport") => Test::Port(Destination, ranges()?),
        _ if !matches!(operator, "==" | "in" | "!=" | "!") => return None,
        ("meta", "iif" | "iifname") => Test::Nic(Source, nics()?),
        ("meta", "oif" | "oifname") => Test::Nic(Destination, nics()?),
        ("meta", "l4proto") | ("ip", "protocol") | ("ip6", "nexthdr") => {
            Test::Constant(has_tcp(right)?)
        }
        ("meta", "nfproto" | "protocol") => Test::IsIpv4(is_ipv4(right.as_str()?)?),
        ("fib", "saddr") => values::address_type_test(Source, &names(right)?),
        ("fib", "daddr") => values::address_type_test(Destination, &names(right)?),
        ("ct", "state") => values::state_test(&names(right)?),
        ("ct", "status") => values::status_test(&names(right)?)?,
        ("ct", "direction") => Test::IsReply(right.as_str()? == "reply"),
        ("socket", "transparent") => Test::Constant(right.as_u64()? == 0),
        // The policies of IPsec are read separately.
        ("meta" | "rt", "ipsec" | "secpath") => Test::Constant(!right.as_bool()?),
        ("ipsec", _) => Test::Constant(is_negated),
        _ => return None,
    };
    Some(Condition { test, is_negated })
}

fn parse_flags_comparison(mask: &Value, operator: &str, right: &Value) -> Option<Condition> {
    let mask = if mask.is_null() {
        u8::MAX
    } else {
        parse_flags(mask)?
    };
    let value = parse_flags(right)?;
    let test = match operator {
        "==" | "!=" => Test::Flags { mask, value },
        // At least one of the flags is set, or none.
        "in" | "!" => Test::Flags {
            mask: mask & value,
            value: 0,
        },
        _ => return None,
    };
    let is_negated = matches!(operator, "!=" | "in");
    Some(Condition { test, is_negated })
}

fn parse_flags(flags: &Value) -> Option<u8> {
    match flags.get("|").unwrap_or(flags) {
        Value::String(name) => values::tcp_flag(name),
        Value::Array(parts) => parts
            .iter()
            .try_fold(0, |all, part| Some(all | parse_flags(part)?)),
        number => number.as_u64()?.try_into().ok(),
    }
}

/// Returns the elements of a set or a list, or the single value.
fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    let value = value.get("set").unwrap_or(value);
    let all = value
        .as_array()
        .map_or(slice::from_ref(value), Vec::as_slice);
    // An element with a comment or a counter is wrapped.
    all.iter()
        .map(|element| element["elem"].get("val").unwrap_or(element))
}

/// Returns `None` for a named set, whose elements can change at any time, and for the catch-all element.
fn name(element: &Value) -> Option<&str> {
    element
        .as_str()
        .filter(|&name| !name.starts_with('@') && name != "*")
}

fn names(value: &Value) -> Option<Vec<&str>> {
    elements(value).map(name).collect()
}

fn has_tcp(protocols: &Value) -> Option<bool> {
    // Without /etc/protocols, `nft` prints numbers.
    elements(protocols).try_fold(false, |found, protocol| match protocol.as_i64() {
        Some(number) => Some(found || number == i64::from(libc::IPPROTO_TCP)),
        None => Some(found || name(protocol)? == "tcp"),
    })
}

/// Returns the addresses or numbers of a comparison. `<` is the negation of `>=`, and `>` that of `<=`.
fn parse_ranges(operator: &str, right: &Value) -> Option<Ranges> {
    match operator {
        "==" | "!=" | "in" => elements(right).map(parse_range).collect(),
        ">=" | "<" => Some(Ranges::from_iter([(parse_range(right)?.0, u128::MAX)])),
        "<=" | ">" => Some(Ranges::from_iter([(0, parse_range(right)?.1)])),
        _ => None,
    }
}

fn parse_range(element: &Value) -> Option<(u128, u128)> {
    if let Some(number) = element.as_u64() {
        return Some((number.into(), number.into()));
    }
    match tagged(element) {
        Some(("range", ends)) => Some((parse_range(&ends[0])?.0, parse_range(&ends[1])?.1)),
        Some(("prefix", prefix)) => {
            values::addresses(&format!("{}/{}", prefix["addr"].as_str()?, prefix["len"]))
        }
        _ => values::addresses(element.as_str()?),
    }
}
