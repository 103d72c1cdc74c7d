//! Converts the test cases, which are written for IPv4, to each address family.

use std::net::{IpAddr, Ipv6Addr};

use std::collections::BTreeMap;

use lb_common::tables::flow::{Flow, FlowKey, HalfOpenFlow};
use lb_common::tables::service::{Listener, SourceKey};
use lb_common::tables::target::{Snat, Target, TargetId};
use lb_common::wire::addr::{Address, Ipv4, Ipv6, Port};

use super::connections::{Connections, Entry};
use super::frame::Leg;
use super::maps::HasMaps;
use super::table_state::TableState;

/// An address family of the test cases.
pub trait Family: HasMaps {
    /// The other family.
    type Other: Address;

    /// Name of the family.
    const NAME: &'static str;

    /// Converts an address of the test cases to this family.
    fn map_address(address: IpAddr) -> Self;

    /// Converts a port of the test cases to this family.
    fn map_port(port: u16) -> u16;
}

impl Family for Ipv4 {
    type Other = Ipv6;
    const NAME: &'static str = "IPv4";

    fn map_address(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => address.into(),
            IpAddr::V6(address) => panic!("{address} is not an IPv4 address"),
        }
    }

    fn map_port(port: u16) -> u16 {
        port
    }
}

impl Family for Ipv6 {
    type Other = Ipv4;
    const NAME: &'static str = "IPv6";

    fn map_address(address: IpAddr) -> Self {
        map_to_ipv6(address).into()
    }

    fn map_port(port: u16) -> u16 {
        if port == super::addresses::SECOND_PORT {
            super::addresses::SECOND_PORT_IPV6
        } else {
            port
        }
    }
}

/// Returns for example `fd00::10.0.0.9` for `10.0.0.9`.
#[must_use]
pub fn map_to_ipv6(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            let words = [u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d])];
            Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, words[0], words[1])
        }
        IpAddr::V6(address) => address,
    }
}

impl Leg {
    /// Converts this IPv4 leg to another family.
    #[must_use]
    pub fn in_family<A: Family>(self) -> Self {
        let convert = |(address, port)| (A::map_address(address).into(), A::map_port(port));
        Self {
            source: convert(self.source),
            destination: convert(self.destination),
            ..self
        }
    }
}

impl<A: Address> TableState<A> {
    /// Converts the tables to another family.
    #[must_use]
    pub fn translate<B: Family>(&self) -> TableState<B> {
        let Connections {
            flows,
            pending,
            sources,
            affinities,
            open,
            open_by_service,
        } = self.connections.clone();
        let source =
            |key: SourceKey<A>| SourceKey::new(translate_address(key.address), key.service);
        let pending = pending.into_iter().map(|(key, pending)| {
            let (key, flow) = translate_flow((key, pending.flow), &self.targets);
            let HalfOpenFlow {
                server_sequence,
                syn_time_us,
                progress,
                ..
            } = pending;
            let pending = HalfOpenFlow {
                flow,
                server_sequence,
                syn_time_us,
                progress,
            };
            (key, pending)
        });
        let listener = |listener: Listener<A>| {
            let port = B::map_port(listener.port.number());
            Listener::new(translate_address(listener.address), Port::new(port))
        };
        let services = self.services.iter();
        let targets = self.targets.iter();
        let snats = self.snats.iter().map(|snat| Snat {
            address: translate_address(snat.address),
            first_port: snat.first_port,
            port_count: snat.port_count,
        });
        let rules = self.rules.iter();
        TableState {
            services: services
                .map(|(key, value)| (listener(*key), *value))
                .collect(),
            slots: self.slots.clone(),
            targets: targets
                .map(|(id, target)| (*id, translate_target(target)))
                .collect(),
            snats: snats.collect(),
            generations: self.generations.clone(),
            rules: rules
                .map(|((id, a), rule)| ((*id, translate_address(*a)), *rule))
                .collect(),
            turns: self.turns.clone(),
            timeouts: self.timeouts,
            connections: Connections {
                flows: flows
                    .into_iter()
                    .map(|entry| translate_flow(entry, &self.targets))
                    .collect(),
                pending: pending.collect(),
                sources: sources
                    .into_iter()
                    .map(|(key, state)| (source(key), state))
                    .collect(),
                affinities: affinities
                    .into_iter()
                    .map(|(key, affinity)| (source(key), affinity))
                    .collect(),
                open,
                open_by_service,
            },
        }
    }
}

/// Converts an address to another family.
fn translate_address<A: Address, B: Family>(address: A) -> B {
    B::map_address(address.into())
}

fn translate_key<A: Address, B: Family>(key: &FlowKey<A>) -> FlowKey<B> {
    FlowKey {
        source: translate_address(key.source),
        destination: translate_address(key.destination),
        source_port: Port::new(B::map_port(key.source_port.number())),
        destination_port: Port::new(B::map_port(key.destination_port.number())),
    }
}

fn translate_flow<A: Address, B: Family>(
    (key, flow): Entry<A>,
    targets: &BTreeMap<TargetId, Target<A>>,
) -> Entry<B> {
    let translated = translate_key(&key);
    let rewritten = match flow.target() {
        // The reservation of a probe rewrites no packet.
        TargetId::NONE => translated,
        id => translate_key(&flow.rewritten_key(&key, &targets[&id])),
    };
    let mut translated_flow = Flow::new(
        &translated,
        &rewritten,
        flow.direction(),
        flow.target_version(),
        flow.hop,
        flow.last_seen,
    );
    // Copy `hop` unchanged, because it holds either the next hop or the progress of the connection.
    translated_flow.hop = flow.hop;
    (translated, translated_flow)
}

fn translate_target<A: Address, B: Family>(target: &Target<A>) -> Target<B> {
    Target {
        server: translate_address(target.server),
        tunnel_source: translate_address(target.tunnel_source),
        vip: translate_address(target.vip),
        vip_port: Port::new(B::map_port(target.vip_port.number())),
        hop: target.hop,
        connections_max: target.connections_max,
        port: target.port,
        service: target.service,
        first_snat: target.first_snat,
        snat_count: target.snat_count,
        proxy_version: target.proxy_version,
        weight: target.weight,
        mtu: target.mtu,
        mode: target.mode,
        accepts_connections: target.accepts_connections,
    }
}
