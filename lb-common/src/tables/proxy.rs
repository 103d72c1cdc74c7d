//! What the hook in `connect()` and the agent's proxy tell each other about clients on this host.
//!
//! A system call cannot wait in the hook. So the hook sends a client that has to wait to a port of
//! the proxy, and stores which service the client wanted.

use crate::tables::flow::{FlowKey, Tick};
use crate::tables::socket::SocketCookie;
use crate::tables::target::TargetId;
use crate::tables::tried::TriedServers;
use crate::tables::verdict::{Reason, Verdict};
use crate::wire::addr::{Address, Ipv6, Port};

/// The value of HOST: this host and its proxy, for one address family.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Host<A> {
    /// The two halves of the cookie of the agent's network namespace, the lower one first. Its
    /// programs reach the proxy at the loopback address.
    pub namespace: [u32; 2],
    /// The address of this host that leads to the servers, or all zeros. Programs in other network
    /// namespaces reach the proxy there.
    pub address: A,
    /// The agent renews this time while it runs. Afterwards, another program may have the port.
    pub valid_until: Tick,
    /// The proxy's port, or 0.
    pub port: Port,
    /// 1 if another balancer gets the VIPs when this agent is gone, otherwise 0.
    pub has_successor: u16,
}

impl<A: Address> Host<A> {
    /// How long the agent's entry is valid, in ticks: about 3 s.
    pub const VALID_TICKS: u32 = 3000;

    /// Returns true if clients on this host should connect to the VIP, because the tables may name a
    /// former leader. keepalived has moved the VIP by then, and a restart takes less time.
    #[inline(always)]
    pub fn is_abandoned(&self, now: Tick) -> bool {
        self.has_successor != 0
            && !Tick(self.valid_until.0.wrapping_add(Self::VALID_TICKS)).is_after(now)
    }

    /// Returns the address at which a program in `namespace` reaches the proxy, if it can.
    #[inline(always)]
    pub fn proxy_address(&self, namespace: u64, loopback: A, now: Tick) -> Option<A> {
        if self.port == Port(0) || !self.valid_until.is_after(now) {
            None
        } else if self.namespace[0] == namespace as u32
            && self.namespace[1] == (namespace >> 32) as u32
        {
            Some(loopback)
        } else {
            Some(self.address).filter(|&address| address != A::default())
        }
    }
}

/// The value of DIVERTED and ORIGINS: a client that the hook has sent to the proxy.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Origin {
    /// The connection that the client asked for. IPv4 addresses are mapped into IPv6.
    pub key: FlowKey<Ipv6>,
    /// Nonzero if the hook has counted the connection against the client's rate limit.
    pub is_counted: u32,
}

impl Origin {
    /// Size of DIVERTED and ORIGINS. An entry is needed until the proxy has accepted the connection,
    /// and afterwards only for `getpeername()`.
    pub const CAPACITY: u32 = 16_384;

    /// Returns the key in ORIGINS for a client with this address and port.
    #[inline(always)]
    pub fn key_for(address: Ipv6, port: Port) -> FlowKey<Ipv6> {
        FlowKey {
            source: address,
            source_port: port,
            ..FlowKey::default()
        }
    }
}

/// The input of the program `lb_proxy`, which selects a server for a client of the proxy, and counts
/// the connection in the kernel's tables.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ProxyRequest {
    /// The ID of the connection.
    pub cookie: SocketCookie,
    /// The client and the service. IPv4 addresses are mapped into IPv6.
    pub key: FlowKey<Ipv6>,
    /// The servers that the connection has tried.
    pub tried: TriedServers,
}

impl ProxyRequest {
    /// Returns the return code of the program for this verdict.
    #[inline(always)]
    pub const fn return_code(verdict: &Verdict) -> u32 {
        verdict.target.0 << 8 | verdict.reason as u32
    }

    /// Returns the reason and the target in a return code.
    pub fn from_return_code(code: u32) -> Option<(Reason, TargetId)> {
        Some((Reason::from_number(code as u8)?, TargetId(code >> 8)))
    }
}
