//! The address in a system call. The kernel allows a program to read and change it field by field,
//! and only whole fields.

use aya_ebpf::bindings::{bpf_sock, bpf_sock_addr, bpf_sock_ops};
use lb_common::wire::addr::{Ipv4, Ipv6, Port};

use super::MappedIpv4;
use crate::tables::AddressFamily;

/// The third word of an IPv4 address that is mapped into IPv6 (`::ffff:0:0/96`).
const MAPPED: u32 = 0xffff_u32.to_be();

/// The index of the loopback interface in each network namespace.
const LOOPBACK_INDEX: u32 = 1;

/// How an address is stored in a system call.
pub trait SocketAddress {
    /// The type of the address.
    type Address: AddressFamily;
    /// The loopback address.
    const LOOPBACK: Self::Address;
    /// Returns the address that [`mapped`](lb_common::wire::addr::Address::mapped) was called on.
    fn from_mapped(address: Ipv6) -> Self::Address;
    /// Returns the address that the process connects to.
    fn address(call: *mut bpf_sock_addr) -> Self::Address;
    /// Returns the local address of the socket, or the unspecified address if it is not bound.
    fn bound_address(call: *mut bpf_sock_addr) -> Self::Address;
    /// Changes the address and port of the call.
    fn set_address(call: *mut bpf_sock_addr, address: Self::Address, port: Port);
}

/// Reads a field.
macro_rules! read {
    ($context:ident.$field:ident $([$index:literal])?) => {
        // SAFETY: the kernel called us with this context, which has such a field. Volatile, so that
        // the compiler reads the whole field, and nothing else with it.
        unsafe { (&raw const (*$context).$field $([$index])?).read_volatile() }
    };
}

/// Writes a field.
macro_rules! write {
    ($context:ident.$field:ident $([$index:literal])? = $value:expr) => {
        // SAFETY: the kernel called us with this context, which has such a field. Volatile, so that
        // the compiler writes the whole field, and nothing else with it.
        unsafe { (&raw mut (*$context).$field $([$index])?).write_volatile($value) }
    };
}

/// Returns the protocol number of the socket.
#[inline(always)]
pub fn protocol(call: *mut bpf_sock_addr) -> u32 {
    read!(call.protocol)
}

/// Returns the port of the call.
#[inline(always)]
pub fn port(call: *mut bpf_sock_addr) -> Port {
    Port(read!(call.user_port) as u16)
}

/// Returns true if the call has an IPv4 address that is mapped into IPv6.
#[inline(always)]
pub fn is_mapped(call: *mut bpf_sock_addr) -> bool {
    read!(call.user_ip6[0]) == 0
        && read!(call.user_ip6[1]) == 0
        && read!(call.user_ip6[2]) == MAPPED
}

/// Returns true if the socket is bound to a device from which it cannot reach a loopback address.
#[inline(always)]
pub fn is_bound_to_nic(call: *mut bpf_sock_addr) -> bool {
    let socket = socket(call);
    !socket.is_null() && read!(socket.bound_dev_if) > LOOPBACK_INDEX
}

/// Returns the port that a socket is connected to.
#[inline(always)]
pub fn remote_port(event: *mut bpf_sock_ops) -> Port {
    Port::new(u32::from_be(read!(event.remote_port)) as u16)
}

/// Returns a socket's own IPv4 address, IPv6 address and port. Only one of the addresses is valid.
#[inline(always)]
pub fn local_address(event: *mut bpf_sock_ops) -> (Ipv4, Ipv6, Port) {
    let v6 = Ipv6([
        read!(event.local_ip6[0]),
        read!(event.local_ip6[1]),
        read!(event.local_ip6[2]),
        read!(event.local_ip6[3]),
    ]);
    let port = Port::new(read!(event.local_port) as u16);
    (Ipv4(read!(event.local_ip4)), v6, port)
}

#[inline(always)]
fn socket(call: *mut bpf_sock_addr) -> *mut bpf_sock {
    // SAFETY: the kernel called us with this context, which has a socket.
    unsafe { (*call).__bindgen_anon_1.sk }
}

#[inline(always)]
fn set_port(call: *mut bpf_sock_addr, port: Port) {
    write!(call.user_port = u32::from(port.0));
}

impl SocketAddress for Ipv4 {
    type Address = Self;
    const LOOPBACK: Self = Self(0x7f00_0001_u32.to_be());

    #[inline(always)]
    fn from_mapped(address: Ipv6) -> Self {
        Self(address.0[3])
    }

    #[inline(always)]
    fn address(call: *mut bpf_sock_addr) -> Self {
        Self(read!(call.user_ip4))
    }

    #[inline(always)]
    fn bound_address(call: *mut bpf_sock_addr) -> Self {
        let socket = socket(call);
        if socket.is_null() {
            return Self::default();
        }
        Self(read!(socket.src_ip4))
    }

    #[inline(always)]
    fn set_address(call: *mut bpf_sock_addr, address: Self, port: Port) {
        write!(call.user_ip4 = address.0);
        set_port(call, port);
    }
}

impl SocketAddress for MappedIpv4 {
    type Address = Ipv4;
    const LOOPBACK: Ipv4 = Ipv4::LOOPBACK;

    #[inline(always)]
    fn from_mapped(address: Ipv6) -> Ipv4 {
        Ipv4::from_mapped(address)
    }

    #[inline(always)]
    fn address(call: *mut bpf_sock_addr) -> Ipv4 {
        Ipv4(read!(call.user_ip6[3]))
    }

    #[inline(always)]
    fn bound_address(call: *mut bpf_sock_addr) -> Ipv4 {
        Ipv4::bound_address(call)
    }

    #[inline(always)]
    fn set_address(call: *mut bpf_sock_addr, address: Ipv4, port: Port) {
        write!(call.user_ip6[3] = address.0);
        set_port(call, port);
    }
}

impl SocketAddress for Ipv6 {
    type Address = Self;
    const LOOPBACK: Self = Self([0, 0, 0, 1_u32.to_be()]);

    #[inline(always)]
    fn from_mapped(address: Self) -> Self {
        address
    }

    #[inline(always)]
    fn address(call: *mut bpf_sock_addr) -> Self {
        Self([
            read!(call.user_ip6[0]),
            read!(call.user_ip6[1]),
            read!(call.user_ip6[2]),
            read!(call.user_ip6[3]),
        ])
    }

    #[inline(always)]
    fn bound_address(call: *mut bpf_sock_addr) -> Self {
        let socket = socket(call);
        if socket.is_null() {
            return Self::default();
        }
        Self([
            read!(socket.src_ip6[0]),
            read!(socket.src_ip6[1]),
            read!(socket.src_ip6[2]),
            read!(socket.src_ip6[3]),
        ])
    }

    #[inline(always)]
    fn set_address(call: *mut bpf_sock_addr, address: Self, port: Port) {
        let [a, b, c, d] = address.0;
        write!(call.user_ip6[0] = a);
        write!(call.user_ip6[1] = b);
        write!(call.user_ip6[2] = c);
        write!(call.user_ip6[3] = d);
        set_port(call, port);
    }
}
