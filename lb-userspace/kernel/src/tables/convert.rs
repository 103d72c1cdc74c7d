//! Converts services, targets and rules between the types of the engine and the kernel.

use std::time::Duration;

use ipnet::IpNet;
use lb_common::tables::flow::Tick;
use lb_common::tables::service::{self, Options, Prefix, Service, ServiceId};
use lb_common::tables::target::{self, Target};
use lb_common::tables::timeouts::Timeouts;
use lb_common::wire::addr::{Address, Port};
use lb_common::wire::proxy_header::Version;
use lb_config::{Access, Algorithm, Mode, ProxyVersion, Rate, RejectAction, SourceLimits};
use lb_engine::{NextHop, ServiceEntry, Settings, TargetEntry};

use super::family::socket_address;

const MICROSECONDS_PER_SECOND: u32 = 1_000_000;

/// Returns a service in the format of the kernel's maps.
pub fn kernel_service(entry: &ServiceEntry) -> Service {
    let Settings {
        algorithm,
        affinity,
        max_connections,
        on_no_target,
        on_full,
        queue,
        retries,
        source,
        rules,
        allows_private,
        is_proxied: _,
        proxies_local_clients,
        is_direct_only,
        needs_agent: _,
    } = entry.settings;
    let options = Options::default()
        .with(Options::DROP_NO_TARGET, on_no_target == RejectAction::Drop)
        .with(Options::DROP_FULL, on_full == RejectAction::Drop)
        .with(Options::QUEUE, queue)
        .with(Options::PROXY_LOCAL_CLIENTS, proxies_local_clients)
        .with(Options::HAS_RULES, rules.is_some() && !allows_private)
        .with(Options::DENY_BY_DEFAULT, rules == Some(Access::Deny))
        .with_retries(retries);
    let algorithm = match algorithm {
        // With the algorithm `first`, the service uses only one target at a time.
        Algorithm::Maglev | Algorithm::First => service::Algorithm::Maglev,
        Algorithm::SourceHash => service::Algorithm::SourceHash,
        Algorithm::RoundRobin => service::Algorithm::RoundRobin,
        Algorithm::Random => service::Algorithm::Random,
        Algorithm::LeastConnections => service::Algorithm::LeastConnections,
        Algorithm::LeastLatency => service::Algorithm::LeastLatency,
    };
    let service = Service {
        first_slot: entry.first_slot,
        slot_count: entry.slots,
        member_count: entry.members,
        connections_max: max_connections.unwrap_or(0),
        source_connections_max: source.connections.unwrap_or(0),
        source_interval_us: source
            .rate
            .map_or(0, |rate| MICROSECONDS_PER_SECOND / rate.per_second.max(1)),
        source_burst: source.rate.map_or(0, |rate| rate.burst),
        affinity_timeout: affinity.map_or(0, ticks),
        id: entry.id,
        algorithm: Service::encode_algorithm(algorithm, entry.packing),
        options,
    };
    service.with_direct_only(is_direct_only)
}

/// Returns the settings of an adopted service. Durations and rates may be rounded. The engine's
/// first plan then writes the configured values again.
pub(super) fn service_settings(service: &Service) -> Settings {
    let reject_action = |drop| {
        if service.options.contains(drop) {
            RejectAction::Drop
        } else {
            RejectAction::Reset
        }
    };
    let limit = |count: u32| (count != 0).then_some(count);
    Settings {
        algorithm: match service.algorithm() {
            service::Algorithm::Maglev => Algorithm::Maglev,
            service::Algorithm::SourceHash => Algorithm::SourceHash,
            service::Algorithm::RoundRobin => Algorithm::RoundRobin,
            service::Algorithm::Random => Algorithm::Random,
            service::Algorithm::LeastConnections => Algorithm::LeastConnections,
            service::Algorithm::LeastLatency => Algorithm::LeastLatency,
        },
        affinity: limit(service.affinity_timeout)
            .map(|ticks| Duration::from_nanos(u64::from(ticks) * Tick::NANOSECONDS)),
        max_connections: limit(service.connections_max),
        on_no_target: reject_action(Options::DROP_NO_TARGET),
        on_full: reject_action(Options::DROP_FULL),
        queue: service.options.contains(Options::QUEUE),
        retries: service.options.retries() as u8,
        source: SourceLimits {
            rate: limit(service.source_interval_us).map(|interval| Rate {
                per_second: MICROSECONDS_PER_SECOND / interval,
                burst: service.source_burst,
            }),
            connections: limit(service.source_connections_max),
        },
        rules: service.options.restricts_clients().then(|| {
            if service.options.contains(Options::DENY_BY_DEFAULT) {
                Access::Deny
            } else {
                Access::Allow
            }
        }),
        allows_private: service.options.allows_private(),
        is_proxied: false,
        proxies_local_clients: service.options.contains(Options::PROXY_LOCAL_CLIENTS),
        is_direct_only: service.is_direct_only(),
        // This is in LEASE.
        needs_agent: false,
    }
}

/// Returns the timeouts in the format of the kernel's maps.
pub fn kernel_timeouts(timeouts: &lb_config::Timeouts) -> Timeouts {
    let lb_config::Timeouts {
        half_open,
        fin,
        reset,
        rest,
    } = *timeouts;
    Timeouts {
        fin: ticks(fin),
        rest: ticks(rest),
        reset: ticks(reset),
        half_open: ticks(half_open),
    }
}

/// Returns the duration in ticks, but at least 1, because 0 means no affinity or no timeout.
fn ticks(duration: Duration) -> u32 {
    let ticks = duration.as_nanos() / u128::from(Tick::NANOSECONDS);
    u32::try_from(ticks).unwrap_or(u32::MAX).max(1)
}

/// Returns a target in the format of the kernel's maps.
pub fn kernel_target<A: Address>(
    entry: &TargetEntry,
    server: A,
    vip: A,
    tunnel: A,
    first_snat: u16,
    snats: u16,
) -> Target<A> {
    Target {
        server,
        tunnel_source: tunnel,
        vip,
        hop: entry.next_hop.hop,
        connections_max: entry.max_connections.unwrap_or(0),
        port: Port::new(entry.server.port()),
        vip_port: Port::new(entry.listen.port()),
        service: entry.service,
        first_snat,
        snat_count: snats as u8,
        proxy_version: entry
            .send_proxy
            .map_or(0, |version| Version::from(version) as u8),
        weight: u16::try_from(entry.weight).unwrap_or(u16::MAX),
        mtu: entry.next_hop.mtu,
        mode: match entry.mode {
            Mode::Nat | Mode::Proxy | Mode::Http => target::Mode::Nat,
            Mode::Local => target::Mode::Local,
            Mode::Dsr => target::Mode::Dsr,
            Mode::Ipip => target::Mode::Ipip,
        } as u8,
        accepts_connections: u8::from(entry.accepts),
    }
}

pub(super) fn target_entry<A: Address>(target: &Target<A>, snat: A) -> TargetEntry {
    let mode = match target.mode() {
        target::Mode::Nat => Mode::Nat,
        target::Mode::Local => Mode::Local,
        target::Mode::Dsr => Mode::Dsr,
        target::Mode::Ipip => Mode::Ipip,
    };
    let used_snat = if mode == Mode::Nat {
        snat
    } else {
        target.tunnel_source
    };
    TargetEntry {
        service: target.service,
        listen: socket_address(target.vip, target.vip_port),
        server: socket_address(target.server, target.port),
        mode,
        send_proxy: target.proxy_version().map(|version| match version {
            Version::V1 => ProxyVersion::V1,
            Version::V2 => ProxyVersion::V2,
        }),
        weight: target.weight.into(),
        max_connections: (target.connections_max != 0).then_some(target.connections_max),
        accepts: target.accepts_connections != 0,
        next_hop: NextHop {
            hop: target.hop,
            mtu: target.mtu,
            snat: used_snat.into(),
            local: mode == Mode::Local,
        },
    }
}

/// Returns the service and the prefix of a rule.
pub fn rule_prefix<A: Address>(prefix: Prefix<A>, length: u32) -> Option<(ServiceId, IpNet)> {
    let bits = length.checked_sub(Prefix::<A>::key_bits(0))?;
    let network = IpNet::new(prefix.address().into(), u8::try_from(bits).ok()?).ok()?;
    Some((prefix.service(), network))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(settings: Settings) -> Settings {
        let entry = ServiceEntry {
            id: ServiceId(3),
            first_slot: 10,
            slots: 4,
            members: 2,
            packing: lb_common::tables::packed::Packing::for_targets(2),
            settings,
        };
        self::service_settings(&kernel_service(&entry))
    }

    #[test]
    fn settings_survive_a_round_trip() {
        let settings = Settings {
            algorithm: Algorithm::LeastLatency,
            affinity: None,
            max_connections: Some(7),
            on_no_target: RejectAction::Drop,
            on_full: RejectAction::Reset,
            queue: true,
            retries: 2,
            source: SourceLimits {
                rate: Some(Rate {
                    per_second: 100,
                    burst: 20,
                }),
                connections: Some(9),
            },
            rules: Some(Access::Deny),
            allows_private: false,
            is_proxied: false,
            proxies_local_clients: true,
            is_direct_only: true,
            needs_agent: false,
        };
        assert_eq!(round_trip(settings), settings);
        let private = Settings {
            allows_private: true,
            ..settings
        };
        assert_eq!(round_trip(private), private);
        assert_eq!(round_trip(Settings::default()), Settings::default());
        // The kernel does not know `first`, because the agent gives it one server at a time.
        for &algorithm in Algorithm::ALL
            .iter()
            .filter(|&&algorithm| algorithm != Algorithm::First)
        {
            let settings = Settings {
                algorithm,
                ..settings
            };
            assert_eq!(round_trip(settings), settings);
        }
    }

    #[test]
    fn a_short_duration_is_at_least_one_tick() {
        assert_eq!(ticks(Duration::from_nanos(1)), 1);
        assert_eq!(ticks(Duration::from_secs(3600)), 3_433_227);
    }
}
