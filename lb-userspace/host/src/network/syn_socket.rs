//! Receives copies of the SYNs that reach the host's network stack.
//!
//! A packet socket for one protocol gets packets after XDP and TC, so it never sees a packet that
//! lb has forwarded.

use std::collections::BTreeSet;
use std::io;
use std::marker::PhantomData;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd};

use lb_common::tables::layout::read_from;
use lb_common::wire::addr::Address;
use lb_common::wire::frame::Headers;
use lb_common::wire::network::{NetworkHeader as _, TCP};
use libc::{
    BPF_ABS, BPF_ALU, BPF_AND, BPF_B, BPF_H, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, sock_filter,
};
use nix::sys::socket::{LinkAddr, recvfrom, setsockopt, sockopt::RcvBuf};
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, socket_with};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Size of the receive buffer in bytes. A few SYNs are enough, and the kernel drops the other ones.
const BUFFER_BYTES: usize = 16 * 1024;

/// Largest number of ports, and of NICs, that the filter compares. The kernel limits the size of a
/// filter.
const COMPARISONS_MAX: usize = 200;

/// Number of bytes that are copied from each packet.
const HEADERS_MAX: usize = 60;

/// A SYN that has reached the host's network stack.
#[derive(Clone, Copy, Debug)]
pub struct Syn {
    /// The index of the NIC that the SYN arrived on.
    pub nic: u32,
    /// The source address.
    pub client: IpAddr,
    /// The destination.
    pub listen: SocketAddr,
}

/// A socket for the SYNs of one address family.
#[derive(Debug)]
pub struct SynSocket<A>(AsyncFd<OwnedFd>, PhantomData<fn() -> A>);

impl<A: Address> SynSocket<A> {
    /// Opens the socket. The caller must then call [`Self::select`].
    ///
    /// # Errors
    /// A system call fails, for example with EPERM without CAP_NET_RAW.
    pub fn open() -> io::Result<Self> {
        let protocol = u32::from(A::Header::ETHER_TYPE).try_into().ok();
        let socket = socket_with(
            AddressFamily::PACKET,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
            protocol.map(Protocol::from_raw),
        )?;
        setsockopt(&socket, RcvBuf, &BUFFER_BYTES)?;
        // SAFETY: an `OwnedFd` stays open until it is dropped, and always has the same number.
        let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?;
        Ok(Self(socket, PhantomData))
    }

    /// Selects the SYNs for `ports` that do not arrive on `ignored_nics`. If these sets are large,
    /// the socket also receives other SYNs.
    ///
    /// # Errors
    /// The kernel rejects the filter.
    pub fn select(&self, ports: &BTreeSet<u16>, ignored_nics: &BTreeSet<u32>) -> io::Result<()> {
        let mut filter = filter(A::Header::LENGTH.into(), ports, ignored_nics);
        let program = libc::sock_fprog {
            len: filter.len() as u16,
            filter: filter.as_mut_ptr(),
        };
        // SAFETY: the length is that of `program`, which points to `len` instructions. The kernel
        // copies them.
        let status = unsafe {
            libc::setsockopt(
                self.0.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_ATTACH_FILTER,
                (&raw const program).cast(),
                size_of_val(&program) as libc::socklen_t,
            )
        };
        nix::Error::result(status)?;
        Ok(())
    }

    /// Waits for a packet. Returns `None` if it is not a SYN, or cannot be received.
    pub async fn receive(&self) -> Option<Syn> {
        let mut packet = [0; HEADERS_MAX];
        let receive = |socket: &OwnedFd| Ok(recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut packet)?);
        let (length, link) = self.0.async_io(Interest::READABLE, receive).await.ok()?;
        let headers: Headers<A::Header> = read_from(packet.get(..length)?)?;
        headers.network.carries_tcp().ok()?;
        let key = headers.key();
        headers.tcp.flags.is_initial_syn().then_some(Syn {
            nic: u32::try_from(link?.ifindex()).ok()?,
            client: key.source.into(),
            listen: SocketAddr::new(key.destination.into(), key.destination_port.number()),
        })
    }
}

/// Returns the classic BPF program for packets with a network header of `tcp` bytes.
fn filter(tcp: u32, ports: &BTreeSet<u16>, ignored_nics: &BTreeSet<u32>) -> Vec<sock_filter> {
    const SYN: u32 = 0x02;
    const SYN_ACK_FIN_RST: u32 = 0x17;
    let instruction = |code: u32, jt, jf, k| sock_filter {
        code: code as u16,
        jt,
        jf,
        k,
    };
    let load = |size, offset| instruction(BPF_LD | size | BPF_ABS, 0, 0, offset);
    let load_metadata = |field: i32| load(BPF_W, (libc::SKF_AD_OFF + field) as u32);
    let reject = instruction(BPF_RET, 0, 0, 0);
    let accept = instruction(BPF_RET, 0, 0, HEADERS_MAX as u32);
    let require = |value| [instruction(BPF_JMP | BPF_JEQ, 1, 0, value), reject];
    let if_equal = |value, result| [instruction(BPF_JMP | BPF_JEQ, 0, 1, value), result];

    let mut filter = vec![load(BPF_B, tcp + 13)];
    filter.push(instruction(BPF_ALU | BPF_AND, 0, 0, SYN_ACK_FIN_RST));
    filter.extend(require(SYN));
    // The offsets of the fields "protocol" of IPv4 and "next header" of IPv6.
    filter.push(load(BPF_B, if tcp == 20 { 9 } else { 6 }));
    filter.extend(require(TCP.into()));
    filter.push(load_metadata(libc::SKF_AD_PKTTYPE));
    filter.extend(require(libc::PACKET_HOST.into()));
    filter.push(load_metadata(libc::SKF_AD_IFINDEX));
    let ignored_nics = ignored_nics.iter().take(COMPARISONS_MAX);
    filter.extend(ignored_nics.flat_map(|&nic| if_equal(nic, reject)));
    if ports.len() > COMPARISONS_MAX {
        filter.push(accept);
    } else {
        filter.push(load(BPF_H, tcp + 2));
        filter.extend(ports.iter().flat_map(|&port| if_equal(port.into(), accept)));
        filter.push(reject);
    }
    filter
}
