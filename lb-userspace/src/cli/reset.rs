//! `lb reset`: resets the connections of a client at both ends.

use std::io::{self, Write};
use std::net::SocketAddr;

use lb_api::{FlowStatus, ResetRequest, ResetResponse, path};

use super::{Connection, Failure};

/// The arguments of `lb reset`.
#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// The client's address and port, as shown by `lb flows`; without a port, all its connections
    #[arg(value_name = "CLIENT[:PORT]", value_parser = parse_client)]
    client: SocketAddr,
    #[command(flatten)]
    connection: Connection,
}

fn parse_client(text: &str) -> Result<SocketAddr, String> {
    let fix = "write the client's address, with or without a port, for example 10.0.0.50, \
               10.0.0.50:40312 or [fd00::50]:40312";
    if let Ok(address) = text.parse() {
        return Ok(SocketAddr::new(address, ResetRequest::ALL_PORTS));
    }
    match text.parse::<SocketAddr>() {
        Ok(client) if client.port() != ResetRequest::ALL_PORTS => Ok(client),
        Ok(_) => Err(
            "no connection has port 0; leave it out to reset all connections of this address"
                .to_owned(),
        ),
        Err(_) => Err(fix.to_owned()),
    }
}

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let Arguments { client, connection } = arguments;
    let request = ResetRequest { client: *client };
    connection.change(path::RESET, &request, out, print)
}

fn print(response: &ResetResponse, out: &mut dyn Write) -> io::Result<()> {
    for connection in &response.connections {
        let FlowStatus {
            client,
            service,
            server_name,
            ..
        } = connection;
        let server = server_name.as_ref().map(|name| format!(", server {name}"));
        let server = server.unwrap_or_default();
        writeln!(out, "{client}: reset, service {service}{server}")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_without_a_port_means_all_connections() {
        let port = |text| parse_client(text).map(|client| client.port());
        assert_eq!(port("10.0.0.50"), Ok(ResetRequest::ALL_PORTS));
        assert_eq!(port("10.0.0.50:40312"), Ok(40312));
        assert!(port("10.0.0.50:0").is_err());
    }
}
