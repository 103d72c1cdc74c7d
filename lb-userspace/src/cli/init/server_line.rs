//! A server as the configuration names it, and its address.

use std::net::SocketAddr;

use futures_util::future::join_all;
use lb_config::{Endpoint, Sender, ServerName, System};
use lb_host::network::resolver::SystemResolver;
use toml::{Table, Value};

use super::target::{AccessOptions, GivenHost};

/// A server of the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ServerLine {
    /// Its name in the cluster.
    pub name: Option<ServerName>,
    pub address: Endpoint,
    pub check_port: Option<u16>,
}

impl ServerLine {
    /// Returns a server with the default name and check port.
    pub const fn at(address: Endpoint) -> Self {
        Self {
            name: None,
            address,
            check_port: None,
        }
    }

    /// Returns the servers on `hosts`. `port` is for those without a port for clients.
    pub fn of_hosts(system: &System, hosts: &[GivenHost], port: Option<u16>) -> Vec<Self> {
        let nodes = system.init.nodes_on_one_host;
        let line = |host: &GivenHost, port| {
            Some(Self {
                check_port: host
                    .check_port
                    .or(nodes.and(system.numbered_check_port(port))),
                ..Self::at(host.with_port(port).ok()?)
            })
        };
        if let (
            [
                host @ GivenHost {
                    port: None,
                    check_port: None,
                    ..
                },
            ],
            Some(first),
            Some(nodes),
        ) = (hosts, port, nodes)
        {
            return (first..first + nodes)
                .filter_map(|port| line(host, port))
                .collect();
        }
        let lines = hosts.iter().filter_map(|host| {
            let is_for_clients = host.check_port.is_some() || host.port != system.check_port();
            line(host, host.port.filter(|_| is_for_clients).or(port)?)
        });
        lines.collect()
    }

    /// Returns the shortest value for the key `server`.
    pub fn to_value(&self, system: &System, access: &AccessOptions) -> Value {
        let host = self.address.host();
        let address = match self.address.port() == system.port() {
            true => host.clone(),
            false => self.address.to_string(),
        };
        let default_check_port = access
            .common_check_port()
            .or(system.check_port())
            .or(self.address.port());
        let mut table = Table::new();
        let name = self.name.as_ref().filter(|name| name.as_str() != host);
        table.extend(name.map(|name| ("name".to_owned(), name.as_str().into())));
        table.insert("address".to_owned(), address.clone().into());
        let check_port = self
            .check_port
            .filter(|port| Some(*port) != default_check_port);
        table.extend(check_port.map(|port| ("check_port".to_owned(), i64::from(port).into())));
        if table.len() == 1 {
            address.into()
        } else {
            table.into()
        }
    }
}

/// A server with its address.
#[derive(Clone, Debug)]
pub(super) struct Resolved {
    pub line: ServerLine,
    pub address: SocketAddr,
    /// True if the system has answered there. Any other server has to be recognized before it gets
    /// the login.
    pub is_identified: bool,
}

impl Resolved {
    /// Returns a server that has not answered yet.
    pub const fn new(line: ServerLine, address: SocketAddr) -> Self {
        Self {
            line,
            address,
            is_identified: false,
        }
    }

    /// Returns the addresses for clients and for checks.
    pub fn addresses(&self) -> [SocketAddr; 2] {
        let check_port = self.line.check_port.unwrap_or(self.address.port());
        [self.address, SocketAddr::new(self.address.ip(), check_port)]
    }

    /// Returns the addresses with which the agent compares an address in the server's answer.
    pub fn as_sender(&self) -> Sender {
        let has_name = matches!(self.line.address, Endpoint::Host(_));
        Sender {
            ip: self.address.ip(),
            host_name: has_name.then(|| self.line.address.host()),
            ports: self.addresses().map(|address| address.port()),
        }
    }

    /// Looks up the server's address. As for `listen = "*"`, IPv4 is preferred.
    pub async fn look_up(line: ServerLine, resolver: &SystemResolver) -> Result<Self, String> {
        let address = match &line.address {
            Endpoint::Address(address) => *address,
            Endpoint::Host(host) => {
                let answer = resolver.look_up(host).await;
                let answer =
                    answer.map_err(|why| format!("cannot resolve {}: {why}", host.name()))?;
                let addresses = answer.addresses.into_iter();
                let best = addresses.min_by_key(|address| (address.ip().is_loopback(), *address));
                best.ok_or_else(|| format!("{} has no address", host.name()))?
            }
        };
        Ok(Self::new(line, address))
    }

    /// Returns the servers that have an address.
    pub async fn look_up_all(lines: &[ServerLine], resolver: &SystemResolver) -> Vec<Self> {
        let lookups = lines
            .iter()
            .map(|line| Self::look_up(line.clone(), resolver));
        join_all(lookups).await.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::init::target::Target;

    #[test]
    fn one_host_of_d_engine_has_three_nodes_with_their_own_check_ports() {
        let ports = |url| -> Vec<_> {
            let Target { system, hosts, .. } =
                Target::parse(url, AccessOptions::default()).unwrap();
            let lines = ServerLine::of_hosts(system.unwrap(), &hosts, Some(8081)).into_iter();
            lines
                .map(|line| (line.address.port().unwrap(), line.check_port.unwrap()))
                .collect()
        };
        assert_eq!(
            ports("d-engine://a"),
            [(8081, 10001), (8082, 10002), (8083, 10003)]
        );
        assert_eq!(ports("d-engine://a,b:8085"), [(8081, 10001), (8085, 10005)]);
    }
}
