//! Reads the listeners of a service (an address and port, a port range, or a list of them), and
//! the destination port on the servers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use toml::Spanned;
use toml::de::DeValue;

use crate::base::address::parse_socket_address;
use crate::base::name::ServiceName;
use crate::parser::fields::Fields;
use crate::parser::value;

/// Maximum number of ports in a range. Each port becomes a service, so the limit is the size of the
/// kernel's service table.
pub(super) const PORTS_MAX: usize = lb_common::tables::service::ServiceId::CAPACITY as usize;

/// The destination port on the servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServerPort {
    /// A fixed port.
    Fixed(u16),
    /// The port that the client connects to.
    Same,
}

impl ServerPort {
    /// Returns the destination port for connections to `listen`.
    pub(super) const fn for_listener(self, listen: SocketAddr) -> u16 {
        match self {
            Self::Fixed(port) => port,
            Self::Same => listen.port(),
        }
    }
}

/// Reads `listen`. Returns the listeners and their number. If there is none, a problem was
/// reported.
///
/// A short file can have millions of ports. So at most `listeners_left` listeners are returned,
/// and subtracted from it. If their number is greater, `cross_checks` rejects the file.
pub(super) fn read(
    fields: &mut Fields<'_>,
    any_address: IpAddr,
    listeners_left: &mut usize,
) -> (Vec<Spanned<SocketAddr>>, usize) {
    if fields
        .required_value("listen", "listen = \"VIP:PORT\"")
        .is_none()
    {
        return (Vec::new(), 0);
    }
    let ranges = fields.read_list("listen", |value| {
        parse_listeners(value::text(value)?, any_address)
    });
    let count = ranges.iter().map(|range| range.get_ref().1.len()).sum();
    let listeners = ranges.into_iter().flat_map(|range| {
        let span = range.span();
        let (address, ports) = range.into_inner();
        ports.map(move |port| Spanned::new(span.clone(), SocketAddr::new(address, port)))
    });
    let listeners: Vec<_> = listeners.take(*listeners_left).collect();
    *listeners_left -= listeners.len();
    (listeners, count)
}

/// Parses `"10.0.0.100:80"`, `"10.0.0.100:5000-5009"` or `"*:80"`. `any_address` is the meaning of
/// `*`.
fn parse_listeners(
    text: &str,
    any_address: IpAddr,
) -> Result<(IpAddr, RangeInclusive<u16>), String> {
    let (host, ports) = text.rsplit_once(':').unwrap_or((text, ""));
    let wildcard = match host {
        "" | "*" => any_address,
        "0.0.0.0" => Ipv4Addr::UNSPECIFIED.into(),
        "[::]" | "::" => Ipv6Addr::UNSPECIFIED.into(),
        _ => return parse_specific_listeners(text),
    };
    // The rules for the ports are those of any other address.
    const PLACEHOLDER: &str = "192.0.2.1";
    match parse_specific_listeners(&format!("{PLACEHOLDER}:{ports}")) {
        Ok((_, ports)) => Ok((wildcard, ports)),
        Err(reason) => Err(reason.replace(PLACEHOLDER, host)),
    }
}

fn parse_specific_listeners(text: &str) -> Result<(IpAddr, RangeInclusive<u16>), String> {
    let range = text.rsplit_once(':').and_then(|(host, ports)| {
        let (first, last) = ports.split_once('-')?;
        Some((host, first.trim(), last.trim()))
    });
    let Some((host, first, last)) = range else {
        let address = parse_socket_address(text)?;
        return Ok((address.ip(), address.port()..=address.port()));
    };
    let first = parse_socket_address(&format!("{host}:{first}"))?;
    let last = parse_socket_address(&format!("{host}:{last}"))?.port();
    if first.port() > last {
        let first = first.port();
        return Err(format!(
            "\"{text}\" is reversed; write \"{host}:{last}-{first}\""
        ));
    }
    let ports = first.port()..=last;
    if ports.len() > PORTS_MAX {
        return Err(format!(
            "\"{text}\" has {} ports; write at most {PORTS_MAX}",
            ports.len()
        ));
    }
    Ok((first.ip(), ports))
}

/// Parses `server_port`.
pub(super) fn parse_server_port(value: &DeValue<'_>) -> Result<ServerPort, String> {
    if let DeValue::String(word) = value {
        return match &**word {
            "same" => Ok(ServerPort::Same),
            other => Err(format!(
                "\"{other}\" is not a port; write a number, or \"same\" for the client's port"
            )),
        };
    }
    value::port(value).map(ServerPort::Fixed)
}

/// Returns the name of a listener. The first listener has the name of the service, such as `web`.
/// Further listeners are named `web.2`, `web.3` and so on, like servers with several addresses.
pub(super) fn listener_name(service: &ServiceName, index: usize) -> ServiceName {
    match index {
        0 => service.clone(),
        _ => format!("{service}.{}", index + 1).into(),
    }
}

#[cfg(test)]
mod tests {
    use crate::{Config, Service};

    /// Returns the services for a `[service.s]` with these lines.
    fn services(lines: &str) -> Result<Vec<Service>, String> {
        let text = format!(
            "[pool.p]
            server = [{{ name = \"a\", address = \"10.0.0.1:80\" }}]
            [service.s]
            {lines}
            pool = \"p\"
            route = \"any\""
        );
        match Config::parse(&text) {
            Ok(config) => Ok(config.services.into_values().collect()),
            Err(problems) => Err(problems[0].message.clone()),
        }
    }

    #[test]
    fn each_listener_becomes_a_service() {
        let lines = "listen = [\"10.0.0.9:80\", \"10.0.0.9:5000-5001\"]\nserver_port = \"same\"";
        let found = services(lines).unwrap().into_iter().map(|service| {
            let (listen, destination) = (
                service.listen.to_string(),
                service.server_address(([10, 0, 0, 1], 80).into()),
            );
            (service.name.as_str().to_owned(), listen, destination.port())
        });
        let expected = [("s", 80), ("s.2", 5000), ("s.3", 5001)]
            .map(|(name, port)| (name.to_owned(), format!("10.0.0.9:{port}"), port));
        assert_eq!(found.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_server_port_with_a_loop_or_duplicate_servers_is_rejected() {
        let error = services("listen = \"10.0.0.1:81\"\nserver_port = 81").unwrap_err();
        assert!(
            error.contains("server_port") && error.contains("a loop"),
            "{error}"
        );
        let text = "[pool.p]
            server = [{ name = \"a\", address = \"10.0.0.1:80\" }, { name = \"b\", address = \"10.0.0.1:81\" }]
            [service.s]
            listen = \"10.0.0.9:80\"
            server_port = 82
            pool = \"p\"
            route = \"any\"";
        let problems = Config::parse(text).unwrap_err();
        assert!(
            problems[0].message.contains("the same address"),
            "{problems:?}"
        );
    }

    #[test]
    fn the_generated_name_of_a_listener_is_reserved() {
        let text = "[pool.p]
            server = [{ name = \"a\", address = \"10.0.0.1:80\" }]
            [service.s]
            listen = [\"10.0.0.9:80\", \"10.0.0.9:81\"]
            pool = \"p\"
            route = \"any\"
            [service.\"s.2\"]
            listen = \"10.0.0.9:82\"
            pool = \"p\"
            route = \"any\"";
        let problems = Config::parse(text).unwrap_err();
        assert!(
            problems[0].message.contains("choose another name"),
            "{problems:?}"
        );
    }
}
