//! Reads the host's IPsec policies. Their layout is `xfrm_userpolicy_info` in `linux/xfrm.h`.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use lb_engine::host_rules::{Condition, Effect, End, Hook, Ranges, Rule, RuleKind, Table, Test};
use rustix::net::netlink::XFRM;

use super::netlink;
use crate::network::sock_diag::{u16_at, u32_at};

const XFRM_MSG_GETPOLICY: u16 = 0x15;
const XFRM_POLICY_IN: u8 = 0;
const XFRM_POLICY_OUT: u8 = 1;
const XFRM_POLICY_BLOCK: u8 = 1;
const XFRM_POLICY_TYPE_SUB: u8 = 1;
const XFRMA_TMPL: u16 = 5;
const XFRMA_SEC_CTX: u16 = 8;
const XFRMA_POLICY_TYPE: u16 = 16;
const XFRMA_MARK: u16 = 21;
const XFRMA_IF_ID: u16 = 31;

/// The offsets of the address, the port and the prefix length of each end.
const ENDS: [(End, usize, usize, usize); 2] =
    [(End::Destination, 0, 32, 42), (End::Source, 16, 36, 43)];
const FAMILY: usize = 40;
const PROTOCOL: usize = 44;
const IFINDEX: usize = 48;
const PRIORITY: usize = 152;
const DIRECTION: usize = 160;
const ACTION: usize = 161;
const ATTRIBUTES: usize = 168;
/// The size of `xfrm_user_tmpl`, and the offset of its field `optional`.
const TEMPLATE_LENGTH: usize = 64;
const TEMPLATE_OPTIONAL: usize = 50;

#[derive(Clone)]
struct Policy {
    hook: Hook,
    /// The lowest number wins.
    priority: u32,
    rule: Rule,
}

/// Returns the policies that can apply to the TCP connections of this host, with a chain for each
/// direction.
///
/// # Errors
/// The process lacks `CAP_NET_ADMIN`, or cannot open a socket.
pub(super) fn read_policies() -> io::Result<Table> {
    let mut policies = netlink::list(XFRM, XFRM_MSG_GETPOLICY, &[], parse)?;
    // With the same priority, the kernel's choice depends on their age. So a bypass possibly comes
    // before the other policies, and certainly after them.
    let is_bypass = |policy: &Policy| policy.rule.effect == Effect::Accept;
    policies.sort_by_key(is_bypass);
    let mut possible = Vec::from_iter(policies.iter().filter(|it| is_bypass(it)).cloned());
    for policy in &mut possible {
        policy.rule.conditions.push(Test::Unknown.into());
    }
    policies.splice(..0, possible);
    policies.sort_by_key(|policy| policy.priority);
    let mut table = Table::default();
    for Policy { hook, rule, .. } in policies {
        let chain = table.chains.entry(format!("{hook:?}")).or_default();
        chain.hook = Some(hook);
        chain.rules.push(rule);
    }
    table.retain_changes();
    Ok(table)
}

fn parse(policy: &[u8]) -> Option<Policy> {
    let attributes = policy.get(ATTRIBUTES..)?;
    let attribute = |kind| netlink::attribute(attributes, kind);
    let hook = match policy[DIRECTION] {
        XFRM_POLICY_IN => Hook::Input,
        XFRM_POLICY_OUT => Hook::Output,
        _ => return None,
    };
    let is_for_tcp = matches!(i32::from(policy[PROTOCOL]), 0 | libc::IPPROTO_TCP);
    // A policy with an ID belongs to a tunnel interface, whose connections take the proxy anyway.
    if !is_for_tcp || attribute(XFRMA_IF_ID).is_some() {
        return None;
    }
    let mut tests = parse_selector(policy)?;
    if let Some(mark) = attribute(XFRMA_MARK) {
        let matches_unmarked = u32_at(mark, 0)? == 0;
        tests.push(Test::Mark { matches_unmarked });
    }
    // A sub-policy applies in addition to the main policy, whatever their priorities are.
    let is_sub_policy =
        attribute(XFRMA_POLICY_TYPE).and_then(<[u8]>::first) == Some(&XFRM_POLICY_TYPE_SUB);
    let is_bypass = policy[ACTION] != XFRM_POLICY_BLOCK && attribute(XFRMA_TMPL).is_none();
    if is_bypass && is_sub_policy {
        return None;
    }
    if u32_at(policy, IFINDEX)? != 0 || attribute(XFRMA_SEC_CTX).is_some() {
        tests.push(Test::Unknown);
    }
    let (templates, _) = attribute(XFRMA_TMPL)
        .unwrap_or_default()
        .as_chunks::<TEMPLATE_LENGTH>();
    let is_required = policy[ACTION] == XFRM_POLICY_BLOCK
        || templates
            .iter()
            .any(|template| template[TEMPLATE_OPTIONAL] == 0);
    Some(Policy {
        hook,
        priority: if is_sub_policy {
            0
        } else {
            u32_at(policy, PRIORITY)?
        },
        rule: Rule {
            conditions: tests.into_iter().map(Condition::from).collect(),
            effect: match is_bypass {
                true => Effect::Accept,
                false if is_required => Effect::Change(RuleKind::Ipsec),
                false => Effect::Change(RuleKind::OptionalIpsec),
            },
        },
    })
}

fn parse_selector(policy: &[u8]) -> Option<Vec<Test>> {
    let is_ipv4 = i32::from(u16_at(policy, FAMILY)?) == libc::AF_INET;
    let mut tests = vec![Test::IsIpv4(is_ipv4)];
    for (end, address_at, port_at, prefix_length_at) in ENDS {
        let address = match is_ipv4 {
            true => IpAddr::from(*policy[address_at..].first_chunk::<4>()?),
            false => IpAddr::from(*policy[address_at..].first_chunk::<16>()?),
        };
        let network = IpNet::new(address, policy[prefix_length_at]).ok()?;
        tests.push(Test::Address(end, Ranges::of_network(network)));
        let port = u16::from_be(u16_at(policy, port_at)?);
        let mask = u16::from_be(u16_at(policy, port_at + 2)?);
        let ports = ((port & mask).into(), (port | !mask).into());
        tests.push(Test::Port(end, Ranges::from_iter([ports])));
    }
    Some(tests)
}
