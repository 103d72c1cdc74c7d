//! The options of `lb init` for several balancers with one VIP.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::str::FromStr;

use super::ask::Reach;

/// The file with the key that the balancers share.
pub(super) const KEY_FILE: &str = "/etc/lb/peers.key";

/// Where the balancers run, and the address that moves between them.
#[derive(Debug, clap::Args)]
pub(super) struct PeerOptions {
    /// Set up several balancers: `servers` for one on each server's host, or the addresses of their
    /// hosts, separated by commas
    #[arg(long, value_name = "servers|ADDRESSES", requires = "vip")]
    peers: Option<BalancerHosts>,
    /// With --peers: a free address for the services, which keepalived moves between the balancers
    #[arg(long, value_name = "ADDRESS", requires = "peers")]
    vip: Option<IpAddr>,
}

/// The value of `--peers`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum BalancerHosts {
    OfServers,
    Listed(Vec<IpAddr>),
}

impl FromStr for BalancerHosts {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "servers" {
            return Ok(Self::OfServers);
        }
        let addresses = text.split(',').map(|address| {
            address.trim().parse().map_err(|_| {
                format!(
                    "\"{address}\" is not an IP address; write `servers`, or addresses such as \
                     10.0.0.1,10.0.0.2"
                )
            })
        });
        addresses.collect::<Result<_, _>>().map(Self::Listed)
    }
}

/// The balancers of a new configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PeerLayout {
    pub vip: IpAddr,
    pub balancers: Vec<IpAddr>,
    /// True if a server runs on the host of a balancer.
    pub shares_hosts: bool,
    /// True if the VIP is in another network than the NIC that leads to a server.
    pub is_vip_apart: bool,
}

impl PeerOptions {
    /// Returns the balancers for the servers with these addresses, or `None` without `--peers`. A
    /// server has no address if its name cannot be resolved.
    pub fn layout(
        &self,
        servers: &[Option<IpAddr>],
        reach: Reach,
    ) -> Result<Option<PeerLayout>, String> {
        let (Some(hosts), Some(vip)) = (&self.peers, self.vip) else {
            return Ok(None);
        };
        if reach != Reach::Ethernet {
            return Err(
                "--peers: only the proxy reaches these servers, and its connections are not \
                 replicated; name the servers by their addresses on an Ethernet network, all of \
                 one address family"
                    .to_owned(),
            );
        }
        let server_hosts: BTreeSet<IpAddr> = servers.iter().flatten().copied().collect();
        let balancers = match hosts {
            BalancerHosts::Listed(addresses) => addresses.clone(),
            BalancerHosts::OfServers if servers.contains(&None) => {
                return Err(
                    "--peers servers: the name of a server cannot be resolved; write the \
                     addresses of the hosts in place of `servers`"
                        .to_owned(),
                );
            }
            BalancerHosts::OfServers if server_hosts.len() < 2 => {
                return Err(
                    "--peers servers: only one host was found; name all servers of the cluster"
                        .to_owned(),
                );
            }
            BalancerHosts::OfServers => server_hosts.iter().copied().collect(),
        };
        if vip.is_unspecified() || vip.is_loopback() {
            return Err(format!(
                "--vip: {vip} cannot move between hosts; write a free address of their network"
            ));
        }
        for &host in balancers.iter().chain(&server_hosts) {
            if host == vip {
                return Err(format!(
                    "--vip: {vip} is the address of a host; write a free address of its network"
                ));
            }
            if host.is_ipv4() != vip.is_ipv4() {
                return Err(format!(
                    "--vip: {vip} and the host {host} have different address families; use one \
                     family for the VIP, the balancers and the servers"
                ));
            }
        }
        Ok(Some(PeerLayout {
            is_vip_apart: false,
            vip,
            shares_hosts: balancers.iter().any(|host| server_hosts.contains(host)),
            balancers,
        }))
    }
}

impl PeerLayout {
    /// Returns what the operator has to do after writing the configuration.
    pub fn next_steps(&self) -> String {
        let (vip, count) = (self.vip, self.balancers.len());
        let sources = if self.is_vip_apart {
            format!(
                "from the balancers.\n{vip} is in another network, so the proxy serves the clients, \
                 and their connections end when it moves.\nA comment in the file says how to keep them"
            )
        } else if self.shares_hosts {
            format!(
                "from the VIP {vip}, from the balancers and from the clients:\nonly the server on \
                 the host with the VIP sees the clients' own addresses"
            )
        } else {
            format!("from the balancers and from {vip}")
        };
        format!(
            "\nThe servers must accept connections {sources}.\n\
             \nCreate the key and the configuration of keepalived on one balancer:\n\n    \
             openssl rand -hex 32 | install -m 0640 -g lb /dev/stdin {KEY_FILE}\n    \
             lb init --keepalived > /etc/keepalived/keepalived.conf\n\
             \nAll {count} balancers need the same lb.toml, key and keepalived.conf."
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVERS: &str = "10.0.0.13 10.0.0.11 10.0.0.12 10.0.0.11";

    fn layout(peers: &str, vip: &str, servers: &str) -> Result<PeerLayout, String> {
        let options = PeerOptions {
            peers: Some(peers.parse()?),
            vip: vip.parse().ok(),
        };
        let servers = servers.split(' ').map(|server| server.parse().ok());
        let layout = options.layout(&servers.collect::<Vec<_>>(), Reach::Ethernet)?;
        Ok(layout.unwrap())
    }

    #[test]
    fn each_host_of_a_server_gets_one_balancer() {
        let found = layout("servers", "10.0.0.100", SERVERS);
        let expected = layout("10.0.0.11,10.0.0.12,10.0.0.13", "10.0.0.100", SERVERS);
        assert_eq!(found.unwrap(), expected.unwrap());
    }

    #[test]
    fn one_balancer_on_the_host_of_a_server_is_enough_to_share_hosts() {
        for (peers, is_shared) in [
            ("servers", true),
            ("10.0.0.1,10.0.0.12", true),
            ("10.0.0.1,10.0.0.2", false),
        ] {
            let layout = layout(peers, "10.0.0.100", SERVERS).unwrap();
            assert_eq!(layout.shares_hosts, is_shared, "{peers}");
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (peers, vip, servers, expected) in [
            ("db1,db2", "10.0.0.100", SERVERS, "not an IP address"),
            ("servers", "10.0.0.12", SERVERS, "the address of a host"),
            ("servers", "0.0.0.0", SERVERS, "cannot move"),
            ("servers", "fd00::100", SERVERS, "address families"),
            ("fd00::1,fd00::2", "10.0.0.100", SERVERS, "address families"),
            ("servers", "10.0.0.100", "10.0.0.11", "only one host"),
            (
                "servers",
                "10.0.0.100",
                "10.0.0.11 db2",
                "cannot be resolved",
            ),
        ] {
            let error = layout(peers, vip, servers).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn servers_behind_the_proxy_are_rejected() {
        let options = PeerOptions {
            peers: Some(BalancerHosts::OfServers),
            vip: "10.0.0.100".parse().ok(),
        };
        let error = options.layout(&[], Reach::Proxy).unwrap_err();
        assert!(error.contains("not replicated"), "{error}");
    }
}
