//! Tells the operator at which addresses clients accept the certificates.

use std::net::{IpAddr, Ipv4Addr};

use crate::cli::init::ask::ClientProtocol;
use crate::cli::init::plan::Plan;

/// The maximum number of names in a message.
const NAMES_MAX: usize = 8;
/// In the form of a system's `https_command`.
const CURL: &str = "curl --cacert CA.pem[ --cert CLIENT.pem --key CLIENT.key] {url}/";

/// Returns the address of the services, as far as it is known.
fn own_address(plan: &Plan) -> Option<IpAddr> {
    match &plan.peers {
        Some(peers) => Some(peers.vip),
        None if plan.listens_on_loopback() => Some(Ipv4Addr::LOCALHOST.into()),
        None => plan.network.source,
    }
}

/// Returns a note if clients at layer 4 would reject a server's certificate with these `names`.
pub fn describe_server_names(plan: &Plan, names: &[String]) -> Option<String> {
    let address = own_address(plan)?.to_string();
    if names.contains(&address) || !plan.pool.has_layer_4_ports() {
        return None;
    }
    let mut list = names[..names.len().min(NAMES_MAX)].join(", ");
    match names.len() {
        0 => list += "no host (it has no subjectAltName)",
        1..=NAMES_MAX => {}
        count => list += &format!(" and {} more", count - NAMES_MAX),
    }
    Some(format!(
        "\nA server's certificate is for {list}.\nAt the ports {} and {}, clients get the servers' own \
         certificates, and reject this one at {address}.\nAdd that address, or the name by which \
         clients reach lb, to the certificate of each server.",
        plan.write_port,
        plan.write_port + 1
    ))
}

/// Returns commands for the port of `--http`, if it has TLS. `names` are those in its certificate, if
/// that can be read.
pub fn describe_tls_port(
    plan: &Plan,
    protocol: &ClientProtocol,
    names: Option<Vec<String>>,
) -> Option<String> {
    let access = &plan.pool.access;
    let port = access.http.filter(|_| access.http_certificate.is_some())?;
    let own = own_address(plan).map(|address| address.to_string());
    let host = select_host(own, names.as_deref());
    let address = match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    };
    if protocol.is_grpc() {
        return Some(format!(
            "\nClients open a channel with TLS to https://{address}, and trust the CA of --http-certificate."
        ));
    }
    let command = plan.pool.system.init.https_command.as_deref();
    let parts = command.unwrap_or(CURL).split(['[', ']']).enumerate();
    let parts = parts.filter(|(index, _)| index % 2 == 0 || access.http_client_ca.is_some());
    let command = String::from_iter(parts.map(|(_, part)| part));
    Some(format!(
        "\nWhen lb runs, try port {port}. CA.pem is the CA of --http-certificate, which a public CA does \
         not need:\n\n    {}",
        command.replace("{url}", &format!("https://{address}"))
    ))
}

/// Returns the host for a URL: the balancer's `own` address if clients accept that, else a name.
fn select_host(own: Option<String>, names: Option<&[String]>) -> String {
    let own = own.filter(|own| names.is_none_or(|names| names.contains(own)));
    // The result is part of a command, so it must have no characters of the shell.
    let is_plain = |name: &&String| {
        name.chars()
            .all(|it| it.is_ascii_alphanumeric() || "*.-_:".contains(it))
    };
    let names = names.unwrap_or_default().iter().filter(is_plain);
    let name = names.min_by_key(|name| {
        (
            name.contains('*'),
            *name == "localhost",
            name.parse::<IpAddr>().is_ok(),
        )
    });
    own.or(name.map(|name| name.replace('*', "NAME")))
        .unwrap_or_else(|| "HOST".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_a_host_that_the_certificate_names() {
        for (names, expected) in [
            ("api.example 10.0.0.5", "10.0.0.5"),
            ("localhost *.example 10.0.0.9 api.example", "api.example"),
            ("*.example", "NAME.example"),
            ("$(reboot)", "HOST"),
        ] {
            let names = Vec::from_iter(names.split(' ').map(str::to_owned));
            let own = Some("10.0.0.5".to_owned());
            assert_eq!(select_host(own, Some(&names)), expected);
        }
    }
}
