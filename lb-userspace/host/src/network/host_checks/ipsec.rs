//! Reads the host's IPsec policies. Only their selectors matter, which have a fixed layout in
//! `linux/xfrm.h`.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use lb_engine::{HostRule, RuleEnd, RuleKind};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, sockopt};

const XFRM_MSG_NEWPOLICY: u16 = 0x13;
const XFRM_MSG_GETPOLICY: u16 = 0x15;
const XFRM_POLICY_IN: u8 = 0;
const XFRM_POLICY_OUT: u8 = 1;
const XFRM_POLICY_BLOCK: u8 = 1;
const XFRMA_TMPL: u16 = 5;
const XFRMA_MARK: u16 = 21;
const XFRMA_IF_ID: u16 = 31;
/// The sizes of `nlmsghdr` and `xfrm_userpolicy_info`.
const HEADER: usize = 16;
const POLICY: usize = 168;

/// Returns the policies that can apply to the TCP connections of this host.
///
/// # Errors
/// The kernel has no IPsec, or the process lacks `CAP_NET_ADMIN`.
pub(super) fn read_policies() -> io::Result<Vec<HostRule>> {
    let socket = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(netlink::XFRM),
    )?;
    sockopt::set_socket_timeout(
        &socket,
        sockopt::Timeout::Recv,
        Some(Duration::from_secs(1)),
    )?;
    let flags = (libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16;
    let request: [&[u8]; 4] = [
        &(HEADER as u32).to_ne_bytes(),
        &XFRM_MSG_GETPOLICY.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &[0; 8],
    ];
    rustix::net::send(&socket, &request.concat(), SendFlags::empty())?;
    let (mut buffer, mut rules) = (vec![0; 32 << 10], Vec::new());
    loop {
        let (length, _) = rustix::net::recv(&socket, &mut buffer[..], RecvFlags::empty())?;
        let mut messages = &buffer[..length];
        while let Some((length, kind)) = bytes(messages, 0).zip(bytes(messages, 4)) {
            let length = (u32::from_ne_bytes(length) as usize).max(HEADER);
            match u16::from_ne_bytes(kind) {
                XFRM_MSG_NEWPOLICY => rules.extend(messages.get(HEADER..length).and_then(parse)),
                kind if i32::from(kind) == libc::NLMSG_DONE => return Ok(rules),
                _ => return Err(io::ErrorKind::PermissionDenied.into()),
            }
            messages = messages
                .get(length.next_multiple_of(4)..)
                .unwrap_or_default();
        }
    }
}

fn bytes<const N: usize>(message: &[u8], at: usize) -> Option<[u8; N]> {
    message.get(at..)?.first_chunk().copied()
}

fn parse(policy: &[u8]) -> Option<HostRule> {
    let number = |at| bytes(policy, at).map(u16::from_ne_bytes);
    let end = |address, port, prefix_length: usize| {
        let address = match i32::from(number(40)?) {
            libc::AF_INET => IpAddr::from(bytes::<4>(policy, address)?),
            _ => IpAddr::from(bytes::<16>(policy, address)?),
        };
        let (port, mask) = (u16::from_be(number(port)?), u16::from_be(number(port + 2)?));
        Some(RuleEnd {
            networks: vec![
                IpNet::new(address, *policy.get(prefix_length)?)
                    .ok()?
                    .trunc(),
            ],
            ports: Vec::from_iter((mask != 0).then_some((port & mask)..=(port | !mask))),
        })
    };
    let (destination, source) = (end(0, 32, 42)?, end(16, 36, 43)?);
    let ([protocol], [direction, action]) = (bytes(policy, 44)?, bytes(policy, 160)?);
    let (local, remote) = match direction {
        XFRM_POLICY_IN => (destination, source),
        XFRM_POLICY_OUT => (source, destination),
        _ => return None,
    };
    let (mut at, mut has_effect) = (POLICY, action == XFRM_POLICY_BLOCK);
    while let Some((length, kind)) = number(at).zip(number(at + 2)) {
        match kind {
            XFRMA_TMPL => has_effect = true,
            // Such a policy belongs to a tunnel interface or to a firewall rule, which `lb` sees, too.
            XFRMA_MARK | XFRMA_IF_ID => return None,
            _ => {}
        }
        at += usize::from(length).max(4).next_multiple_of(4);
    }
    let is_for_tcp = matches!(i32::from(protocol), 0 | libc::IPPROTO_TCP);
    (has_effect && is_for_tcp).then_some(HostRule {
        kind: RuleKind::Ipsec,
        local,
        remote,
        is_certain: true,
    })
}
