//! Lists connections, for `lb flows`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use ipnet::IpNet;
use lb_api::FlowOrder;
use lb_common::tables::flow::{Direction, Flow, FlowKey, Progress};
use lb_common::tables::replication::ReplicaMark;
use lb_common::tables::service::ServiceId;
use lb_common::tables::target::{Target, TargetId};
use lb_config::words;

use super::table::{FamilyFlows, FlowMaps, Generations, SLICE};
use super::top_clients::TopClients;
use crate::clock;
use crate::tables::{Family, socket_address};

/// Selects the connections to list, and their order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionFilter {
    /// Only connections of these services. The reads of a service can have an ID of their own.
    pub services: Option<BTreeSet<ServiceId>>,
    /// Only connections to these targets. One server may have several targets.
    pub targets: Option<BTreeSet<TargetId>>,
    /// Only connections of clients in this network.
    pub source: Option<IpNet>,
    /// Only connections with this client port.
    pub source_port: Option<u16>,
    /// The sort order.
    pub order: FlowOrder,
    /// Maximum number of connections.
    pub limit: usize,
}

impl ConnectionFilter {
    /// Selects all connections.
    pub const ALL: Self = Self {
        services: None,
        targets: None,
        source: None,
        source_port: None,
        order: FlowOrder::Client,
        limit: usize::MAX,
    };

    /// Selects all connections from one address and port. Port 0 selects all ports.
    pub fn for_client(client: SocketAddr) -> Self {
        Self {
            source: Some(client.ip().into()),
            source_port: Some(client.port()).filter(|&port| port != 0),
            ..Self::ALL
        }
    }

    /// Returns true if the filter selects a connection with these properties.
    pub fn matches(&self, service: ServiceId, target: TargetId, client: SocketAddr) -> bool {
        self.services
            .as_ref()
            .is_none_or(|wanted| wanted.contains(&service))
            && self
                .targets
                .as_ref()
                .is_none_or(|wanted| wanted.contains(&target))
            && self
                .source
                .is_none_or(|wanted| wanted.contains(&client.ip()))
            && self
                .source_port
                .is_none_or(|wanted| wanted == client.port())
    }
}

words! {
    /// The state of a connection.
    pub enum ConnectionState {
        /// The handshake is not finished.
        Opening = "opening",
        /// Open.
        Established = "established",
        /// One side has sent a FIN.
        Closing = "closing",
        /// Closed. The entry stays until its timeout, so that the source port is not reused too
        /// early.
        Closed = "closed",
        /// The connections of the target were reset. Further segments are answered with a RST.
        Stale = "stale",
        /// Another balancer forwards the connection.
        Replicated = "replicated",
        /// In the mode `http`: open, without a request.
        Idle = "idle",
        /// In the mode `http`: its request waits for a server.
        Waiting = "waiting",
    }
}

impl ConnectionState {
    /// Returns true if both ends may still send data.
    pub const fn is_open(self) -> bool {
        matches!(
            self,
            Self::Established | Self::Closing | Self::Idle | Self::Waiting
        )
    }
}

/// A connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The service.
    pub service: ServiceId,
    /// The target, or [`TargetId::NONE`] without a server.
    pub target: TargetId,
    /// The client.
    pub client: SocketAddr,
    /// The VIP and port that the client connected to.
    pub vip: SocketAddr,
    /// The source address and port that the server sees.
    pub snat: SocketAddr,
    /// The server. Only a connection of the mode `http` can lack one.
    pub server: Option<SocketAddr>,
    /// The state.
    pub state: ConnectionState,
    /// True if the server has sent its FIN, and a drain ends the connection once it is silent.
    pub has_server_fin: bool,
    /// Milliseconds since the client's last segment.
    pub idle_ms: u64,
}

/// A list of connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectionList {
    /// The first matching connections, in the sort order.
    pub connections: Vec<Connection>,
    /// How many connections match.
    pub total: u64,
    /// How many of them are further streams of a connection with HTTP/2.
    pub further_streams: u64,
    /// The clients with the most matching connections.
    pub clients: TopClients,
}

/// Reads the whole connection table in slices. Keeps only as many connections as `filter` asks for.
pub(super) fn list(table: &FlowMaps, filter: &ConnectionFilter) -> io::Result<ConnectionList> {
    let mut generations = Generations::of(&table.generations);
    let mut connection_list = ConnectionList::default();
    connection_list.add_flows(&table.v4, filter, &mut generations)?;
    connection_list.add_flows(&table.v6, filter, &mut generations)?;
    connection_list.trim(filter);
    Ok(connection_list)
}

impl ConnectionList {
    /// Adds the matching `connections` of processes on this host. The streams of a connection must follow
    /// each other, so that it counts once for its client.
    pub fn add_local(&mut self, connections: Vec<Connection>, filter: &ConnectionFilter) {
        let mut previous = None;
        for connection in connections {
            let client = connection.client;
            if filter.matches(connection.service, connection.target, client) {
                self.total += 1;
                let ends = (client, connection.vip);
                match previous.replace(ends) == Some(ends) {
                    true => self.further_streams += 1,
                    false => self.clients.add(client.ip()),
                }
                self.connections.push(connection);
            }
        }
        self.trim(filter);
    }

    fn add_flows<A: Family>(
        &mut self,
        flows: &FamilyFlows<A>,
        filter: &ConnectionFilter,
        generations: &mut Generations<'_>,
    ) -> io::Result<()> {
        let mut targets = flows.targets();
        let mut walk = flows.walk();
        while let Some(entries) = walk.next_slice()? {
            for (key, flow) in entries {
                let progress = flow.progress();
                let state = if generations.is_stale(flow)? {
                    ConnectionState::Stale
                } else if progress.is_closed() {
                    ConnectionState::Closed
                } else if progress.contains(Progress::CLIENT_FIN)
                    || progress.contains(Progress::SERVER_FIN)
                {
                    ConnectionState::Closing
                } else if ReplicaMark::of(flow).is_some() {
                    ConnectionState::Replicated
                } else {
                    ConnectionState::Established
                };
                if flow.direction() == Direction::Forward {
                    self.add(filter, (key, flow), targets.get(flow.target())?, state);
                }
            }
        }
        let mut walk = flows.walk_half_open();
        while let Some(entries) = walk.next_slice()? {
            for (key, pending) in entries {
                let flow = &pending.flow;
                if flow.direction() == Direction::Forward {
                    self.add(
                        filter,
                        (key, flow),
                        targets.get(flow.target())?,
                        ConnectionState::Opening,
                    );
                }
            }
        }
        Ok(())
    }

    fn add<A: Family>(
        &mut self,
        filter: &ConnectionFilter,
        (key, flow): (&FlowKey<A>, &Flow<A>),
        target: &Target<A>,
        state: ConnectionState,
    ) {
        let client = socket_address(key.source, key.source_port);
        if !filter.matches(target.service, flow.target(), client) {
            return;
        }
        self.total += 1;
        self.clients.add(client.ip());
        // If addresses are not translated, the flow does not contain the server's address, so it is
        // taken from the target.
        let server_key = flow.rewritten_key(key, target);
        self.connections.push(Connection {
            service: target.service,
            target: flow.target(),
            client,
            vip: socket_address(key.destination, key.destination_port),
            snat: socket_address(server_key.source, server_key.source_port),
            server: Some(socket_address(
                server_key.destination,
                server_key.destination_port,
            )),
            state,
            has_server_fin: flow.progress().contains(Progress::SERVER_FIN),
            idle_ms: flow.last_seen.milliseconds_before(clock::now()),
        });
        // Sort rarely: only when there are twice as many connections as needed.
        if self.connections.len() >= filter.limit.saturating_mul(2).max(SLICE) {
            self.trim(filter);
        }
    }

    /// Sorts the connections and keeps the first ones.
    fn trim(&mut self, filter: &ConnectionFilter) {
        match filter.order {
            FlowOrder::Idle => self
                .connections
                .sort_by_key(|connection| Reverse(connection.idle_ms)),
            FlowOrder::Client => self.connections.sort_by_key(|connection| connection.client),
        }
        self.connections.truncate(filter.limit);
    }
}

#[cfg(test)]
mod tests {
    use lb_common::tables::flow::TargetVersion;
    use lb_common::tables::target::{Generation, Hop};
    use lb_common::wire::addr::{Ipv4, Port};

    use super::*;

    /// Number of connections in the test. It is so large that the list is trimmed while it is
    /// filled.
    const COUNT: u32 = 3 * SLICE as u32 + 1;
    const LIMIT: usize = 3;

    /// Adds `COUNT` connections in mixed order, and returns the client ports of the first `LIMIT`
    /// connections in the sort `order`. A connection with a higher port has been idle for longer.
    fn first_client_ports(order: FlowOrder) -> Vec<u16> {
        let filter = ConnectionFilter {
            services: None,
            targets: None,
            source: None,
            source_port: None,
            order,
            limit: LIMIT,
        };
        let now = clock::now();
        let mut connection_list = ConnectionList::default();
        for number in 0..COUNT {
            // 7919 is a prime number, so each port occurs once.
            let port = number * 7919 % COUNT;
            let key = FlowKey {
                source: Ipv4::default(),
                destination: Ipv4::default(),
                source_port: Port::new(port as u16),
                destination_port: Port::new(80),
            };
            let version = TargetVersion {
                target: TargetId(1),
                generation: Generation(0),
            };
            // The time stamps are one second apart, so that the duration of this test does not
            // matter.
            let last_seen = now.minus(port * 1000);
            let direction = Direction::Forward;
            let flow = Flow::new(&key, &key, direction, version, Hop::default(), last_seen);
            connection_list.add(
                &filter,
                (&key, &flow),
                &Target::default(),
                ConnectionState::Established,
            );
        }
        connection_list.trim(&filter);
        assert_eq!(connection_list.total, u64::from(COUNT));
        let connections = connection_list.connections.iter();
        connections
            .map(|connection| connection.client.port())
            .collect()
    }

    #[test]
    fn the_limit_keeps_the_first_connections_in_sort_order() {
        assert_eq!(first_client_ports(FlowOrder::Client), [0, 1, 2]);
        let last = (COUNT - 1) as u16;
        assert_eq!(
            first_client_ports(FlowOrder::Idle),
            [last, last - 1, last - 2]
        );
    }
}
