//! Decides how packets reach the other balancers: which servers get direct delivery, and which
//! balancer is next in the ring for relayed packets (docs/design/0048).

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use lb_common::tables::peers::{LOOPBACK, NextPeer, Tag};
use lb_common::tables::target::{Hop, TargetId};
use lb_common::wire::addr::Mac;
use lb_config::{Delivery, Mode};
use lb_engine::TargetEntry;
use lb_host::network::next_hops::is_routable;
use lb_host::network::nics::{Nic, Nics};
use lb_kernel::peer_tables::PeerWays;
use serde::{Deserialize, Serialize};

/// How long direct delivery continues if the other balancer is disconnected, or does not use its
/// server. Its agent may be restarting, or may see a new leader later. With NAT, the server would see
/// another address, which it may reject.
const PATIENCE: Duration = Duration::from_secs(5);

/// What a balancer tells the others about its host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Host {
    /// The NICs in `interface`.
    nics: Vec<HostNic>,
    /// The targets with a server on this host.
    servers: Vec<HostServer>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct HostNic {
    mac: [u8; 6],
    addresses: Vec<IpAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct HostServer {
    id: u16,
    listen: SocketAddr,
    server: SocketAddr,
    /// True if the target gets new connections.
    accepts: bool,
}

/// The targets and NICs of this balancer.
#[derive(Clone, Copy)]
pub struct OwnHost<'a> {
    /// The installed targets.
    pub targets: &'a BTreeMap<TargetId, TargetEntry>,
    /// All NICs.
    pub nics: &'a Nics,
    /// The names in `interface`.
    pub interfaces: &'a [String],
}

impl OwnHost<'_> {
    pub(super) fn describe(&self) -> Host {
        let nics = self.nics.named(self.interfaces).map(|(_, nic)| {
            let addresses = nic.addresses.iter().map(ipnet::IpNet::addr);
            HostNic {
                mac: nic.mac.into(),
                addresses: addresses.filter(|address| is_routable(*address)).collect(),
            }
        });
        let local = self
            .targets
            .iter()
            .filter(|(_, target)| target.mode == Mode::Local);
        let servers = local.map(|(id, target)| HostServer {
            id: id.0 as u16,
            listen: target.listen,
            server: target.server,
            accepts: target.accepts,
        });
        Host {
            nics: nics.collect(),
            servers: servers.collect(),
        }
    }
}

/// Computes the ways from what the other balancers have reported.
pub(super) struct WayFinder {
    /// The place of this balancer in `peers.balancers`.
    position: usize,
    delivery: Delivery,
    /// The last report of each other balancer, and when that balancer was last connected.
    hosts: Vec<Option<(Host, Instant)>>,
    /// The ways of the previous agent, and the start of this agent.
    adopted: (PeerWays, Instant),
    /// Since when a target gets new connections here, but not on the server's host.
    disputed_since: BTreeMap<TargetId, Instant>,
}

impl WayFinder {
    pub(super) const fn new(
        position: usize,
        delivery: Delivery,
        adopted: PeerWays,
        now: Instant,
    ) -> Self {
        Self {
            position,
            delivery,
            hosts: Vec::new(),
            adopted: (adopted, now),
            disputed_since: BTreeMap::new(),
        }
    }

    /// Returns the ways. `connected` has the report of each other balancer that is connected.
    pub(super) fn find(
        &mut self,
        own: OwnHost<'_>,
        connected: &[Option<Host>],
        now: Instant,
    ) -> PeerWays {
        self.hosts.resize(connected.len(), None);
        for (known, report) in self.hosts.iter_mut().zip(connected) {
            if let Some(host) = report {
                *known = Some((host.clone(), now));
            }
        }
        let mut ways = PeerWays::default();
        // The eBPF program of a balancer may still forward packets while its agent is down.
        if self.hosts.contains(&None) {
            let (adopted, start) = &self.adopted;
            ways.macs.clone_from(&adopted.macs);
            if self.delivery == Delivery::Direct && now < *start + PATIENCE {
                ways.deliveries.clone_from(&adopted.deliveries);
            }
        }
        let nics = self.hosts.iter().flatten().flat_map(|(host, _)| &host.nics);
        ways.macs.extend(nics.map(|nic| Mac::from(nic.mac)));
        if self.delivery == Delivery::Direct {
            ways.deliveries.extend(self.deliveries(own, now));
        }
        ways.next_peers = self.next_peers(own, connected);
        ways
    }

    /// Returns true if no other balancer has been connected for longer than a restart takes.
    pub(super) fn is_alone(&self, now: Instant) -> bool {
        let seen = self.hosts.iter().flatten().map(|&(_, seen)| seen);
        now >= seen.max().unwrap_or(self.adopted.1) + PATIENCE
    }

    fn deliveries(&mut self, own: OwnHost<'_>, now: Instant) -> BTreeMap<TargetId, Tag> {
        let hosts = self.hosts.iter().flatten();
        let servers: BTreeMap<_, _> = hosts
            .filter(|(_, seen)| now < *seen + PATIENCE)
            .flat_map(|(host, _)| &host.servers)
            .map(|server| ((server.listen, server.server), server))
            .collect();
        let disputed_before = std::mem::take(&mut self.disputed_since);
        let targets = own
            .targets
            .iter()
            .filter(|(_, target)| target.mode == Mode::Nat);
        let deliveries = targets.filter_map(|(&id, target)| {
            let server = servers.get(&(target.listen, target.server))?;
            let since = match target.accepts && !server.accepts {
                true => {
                    let since = disputed_before.get(&id).copied().unwrap_or(now);
                    *self.disputed_since.entry(id).or_insert(since)
                }
                false => now,
            };
            (now < since + PATIENCE).then(|| (id, Tag::delivery(TargetId(server.id.into()))))
        });
        deliveries.collect()
    }

    /// Returns for each NIC the next connected balancer on its link, in the order of the file.
    fn next_peers(&self, own: OwnHost<'_>, connected: &[Option<Host>]) -> BTreeMap<u32, NextPeer> {
        let (before, after) = connected.split_at(self.position.min(connected.len()));
        let next_on_link = |(ifindex, nic): (u32, &Nic)| {
            // A VIP that both hosts have says nothing about their links.
            let is_neighbour = |address: &IpAddr| {
                !own.nics.has_address(*address)
                    && nic
                        .addresses
                        .iter()
                        .any(|network| network.contains(address))
            };
            let mut nics = after
                .iter()
                .chain(before)
                .flatten()
                .flat_map(|host| &host.nics);
            let other = nics.find(|other| other.addresses.iter().any(is_neighbour))?;
            let next = NextPeer {
                hop: Hop {
                    destination: other.mac.into(),
                    source: nic.mac,
                    ifindex,
                },
                first_tag: Tag::relay_from(self.position),
                reserved: 0,
            };
            Some((ifindex, next))
        };
        let nics = own.nics.named(own.interfaces);
        let mut next_peers: BTreeMap<u32, NextPeer> = nics.filter_map(next_on_link).collect();
        let for_loopback = next_peers.values().next().map(|next| (LOOPBACK, *next));
        next_peers.extend(for_loopback);
        next_peers
    }
}

#[cfg(test)]
mod tests {
    use lb_common::tables::service::ServiceId;
    use lb_engine::NextHop;

    use super::*;

    const ID: TargetId = TargetId(4);
    const ID_THERE: TargetId = TargetId(9);

    /// A balancer with one NIC, and one target with a server on the host 10.0.0.3.
    struct Balancer {
        targets: BTreeMap<TargetId, TargetEntry>,
        nics: Nics,
        interfaces: Vec<String>,
    }

    impl Balancer {
        fn new(number: u8, network: &str, accepts: bool) -> Self {
            let (id, mode) = match number {
                3 => (ID_THERE, Mode::Local),
                _ => (ID, Mode::Nat),
            };
            let target = TargetEntry {
                service: ServiceId(0),
                listen: "10.0.0.100:5000".parse().unwrap(),
                server: "10.0.0.3:5432".parse().unwrap(),
                mode,
                send_proxy: None,
                weight: 1,
                max_connections: None,
                accepts,
                next_hop: NextHop::PROXY,
            };
            let addresses = [format!("{network}.{number}/24"), "10.0.0.100/24".to_owned()];
            let nic = Nic {
                name: "eth0".to_owned(),
                mac: [2, 0, 0, 0, 0, number].into(),
                addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
                ..Nic::default()
            };
            Self {
                targets: [(id, target)].into(),
                nics: Nics([(2, nic)].into()),
                interfaces: vec!["eth0".to_owned()],
            }
        }

        fn own(&self) -> OwnHost<'_> {
            OwnHost {
                targets: &self.targets,
                nics: &self.nics,
                interfaces: &self.interfaces,
            }
        }
    }

    fn report(number: u8, accepts: bool) -> Option<Host> {
        Some(Balancer::new(number, "10.0.0", accepts).own().describe())
    }

    #[test]
    fn a_balancer_is_alone_when_its_peer_has_been_absent_for_a_while() {
        let start = Instant::now();
        let mut finder = WayFinder::new(0, Delivery::Direct, PeerWays::default(), start);
        assert!(!finder.is_alone(start) && finder.is_alone(start + PATIENCE));
        finder.hosts = vec![Some((Host::default(), start + PATIENCE))];
        assert!(!finder.is_alone(start + PATIENCE) && finder.is_alone(start + 2 * PATIENCE));
    }

    #[test]
    fn direct_delivery_outlasts_a_short_disagreement_or_restart() {
        let (own, start) = (Balancer::new(1, "10.0.0", true), Instant::now());
        let mut finder = WayFinder::new(0, Delivery::Direct, PeerWays::default(), start);
        let steps = [
            (0, report(3, true), true),
            (10, report(3, false), true),
            (14, report(3, false), true),
            (15, report(3, false), false),
            (16, report(3, true), true),
            (20, None, true),
            (21, None, false),
        ];
        for (second, report, is_direct) in steps {
            let ways = finder.find(own.own(), &[report], start + Duration::from_secs(second));
            let expected = is_direct.then_some(Tag::delivery(ID_THERE));
            assert_eq!(ways.deliveries.get(&ID).copied(), expected, "{second}");
            assert_eq!(ways.macs.len(), 1);
        }
        let mut with_nat = WayFinder::new(0, Delivery::Nat, PeerWays::default(), start);
        let ways = with_nat.find(own.own(), &[report(3, true)], start);
        assert!(ways.deliveries.is_empty());
    }

    #[test]
    fn a_new_agent_keeps_the_old_ways_until_the_peers_have_connected() {
        let (own, start) = (Balancer::new(1, "10.0.0", true), Instant::now());
        let adopted = PeerWays {
            deliveries: [(ID, Tag::delivery(ID_THERE))].into(),
            macs: [[2, 0, 0, 0, 0, 3].into()].into(),
            ..PeerWays::default()
        };
        let mut finder = WayFinder::new(0, Delivery::Direct, adopted.clone(), start);
        assert_eq!(finder.find(own.own(), &[None], start), adopted);
        let late = finder.find(own.own(), &[None], start + PATIENCE);
        assert!(late.deliveries.is_empty() && late.macs == adopted.macs);
    }

    #[test]
    fn the_ring_skips_balancers_that_are_off_old_or_on_another_link() {
        let own = Balancer::new(2, "10.0.0", true);
        let next = |last: Option<Host>| {
            let mut finder = WayFinder::new(1, Delivery::Nat, PeerWays::default(), Instant::now());
            let ways = finder.find(own.own(), &[report(1, true), last], Instant::now());
            <[u8; 6]>::from(ways.next_peers[&2].hop.destination)[5]
        };
        assert_eq!(next(report(3, true)), 3);
        let routed = Balancer::new(3, "10.0.9", true).own().describe();
        for last in [None, Some(Host::default()), Some(routed)] {
            assert_eq!(next(last), 1);
        }
    }
}
