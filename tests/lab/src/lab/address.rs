//! IP addresses of all hosts in a lab. They are the same in every lab, and IPv6 addresses have the
//! same digits as IPv4 addresses: node 2 is 10.87.0.12 and fd87::12.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};

use rustix::net::AddressFamily;

/// The VIP of the balancer's services.
pub const VIP: Ipv4Addr = Ipv4Addr::new(10, 87, 0, 100);
/// The write service, which forwards to the leader.
pub const WRITE: SocketAddrV4 = SocketAddrV4::new(VIP, 8080);
/// The read service, which forwards to the replicas.
pub const READ: SocketAddrV4 = SocketAddrV4::new(VIP, 8081);
/// The demo's service that selects a server for each HTTP request.
pub const HTTP: SocketAddrV4 = SocketAddrV4::new(VIP, 8082);
/// The balancer's own address, which is also its SNAT address.
pub const BALANCER: Ipv4Addr = Ipv4Addr::new(10, 87, 0, 10);
/// Prefix length of all IPv4 networks.
pub const PREFIX_LENGTH: u8 = 24;
/// Maximum number of nodes, and of clients.
pub const HOSTS_MAX: usize = 30;
/// Maximum number of balancers.
pub const BALANCERS_MAX: usize = 4;

/// Returns the address of node `id`. IDs start at 1.
pub fn node(id: usize) -> Ipv4Addr {
    Network::Front.ipv4(Host::Node(id))
}

/// Returns the address of client `number`. Numbers start at 1.
pub fn client(number: usize) -> Ipv4Addr {
    Network::Front.ipv4(Host::Client(number))
}

/// The address family. Every host in a lab has an address of each family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// Both families, for tests that run with each.
    pub const BOTH: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the family of an address.
    pub fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    /// Returns the VIP: see [`VIP`].
    pub fn vip(self) -> IpAddr {
        Network::Front.address(self, Host::Vip)
    }

    /// Returns the address of the write service: see [`WRITE`].
    pub fn write(self) -> SocketAddr {
        SocketAddr::new(self.vip(), WRITE.port())
    }

    /// Returns the address of the read service: see [`READ`].
    pub fn read(self) -> SocketAddr {
        SocketAddr::new(self.vip(), READ.port())
    }

    /// Returns the address of the first balancer: see [`BALANCER`].
    pub fn balancer(self) -> IpAddr {
        self.nth_balancer(1)
    }

    /// Returns the front network address of balancer `number`. Numbers start at 1.
    pub fn nth_balancer(self, number: usize) -> IpAddr {
        Network::Front.address(self, Host::Balancer(number))
    }

    /// Returns the front network address of node `id`. IDs start at 1.
    pub fn node(self, id: usize) -> IpAddr {
        Network::Front.address(self, Host::Node(id))
    }

    /// Returns the address of client `number`. Numbers start at 1.
    pub fn client(self, number: usize) -> IpAddr {
        Network::Front.address(self, Host::Client(number))
    }

    /// Returns the front network address of the router, if the lab has one.
    pub fn router(self) -> IpAddr {
        Network::Front.address(self, Host::Router)
    }

    /// Returns the address of the host behind the router, if the lab has one.
    pub fn remote(self) -> IpAddr {
        Network::Remote.address(self, Host::Client(1))
    }

    /// Returns the front network address of the NAT gateway. The balancer sees the client behind
    /// the gateway with this address.
    pub fn nat(self) -> IpAddr {
        Network::Front.address(self, Host::Nat)
    }

    /// Returns the unspecified address, `0.0.0.0` or `::`.
    pub fn unspecified(self) -> IpAddr {
        match self {
            Self::V4 => Ipv4Addr::UNSPECIFIED.into(),
            Self::V6 => Ipv6Addr::UNSPECIFIED.into(),
        }
    }

    /// Returns the address family for `socket()`.
    pub fn address_family(self) -> AddressFamily {
        match self {
            Self::V4 => AddressFamily::INET,
            Self::V6 => AddressFamily::INET6,
        }
    }

    /// Returns the prefix length of all networks.
    pub fn prefix_length(self) -> u8 {
        match self {
            Self::V4 => PREFIX_LENGTH,
            Self::V6 => 64,
        }
    }

    /// Returns the prefix length of a single host.
    pub fn host_prefix_length(self) -> u8 {
        match self {
            Self::V4 => 32,
            Self::V6 => 128,
        }
    }
}

/// A subnet of a lab.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Network {
    /// The network of the clients, the balancers and, by default, the nodes: 10.87.0.0/24 and
    /// fd87::/64.
    Front,
    /// The network behind the router: 10.88.0.0/24 and fd88::/64.
    Remote,
    /// The nodes' network behind a balancer with two NICs: 10.89.0.0/24 and fd89::/64.
    Back,
    /// The network behind the NAT gateway: 10.86.0.0/24 and fd86::/64.
    Private,
}

/// A host in a lab.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Host {
    /// The namespace of the machine itself, if the lab is reachable from there.
    Root,
    /// The router between the front network and the remote network.
    Router,
    /// The NAT gateway between the front network and the private network.
    Nat,
    /// A balancer. Numbers start at 1.
    Balancer(usize),
    /// A node. IDs start at 1.
    Node(usize),
    /// A client. Numbers start at 1.
    Client(usize),
    /// The VIP, which belongs to no single host.
    Vip,
}

impl Network {
    /// Returns the address of `host` on this network.
    pub fn address(self, family: Family, host: Host) -> IpAddr {
        match family {
            Family::V4 => self.ipv4(host).into(),
            Family::V6 => self.ipv6(host).into(),
        }
    }

    /// Returns the network with its prefix length, in the format of `ip route`.
    pub fn prefix(self, family: Family) -> String {
        match family {
            Family::V4 => format!("10.{}.0.0/{}", self.number(), family.prefix_length()),
            Family::V6 => format!("fd{}::/{}", self.number(), family.prefix_length()),
        }
    }

    fn ipv4(self, host: Host) -> Ipv4Addr {
        Ipv4Addr::new(10, self.number(), 0, host.number())
    }

    fn ipv6(self, host: Host) -> Ipv6Addr {
        let first_segment = 0xfd00 | decimal_as_hex(self.number());
        Ipv6Addr::new(
            first_segment,
            0,
            0,
            0,
            0,
            0,
            0,
            decimal_as_hex(host.number()),
        )
    }

    fn number(self) -> u8 {
        match self {
            Self::Private => 86,
            Self::Front => 87,
            Self::Remote => 88,
            Self::Back => 89,
        }
    }
}

impl Host {
    fn number(self) -> u8 {
        match self {
            Self::Root => 1,
            Self::Router => 2,
            Self::Nat => 3,
            // Balancers count down from 10, because nodes start at 11.
            Self::Balancer(number) => 11 - host_number(0, number, BALANCERS_MAX),
            Self::Node(id) => host_number(10, id, HOSTS_MAX),
            Self::Client(number) => host_number(49, number, HOSTS_MAX),
            Self::Vip => 100,
        }
    }
}

fn host_number(base: u8, number: usize, max: usize) -> u8 {
    assert!(
        (1..=max).contains(&number),
        "hosts in a lab have numbers from 1 to {max}, not {number}"
    );
    base + number as u8
}

/// Reads the decimal digits of `number` as hexadecimal digits: 87 becomes 0x87.
fn decimal_as_hex(number: u8) -> u16 {
    let number = u16::from(number);
    number / 100 * 0x100 + number / 10 % 10 * 0x10 + number % 10
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_families_have_the_same_digits() {
        let address_texts = |network: Network, host| {
            Family::BOTH.map(|family| network.address(family, host).to_string())
        };
        assert_eq!(
            address_texts(Network::Front, Host::Vip),
            ["10.87.0.100", "fd87::100"]
        );
        assert_eq!(
            address_texts(Network::Back, Host::Node(30)),
            ["10.89.0.40", "fd89::40"]
        );
        assert_eq!(
            address_texts(Network::Remote, Host::Client(1)),
            ["10.88.0.50", "fd88::50"]
        );
        assert_eq!(Network::Remote.prefix(Family::V6), "fd88::/64");
        assert_eq!(Family::V4.balancer(), BALANCER);
        assert_eq!(Family::V6.nth_balancer(2).to_string(), "fd87::9");
        assert_eq!(Family::V4.vip(), VIP);
    }
}
