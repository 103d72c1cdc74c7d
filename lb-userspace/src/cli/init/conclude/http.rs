//! Decides whether the service of `--http` can work.

use lb_config::{Peers, Web};

use crate::cli::init::ask::ClientProtocol;
use crate::cli::init::plan::{Plan, PoolPlan};

/// The advice for servers that speak HTTP, if the option is missing.
const OFFER: &str = "\nThe servers speak HTTP. If clients keep their connections or have one \
    base URL, add --http PORT:\nthat port selects a server for each request.";

/// The same for servers that speak gRPC.
const GRPC_OFFER: &str = "\nThe servers speak gRPC, whose clients keep one connection. Add --http \
    PORT: that port selects a\nserver for each call.";

/// What the operator must know about the service of `--http`, if the servers speak gRPC.
pub const GRPC_READS: &str = "gRPC does not show which calls are reads. So at the port of --http, all calls \
    are writes and go to the leader, until that service names the reads in the file of `lb init`: \
    read_paths = [\"/pkg.Service/Get\"].";

/// What the operator must know if the port of `--http` has no `reads`.
pub(super) const LEADER_READS: &str = "\nAt the port of --http, the leader also gets the reads, so that no client \
    misses its own write.\nTo spread them over the followers, add --fresh-reads; if they may be stale, add --reads followers.";

/// Returns the advice to add `--http`, if the servers suit it.
pub(super) fn offer(plan: &Plan, protocol: &ClientProtocol) -> Option<String> {
    let offer = match protocol {
        ClientProtocol::Other(_) | ClientProtocol::Unknown(_) => return None,
        _ if protocol.is_grpc() => GRPC_OFFER,
        _ => OFFER,
    };
    Some(match protocol.has_tls() && !plan.listens_on_loopback() {
        true => format!("{offer} It needs TLS like the servers: --http-certificate FILE."),
        false => offer.to_owned(),
    })
}

/// Returns true if the service of `--http` gets `server_tls`.
pub fn needs_server_tls(pool: &PoolPlan, protocol: &ClientProtocol) -> bool {
    let access = &pool.access;
    match protocol {
        // Requests that arrive encrypted rather fail than leave in plain text.
        ClientProtocol::Unknown(_) => {
            access.http_server_certificate.is_some()
                || access.http_certificate.is_some() && pool.checks_with_tls()
        }
        _ => access.http.is_some() && protocol.has_tls(),
    }
}

/// Returns a note if `server_tls` can inherit no CA, because the checks use a port without TLS.
pub fn note_on_trusted_cas(pool: &PoolPlan) -> Option<&'static str> {
    (pool.has_server_tls && !pool.checks_with_tls()).then_some(
        "The checks have no TLS, so at the port of --http, lb verifies the servers with the CAs of \
         this host. For a private CA, write into that service in the file of `lb init`: server_tls = \
         { ca_file = \"FILE\" }.",
    )
}

/// Checks the port of `--http` and the protocol of the servers; no-op without the option. Returns why
/// the protocol is unknown, so the caller must refuse or warn.
pub fn check_http(plan: &Plan, protocol: &ClientProtocol) -> Result<Option<String>, String> {
    let Some(port) = plan.pool.access.http else {
        return Ok(None);
    };
    let problem = match (protocol, find_port_owner(plan, port)) {
        (ClientProtocol::Other(why), _) => {
            format!("the servers do not speak HTTP with their clients ({why}); remove the option")
        }
        (_, Some(owner)) => format!("port {port} belongs to {owner}; choose another port"),
        (ClientProtocol::Unknown(why), None) => {
            let doubt = format!("--http: cannot see whether the servers speak HTTP ({why})");
            return Ok(Some(doubt));
        }
        (_, None) => match find_tls_problem(plan, protocol) {
            Some(problem) => problem,
            None => return Ok(None),
        },
    };
    Err(format!("--http: {problem}"))
}

/// Returns why the options for TLS do not suit the servers, with all options that are missing.
fn find_tls_problem(plan: &Plan, protocol: &ClientProtocol) -> Option<String> {
    let access = &plan.pool.access;
    let own = access.http_server_certificate.as_ref();
    let ClientProtocol::Tls {
        needs_certificate, ..
    } = *protocol
    else {
        let problem = "the servers have no TLS at the port for clients; remove \
                       --http-server-certificate, or enable TLS there";
        return own.map(|_| problem.to_owned());
    };
    if needs_certificate && own.is_none() {
        let options = [
            (
                access.http_certificate.is_none(),
                "\n    --http-certificate FILE         the certificate and key of the port",
            ),
            (
                access.http_client_ca.is_none(),
                "\n    --http-client-ca FILE           the CA of the clients, which lb verifies instead",
            ),
            (
                true,
                "\n    --http-server-certificate FILE  a certificate and key of lb that carry no rights",
            ),
        ];
        let missing = options.map(|(is_missing, line)| if is_missing { line } else { "" });
        return Some(format!(
            "the servers require a client certificate, and lb cannot show them those of its clients; \
             add:{}\nClients that log in with their certificate must use the ports {} and {}.",
            missing.concat(),
            plan.write_port,
            plan.write_port + 1
        ));
    }
    (access.http_certificate.is_none() && !plan.listens_on_loopback()).then(|| {
        "the servers need TLS, so their clients must not use plain text at this port; add \
         --http-certificate FILE, and --http-key FILE if the key has its own file"
            .to_owned()
    })
}

fn find_port_owner(plan: &Plan, port: u16) -> Option<&'static str> {
    let has_vip = plan.peers.is_some();
    let has_layer_4_ports = plan.pool.has_layer_4_ports();
    let owners = [
        (
            has_layer_4_ports && port == plan.write_port,
            "the write service, which --listen-port moves",
        ),
        (
            has_layer_4_ports && port == plan.write_port + 1,
            "the read service, which --listen-port moves",
        ),
        (port == Web::LISTEN.port(), "the web page of lb"),
        (has_vip && port == Peers::PORT, "the other balancers"),
        // No server has the VIP.
        (
            !has_vip && plan.network.server_ports.contains(&port),
            "a server on this host",
        ),
    ];
    let mut owners = owners.into_iter();
    owners.find_map(|(has_port, owner)| has_port.then_some(owner))
}

#[cfg(test)]
mod tests {
    use lb_config::System;

    use super::*;
    use crate::cli::init::ask::{Network, Reach};
    use crate::cli::init::conclude::{pool_of_silent_url, single_balancer};
    use crate::cli::init::target::{AccessOptions, Target};

    fn plan(system: &str, reach: Reach, certificate: Option<&str>) -> Plan {
        let access = AccessOptions {
            http: Some(8443),
            http_certificate: certificate.map(Into::into),
            ..AccessOptions::default()
        };
        let target = Target::parse("10.0.0.1", access).unwrap();
        let network = Network {
            reach,
            is_ipv6: false,
            has_private_servers: true,
            source: None,
            server_ports: Vec::new(),
        };
        single_balancer(
            pool_of_silent_url(System::find(system).unwrap(), &target, &[]),
            network,
        )
    }

    #[test]
    fn servers_with_tls_only_get_a_port_without_it_on_loopback() {
        let protocol = ClientProtocol::Tls {
            is_grpc: false,
            needs_certificate: false,
        };
        let check = |reach, certificate| check_http(&plan("etcd", reach, certificate), &protocol);
        for reach in [Reach::Ethernet, Reach::Proxy] {
            assert!(
                check(reach, None)
                    .unwrap_err()
                    .contains("add --http-certificate FILE")
            );
            assert_eq!(check(reach, Some("/api.pem")), Ok(None));
        }
        assert_eq!(check(Reach::Loopback, None), Ok(None));
    }

    #[test]
    fn a_silent_cluster_has_the_tls_of_its_system_if_the_port_has_a_certificate() {
        let silent = ClientProtocol::Unknown(String::new());
        for (system, certificate, expected) in [
            ("vault", Some("/api.pem"), true),
            ("vault", None, false),
            ("etcd", Some("/api.pem"), false),
        ] {
            let pool = plan(system, Reach::Ethernet, certificate).pool;
            assert_eq!(needs_server_tls(&pool, &silent), expected, "{system}");
        }
    }
}
