//! `lb flows`: prints the connection table.

use std::io::{self, Write};
use std::net::IpAddr;

use clap::ValueEnum as _;
use ipnet::IpNet;
use lb_api::{FlowFilter, Flows, count, path};
use lb_config::is_valid_name;

use super::table::{Table, duration};
use super::watch::Watch;
use super::{Connection, Failure, completion};

/// The arguments of `lb flows`.
#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// Only the connections of this service
    #[arg(long, value_name = "NAME", value_parser = parse_name, add = completion::services())]
    service: Option<String>,
    /// Only the connections to this server
    #[arg(long, value_name = "NAME", value_parser = parse_name, add = completion::server_names())]
    server: Option<String>,
    /// Only the connections of clients with this address or prefix
    #[arg(long, value_name = "PREFIX", value_parser = parse_prefix)]
    source: Option<IpNet>,
    /// The sort order
    #[arg(long, value_name = "ORDER", default_value = "client")]
    sort: Order,
    /// Maximum number of connections
    #[arg(long, value_name = "COUNT", default_value_t = FlowFilter::LIMIT)]
    limit: usize,
    #[command(flatten)]
    watch: Watch,
    #[command(flatten)]
    connection: Connection,
}

/// The values of [`lb_api::FlowOrder`]. `lb-api` does not depend on clap.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Order {
    /// By client address.
    Client,
    /// The longest idle time first.
    Idle,
}

/// Parses a name. Valid names need no escapes in a URL.
pub(super) fn parse_name(text: &str) -> Result<String, String> {
    if is_valid_name(text) {
        Ok(text.to_owned())
    } else {
        Err("this is not a valid name; `lb status` lists the names".to_owned())
    }
}

/// Parses a prefix or an address.
fn parse_prefix(text: &str) -> Result<IpNet, String> {
    let address = text.parse::<IpAddr>().map(IpNet::from);
    address.or_else(|_| text.parse()).map_err(|_| {
        "write an address or a prefix, for example 10.0.0.50, 10.0.0.0/8 or fd00::/8".to_owned()
    })
}

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let Arguments {
        service,
        server,
        source,
        sort,
        limit,
        watch,
        connection,
    } = arguments;
    let sort = sort
        .to_possible_value()
        .map_or_else(String::new, |word| word.get_name().to_owned());
    let mut request_path = format!("{}?limit={limit}&sort={sort}", path::FLOWS);
    if let Some(source) = source {
        request_path += &format!("&source={source}");
    }
    for (key, value) in [("service", service), ("server", server)] {
        if let Some(value) = value {
            request_path += &format!("&{key}={value}");
        }
    }
    watch.run(connection.json, out, |out| {
        connection.show(&request_path, out, print)
    })
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

fn print(flows: &Flows, out: &mut dyn Write) -> io::Result<()> {
    let connections = count(flows.connections(), "connection");
    let Flows {
        flows,
        total,
        further_streams,
        truncated,
        clients,
    } = flows;
    Table::new(flows)
        .left("SERVICE", |flow| flow.service.to_string())
        .left("CLIENT", |flow| flow.client.to_string())
        .left("SNAT", |flow| or_dash(flow.snat))
        .left("SERVER", |flow| or_dash(flow.server_name.as_ref()))
        .state("STATE", |flow| flow.state.clone())
        .right("IDLE", |flow| duration(flow.idle_ms))
        .print(out)?;
    if !clients.is_empty() {
        let clients = clients.iter();
        let clients = clients.map(|client| format!("{} ({})", client.client, client.connections));
        let clients: Vec<String> = clients.collect();
        writeln!(
            out,
            "clients with the most connections: {}",
            clients.join(", ")
        )?;
    }
    let shown = flows.len();
    match (truncated, further_streams) {
        (false, 0) => writeln!(out, "{connections}"),
        (true, 0) => writeln!(out, "{shown} of {total} connections; --limit shows more"),
        (false, _) => writeln!(out, "{connections} in {total} rows, one for each stream"),
        (true, _) => writeln!(
            out,
            "{shown} of {total} rows for {connections}; --limit shows more"
        ),
    }
}
