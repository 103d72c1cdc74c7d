//! Decides whether the service of `--http` can work.

use lb_config::{Peers, Web};

use crate::cli::init::ask::ClientProtocol;
use crate::cli::init::plan::Plan;

/// The advice for servers that speak HTTP, if the option is missing.
pub(super) const OFFER: &str = "\nThe servers speak HTTP. If clients keep their connections or have one \
    base URL, add --http PORT:\nthat port selects a server for each request.";

/// The same for servers that speak gRPC.
pub(super) const GRPC_OFFER: &str = "\nThe servers speak gRPC, whose clients keep one connection. Add --http \
    PORT: that port selects a\nserver for each call.";

/// What the operator must know about the service of `--http`, if the servers speak gRPC.
pub const GRPC_READS: &str = "gRPC does not show which calls are reads. So at the port of --http, all calls \
    are writes and go to the leader, until that service names the reads in the file of `lb init`: \
    read_paths = [\"/pkg.Service/Get\"].";

/// What the operator must know if the port of `--http` has no `reads`.
pub(super) const LEADER_READS: &str = "\nAt the port of --http, the leader also gets the reads, so that no client \
    misses its own write.\nTo spread them over the followers, add --reads followers.";

/// Checks the port of `--http` and the protocol of the servers; no-op without the option. Returns why
/// the protocol is unknown, so the caller must refuse or warn.
pub fn check_http(plan: &Plan, protocol: &ClientProtocol) -> Result<Option<String>, String> {
    let Some(port) = plan.pool.access.http else {
        return Ok(None);
    };
    let problem = match (protocol, find_port_owner(plan, port)) {
        (ClientProtocol::Https, _) => {
            "the servers need TLS, so lb cannot read their requests; remove the option".to_owned()
        }
        (ClientProtocol::Other(why), _) => {
            format!("the servers do not speak HTTP with their clients ({why}); remove the option")
        }
        (_, Some(owner)) => format!("port {port} belongs to {owner}; choose another port"),
        (ClientProtocol::Http | ClientProtocol::Http2, None) => return Ok(None),
        (ClientProtocol::Unknown(why), None) => {
            let doubt = format!("--http: cannot see whether the servers speak HTTP ({why})");
            return Ok(Some(doubt));
        }
    };
    Err(format!("--http: {problem}"))
}

fn find_port_owner(plan: &Plan, port: u16) -> Option<&'static str> {
    let has_vip = plan.peers.is_some();
    let owners = [
        (
            port == plan.write_port,
            "the write service, which --listen-port moves",
        ),
        (
            port == plan.write_port + 1,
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
