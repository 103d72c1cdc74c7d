//! Finds out how this host is connected to the servers.

use std::net::{IpAddr, SocketAddr};

use lb_config::{AccessRules, Member, System};
use lb_host::network::default_interfaces::are_apart;
use lb_host::network::nics::Nics;
use lb_host::network::resolver::SystemResolver;

use super::Survey;
use super::ports::{find_server_ports, select_write_port};
use super::reach::Reach;
use crate::cli::grants::source_address;
use crate::cli::init::peers::{PeerLayout, PeerOptions};
use crate::cli::init::server_line::{Resolved, ServerLine};
use crate::cli::init::target::Target;

/// What the services depend on.
#[derive(Clone, Debug)]
pub struct Network {
    pub reach: Reach,
    pub is_ipv6: bool,
    /// False if all servers are known to have public addresses.
    pub has_private_servers: bool,
    /// The address of this host that the servers see.
    pub source: Option<IpAddr>,
    /// The ports of the servers on this host, which no service can use.
    pub server_ports: Vec<u16>,
}

impl Network {
    /// `further_addresses` are in use, too. The services get the address family of `first`.
    pub(super) async fn of(
        servers: &[Resolved],
        further_addresses: &[SocketAddr],
        first: Option<SocketAddr>,
    ) -> Self {
        let hosts = Vec::from_iter(servers.iter().map(|server| server.address.ip()));
        let reach = Reach::of(&hosts).await;
        let mut taken = Vec::from_iter(servers.iter().flat_map(Resolved::addresses));
        taken.extend(further_addresses);
        Self {
            reach,
            is_ipv6: first.is_some_and(|address| address.is_ipv6()),
            has_private_servers: hosts.is_empty()
                || hosts.iter().copied().any(AccessRules::is_private),
            source: first.and_then(source_address),
            server_ports: find_server_ports(&taken, reach).await,
        }
    }

    /// Returns a port for the write service that leaves the servers' ports alone.
    pub fn free_port(&self) -> u16 {
        select_write_port(&self.server_ports)
    }

    /// Returns the network of a cluster that does not answer: that of the hosts on the command line,
    /// and of the `stored` members if they are of the same cluster.
    pub async fn of_silent_cluster(
        system: &System,
        target: &Target,
        stored: &[Member],
        resolver: &SystemResolver,
    ) -> Self {
        let lines = ServerLine::of_hosts(system, &target.hosts, system.port());
        let servers = Resolved::look_up_all(&lines, resolver).await;
        let given = Vec::from_iter(servers.iter().flat_map(Resolved::addresses));
        let mut of_members = Vec::new();
        if stored.iter().any(|member| given.contains(&member.address)) {
            for member in stored {
                of_members.extend([member.address, member.check_address]);
            }
        }
        let first = servers.first().map(|server| server.address);
        Self::of(&servers, &of_members, first).await
    }
}

/// Returns the balancers of `--peers`.
///
/// # Errors
/// Why the options do not suit the servers.
pub async fn peers(options: &PeerOptions, survey: &Survey) -> Result<Option<PeerLayout>, String> {
    let members = survey.members.servers.iter();
    let hosts = Vec::from_iter(members.map(|member| Some(member.address?.ip())));
    let Some(mut layout) = options.layout(&hosts, survey.network.reach)? else {
        return Ok(None);
    };
    if let Ok(nics) = Nics::read().await {
        let hosts = Vec::from_iter(hosts.into_iter().flatten());
        layout.is_vip_apart = are_apart(layout.vip, &hosts, &layout.balancers, &nics).await;
    }
    Ok(Some(layout))
}
