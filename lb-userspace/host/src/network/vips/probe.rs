//! Asks a link which hosts have the addresses that are about to become VIPs.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::time::{Duration, Instant};

use lb_common::wire::addr::Mac;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

use super::frame::{self, Claim};
use crate::network::frame_socket::{Frame, FrameSocket};

/// The number of probes for each address, and the time for the answers to each. RFC 5227 waits for
/// seconds, which would delay each start. A host on a wired link answers within a millisecond.
const PROBES: u32 = 3;
const ANSWER_TIME: Duration = Duration::from_millis(70);

/// Probes for `addresses` on a NIC with the Ethernet address `own`. Returns each address that is in
/// use, with the Ethernet address that answers. Blocks for a fifth of a second, and as long again if an
/// answer is not confirmed.
pub(super) fn find_owners(
    nic: u32,
    own: Mac,
    addresses: &BTreeSet<IpAddr>,
) -> io::Result<BTreeSet<(IpAddr, Mac)>> {
    let (receiver, sender) = (listen(nic)?, FrameSocket::open()?);
    let ask = |probes: Vec<Vec<u8>>| {
        let frames = Vec::from_iter(probes.into_iter().map(|bytes| Frame {
            ifindex: nic,
            bytes,
        }));
        sender.send(&frames).map_err(|(_, error)| error)?;
        let mut claims = receive_claims(&receiver)?;
        // Of two balancers that start together, the one with the lower Ethernet address wins.
        claims.retain(|it| addresses.contains(&it.address) && (!it.is_probe || it.mac < own));
        io::Result::Ok(claims)
    };
    let (mut owners, mut unconfirmed) = (BTreeSet::new(), BTreeSet::new());
    for _ in 0..PROBES {
        let probes = addresses.iter().map(|&address| frame::probe(own, address));
        for claim in ask(probes.collect())? {
            match claim.is_probe {
                true => owners.insert((claim.address, claim.mac)),
                false => unconfirmed.insert((claim.address, claim.mac)),
            };
        }
    }
    // A switch may answer a broadcast from its cache, long after the owner has given up the address. It
    // forwards a unicast probe.
    for _ in 0..PROBES {
        unconfirmed.retain(|claim| !owners.contains(claim));
        if unconfirmed.is_empty() {
            break;
        }
        let probes = unconfirmed.iter();
        let probes = probes.map(|&(address, owner)| frame::unicast_probe(own, address, owner));
        let claims = ask(probes.collect())?;
        owners.extend(claims.iter().map(|claim| (claim.address, claim.mac)));
    }
    Ok(owners)
}

/// Returns the claims that arrive within [`ANSWER_TIME`].
fn receive_claims(receiver: &OwnedFd) -> io::Result<Vec<Claim>> {
    let (mut claims, mut buffer) = (Vec::new(), [0; 128]);
    let deadline = Instant::now() + ANSWER_TIME;
    while let Some(left) = deadline.checked_duration_since(Instant::now()) {
        let timeout = Timespec::try_from(left).unwrap_or_default();
        let ready = poll(&mut [PollFd::new(receiver, PollFlags::IN)], Some(&timeout));
        let length = match ready.and_then(|_| rustix::io::read(receiver, &mut buffer)) {
            Err(Errno::AGAIN | Errno::INTR) => continue,
            length => length?,
        };
        claims.extend(Claim::parse(&buffer[..length]));
    }
    Ok(claims)
}

/// Opens a socket for the ARP and ICMPv6 frames of a NIC, without those of its VLANs.
fn listen(nic: u32) -> io::Result<OwnedFd> {
    use libc::{BPF_ABS, BPF_B, BPF_H, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};
    let instruction = |code: u32, k: i32, jt, jf| libc::sock_filter {
        code: code as u16,
        jt,
        jf,
        k: k.cast_unsigned(),
    };
    let load = |size, offset| instruction(BPF_LD | BPF_ABS | size, offset, 0, 0);
    let skip = |value, if_equal, or_else| instruction(BPF_JMP | BPF_JEQ, value, if_equal, or_else);
    // Without the filter, the traffic of a busy host would displace the answers.
    let mut filter = [
        load(BPF_B, libc::SKF_AD_OFF + libc::SKF_AD_VLAN_TAG_PRESENT),
        skip(0, 0, 6),
        load(BPF_H, 12),
        skip(libc::ETH_P_ARP, 3, 0),
        skip(libc::ETH_P_IPV6, 0, 3),
        load(BPF_B, 20),
        skip(libc::IPPROTO_ICMPV6, 0, 1),
        instruction(BPF_RET, i32::MAX, 0, 0),
        instruction(BPF_RET, 0, 0, 0),
    ];
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    // Without a protocol, the socket receives nothing until it is bound.
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)?;
    // SAFETY: a `sockaddr_ll` of zeros is valid.
    let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = (libc::ETH_P_ALL as u16).to_be();
    address.sll_ifindex = nic.cast_signed();
    // SAFETY: each call gets a pointer to a live value with its size, and only reads it.
    let has_failed = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            (&raw const program).cast(),
            size_of_val(&program) as libc::socklen_t,
        ) != 0
            || libc::bind(
                socket.as_raw_fd(),
                (&raw const address).cast(),
                size_of_val(&address) as libc::socklen_t,
            ) != 0
    };
    match has_failed {
        true => Err(io::Error::last_os_error()),
        false => Ok(socket),
    }
}
