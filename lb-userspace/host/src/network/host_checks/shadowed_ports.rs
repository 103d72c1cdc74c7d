//! Finds other programs that listen on the port of a service. If the firewall is bypassed, the kernel
//! program binds no port, and takes their clients.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};

use lb_api::{Concern, Urgency};
use lb_config::Firewall;

use super::Settings;
use crate::network::nics::Nics;

/// Returns a message for the first service that takes the clients of another program.
pub(super) fn check(nics: &Nics, settings: &Settings) -> Option<Concern> {
    if settings.firewall == Some(Firewall::Obey) {
        return None;
    }
    let is_local = |address: &&SocketAddr| nics.has_address(address.ip());
    let sockets = listening_sockets();
    let listen = settings.listeners.iter().filter(is_local).find(|listen| {
        let has_port = |other: &&SocketAddr| other.port() == listen.port();
        // A server on this host often listens on all addresses, and expects its clients through lb.
        let is_server = settings
            .servers
            .iter()
            .filter(is_local)
            .any(|it| has_port(&it));
        let mut addresses = sockets.iter().filter(has_port).map(SocketAddr::ip);
        !is_server && addresses.any(|bound| receives(bound, listen.ip()))
    })?;
    let port = listen.port();
    Some(Concern {
        urgency: Urgency::Soon,
        what: format!("Another program listens on {listen}, but its clients go to lb."),
        mend: format!("`ss -ltnp sport = {port}` names it. Stop it, or choose another port."),
    })
}

/// Returns true if a socket that is bound to `bound` gets the connections to `address`.
fn receives(bound: IpAddr, address: IpAddr) -> bool {
    bound.to_canonical() == address
        || bound.is_unspecified() && (bound.is_ipv6() || address.is_ipv4())
}

fn listening_sockets() -> Vec<SocketAddr> {
    let files = ["/proc/net/tcp", "/proc/net/tcp6"].map(File::open);
    let sockets = files.into_iter().flatten().flat_map(|file| {
        let lines = BufReader::new(file).lines().skip(1);
        // The listeners come first, so the time does not grow with the number of connections.
        lines.map_while(|line| parse_listener(&line.ok()?))
    });
    sockets.collect()
}

/// Returns the address in a line of `/proc/net/tcp` or `tcp6`, if the socket listens.
fn parse_listener(line: &str) -> Option<SocketAddr> {
    const LISTEN: &str = "0A";
    let mut words = line.split_whitespace();
    let (address, port) = words.nth(1)?.split_once(':')?;
    words.nth(1).filter(|&state| state == LISTEN)?;
    // The kernel prints the address as 32-bit numbers of this CPU.
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        let word = u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some(SocketAddr::new(
        address,
        u16::from_str_radix(port, 16).ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn the_listeners_of_both_families_are_found() {
        // A host may have no IPv6.
        let listeners = ["127.0.0.1:0", "[::1]:0"].map(TcpListener::bind);
        assert!(listeners[0].is_ok());
        for listener in listeners.iter().flatten() {
            assert!(listening_sockets().contains(&listener.local_addr().unwrap()));
        }
    }
}
