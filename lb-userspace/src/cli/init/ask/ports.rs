//! Selects the ports of the two services.

use std::net::{Ipv4Addr, SocketAddr};

use lb_host::network::next_hops::route_to_client;
use lb_host::network::nics::Nics;

use super::reach::Reach;

/// The usual port for writes. The next port is for reads.
pub const WRITE_PORT: u16 = 5000;
/// The distance to the next pair, which leaves room for further nodes with consecutive ports.
const STEP: usize = 100;

/// Returns the ports that `servers` have at an address of the services.
pub(super) async fn find_server_ports(servers: &[SocketAddr], reach: Reach) -> Vec<u16> {
    let nics = Nics::read().await.unwrap_or_default();
    let mut taken = Vec::new();
    for server in servers {
        let shares_address = match reach {
            Reach::Loopback => server.ip() == Ipv4Addr::LOCALHOST,
            Reach::Ethernet | Reach::Proxy => {
                let route = route_to_client(server.ip()).await;
                let nic = route.and_then(|route| nics.0.get(&route.nic));
                nic.is_some_and(|nic| nic.is_loopback)
            }
        };
        taken.extend(shares_address.then_some(server.port()));
    }
    taken
}

/// Returns the first port of a pair that no server has `taken`. Other programs do not count, because
/// clients need the same ports after each start.
pub(super) fn select_write_port(taken: &[u16]) -> u16 {
    let is_free = |port: &u16| !taken.contains(port) && !taken.contains(&(port + 1));
    (WRITE_PORT..u16::MAX)
        .step_by(STEP)
        .find(is_free)
        .unwrap_or(WRITE_PORT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_server_at_the_address_of_the_services_moves_them() {
        for (server, reach, port) in [
            ("127.0.0.1:5000", Reach::Loopback, 5100),
            ("127.0.0.1:5001", Reach::Loopback, 5100),
            ("127.0.0.1:5002", Reach::Loopback, 5000),
            ("127.0.0.2:5001", Reach::Loopback, 5000),
            ("198.51.100.7:5001", Reach::Ethernet, 5000),
        ] {
            let taken = find_server_ports(&[server.parse().unwrap()], reach).await;
            assert_eq!(select_write_port(&taken), port, "{server}");
        }
    }
}
