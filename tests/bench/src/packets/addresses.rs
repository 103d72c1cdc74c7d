//! Addresses and IDs in the test cases.

use std::net::{IpAddr, Ipv4Addr};

use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;

use super::frame::{Leg, MacAddress};

/// The client's NIC.
pub const CLIENT_MAC: MacAddress = [2, 0, 0, 0, 0, 9];
/// The balancer's NIC.
pub const BALANCER_MAC: MacAddress = [2, 0, 0, 0, 0, 0x64];
/// The server's NIC.
pub const SERVER_MAC: MacAddress = [2, 0, 0, 0, 0, 11];
/// The second server's NIC.
pub const SECOND_SERVER_MAC: MacAddress = [2, 0, 0, 0, 0, 12];

/// The client.
pub const CLIENT: (IpAddr, u16) = (ipv4([10, 0, 0, 9]), 40_000);
/// The service.
pub const VIP: (IpAddr, u16) = (ipv4([10, 0, 0, 100]), 8080);
/// The client as seen by the server: the client's port is mapped to the range [`SNAT_PORTS`].
pub const SNAT: (IpAddr, u16) = (ipv4([10, 0, 0, 101]), 8256);
/// The server.
pub const SERVER: (IpAddr, u16) = (ipv4([10, 0, 0, 11]), 9000);
/// The second server.
pub const SECOND_SERVER: (IpAddr, u16) = (ipv4([10, 0, 0, 12]), 9000);

/// The balancer's address for tunnels.
pub const TUNNEL: IpAddr = ipv4([10, 0, 0, 103]);
/// Address of another client.
pub const OTHER_CLIENT: IpAddr = ipv4([10, 0, 0, 99]);

/// From the client to the balancer.
pub const FROM_CLIENT: Leg = leg(CLIENT_MAC, BALANCER_MAC, CLIENT, VIP);
/// From the balancer to the server.
pub const TO_SERVER: Leg = leg(BALANCER_MAC, SERVER_MAC, SNAT, SERVER);
/// From the balancer to the second server.
pub const TO_SECOND_SERVER: Leg = leg(BALANCER_MAC, SECOND_SERVER_MAC, SNAT, SECOND_SERVER);
/// From the server to the balancer.
pub const FROM_SERVER: Leg = leg(SERVER_MAC, BALANCER_MAC, SERVER, SNAT);
/// From the second server to the balancer.
pub const FROM_SECOND_SERVER: Leg = leg(SECOND_SERVER_MAC, BALANCER_MAC, SECOND_SERVER, SNAT);
/// From the balancer to the client.
pub const TO_CLIENT: Leg = leg(BALANCER_MAC, CLIENT_MAC, VIP, CLIENT);

/// ID of the service.
pub const SERVICE: ServiceId = ServiceId(3);
/// Target ID of the server.
pub const TARGET: TargetId = TargetId(5);
/// Target ID of the second server.
pub const SECOND_TARGET: TargetId = TargetId(6);
/// Index of the service's only slot in SLOTS. The entries after it list the service's members.
pub const SLOT: u32 = 40;
/// First port of the SNAT address, and the number of ports.
pub const SNAT_PORTS: (u16, u16) = (1024, 31_744);

/// Size of FLOWS.
pub const FLOWS_MAX: usize = 16;
/// Maximum number of connections.
pub const CONNECTIONS_MAX: u32 = 1000;
/// Index of the interface on which BPF_PROG_TEST_RUN packets arrive.
pub const NIC: u32 = 1;

const fn ipv4([a, b, c, d]: [u8; 4]) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(a, b, c, d))
}

const fn leg(
    from: MacAddress,
    to: MacAddress,
    source: (IpAddr, u16),
    destination: (IpAddr, u16),
) -> Leg {
    Leg {
        from,
        to,
        source,
        destination,
    }
}

/// The second source port that is tried for this client. It depends on a hash that must not change
/// between balancers and releases.
pub const SECOND_PORT: u16 = 7758;
/// The second source port over IPv6.
pub const SECOND_PORT_IPV6: u16 = 9398;
