//! Parses and checks IP addresses, with errors that say how to fix them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// Parses an IP address with a port. Accepts loopback addresses, so the caller must check whether
/// they are allowed.
pub(crate) fn parse_socket_address(text: &str) -> Result<SocketAddr, String> {
    let Ok(socket) = text.parse::<SocketAddr>() else {
        return Err(explain_invalid_socket_address(text));
    };
    if !socket.ip().is_loopback() {
        check_unicast(socket.ip())?;
    }
    if text.contains('%') {
        return Err(format!("\"{text}\" has a zone; remove the zone"));
    }
    if socket.port() == 0 {
        return Err(format!("\"{text}\" has port 0; write 1 to 65535"));
    }
    Ok(socket)
}

/// Explains why `text` is not an IP address with a port.
pub(crate) fn explain_invalid_socket_address(text: &str) -> String {
    if let Some((_, address)) = text.split_once("://") {
        if let Some((_, address)) = address.rsplit_once('@') {
            return format!("\"…@{address}\" is a URL; write \"{address}\", and set `login`");
        }
        return format!("\"{text}\" is a URL; write \"{address}\"");
    }
    let unbracketed = text.trim_start_matches('[').trim_end_matches(']');
    if unbracketed.parse::<Ipv6Addr>().is_ok() {
        return format!("\"{text}\" has no port; write \"[{unbracketed}]:PORT\"");
    }
    if text.parse::<Ipv4Addr>().is_ok() {
        return format!("\"{text}\" has no port; write \"{text}:PORT\"");
    }
    let is_address = |host: &str| {
        let unbracketed_host = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'));
        host.parse::<Ipv4Addr>().is_ok()
            || unbracketed_host
                .is_some_and(|unbracketed_host| unbracketed_host.parse::<Ipv6Addr>().is_ok())
    };
    match text.rsplit_once(':') {
        Some((host, port)) if is_address(host) => {
            format!("\"{port}\" is not a port; write 1 to 65535")
        }
        Some((host, _)) if !host.contains(':') && host.contains(|c: char| c.is_alphabetic()) => {
            format!(
                "\"{host}\" is not an IP address; only servers can have host names, so write an \
                 address"
            )
        }
        Some(_) | None => format!(
            "\"{text}\" is not an IP address with a port; write for example \"10.0.0.1:8080\" or \
             \"[fd00::1]:8080\""
        ),
    }
}

/// Rejects addresses that are not unicast addresses of a host on the network.
pub(crate) fn check_unicast(address: IpAddr) -> Result<(), String> {
    let is_unspecified = match address {
        IpAddr::V4(address) => address.octets()[0] == 0,
        IpAddr::V6(address) => address.is_unspecified(),
    };
    let reason = if is_unspecified {
        "is not the address of a host"
    } else if address.is_loopback() {
        "is a loopback address, which other hosts cannot reach"
    } else if address.is_multicast() {
        "is a multicast address, which TCP cannot use"
    } else {
        match address {
            IpAddr::V4(address) if address.is_broadcast() => {
                "is the broadcast address, which TCP cannot use"
            }
            IpAddr::V6(address) if address.is_unicast_link_local() => {
                "is a link-local address, which is not unique"
            }
            IpAddr::V6(address) => match address.to_ipv4_mapped() {
                Some(mapped) => {
                    return Err(format!("{address} is an IPv4 address; write {mapped}"));
                }
                None => return Ok(()),
            },
            IpAddr::V4(_) => return Ok(()),
        }
    };
    Err(format!("{address} {reason}; write another address"))
}

/// The fix for an address that only the proxy can use. The first way is enough for a user without
/// privileges, too.
pub(crate) const PROXY_FIX: &str = "set hook = \"none\" at the top of the file, which needs no root, \
    or mode = \"proxy\" in each service of the pool";

/// Like [`check_unicast`] for the address of a server, which may be a loopback address if
/// `allows_loopback` is true.
pub(crate) fn check_server_ip(address: IpAddr, allows_loopback: bool) -> Result<(), String> {
    match (address.is_loopback(), allows_loopback) {
        (true, true) => Ok(()),
        (true, false) => check_unicast(address).map_err(|why| format!("{why}, or {PROXY_FIX}")),
        (false, _) => check_unicast(address),
    }
}

/// Returns `IPv4` or `IPv6`.
pub(crate) const fn family(address: IpAddr) -> &'static str {
    match address {
        IpAddr::V4(_) => "IPv4",
        IpAddr::V6(_) => "IPv6",
    }
}
