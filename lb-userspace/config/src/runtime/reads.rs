//! A service in the mode `http` can have another route for its reads. Tables and queues have one set of
//! targets for each address, so these reads get a service of their own. It has a multicast address, at
//! which nobody can listen, and a name like that of a further listener, so views show one service.
//! Only this file knows the two formats; other code asks for the [`ServiceKind`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::wildcards::wildcard_of;
use crate::base::name::ServiceName;
use crate::model::{
    AccessRules, Config, ConnectionAction, Mode, Route, Service, ServiceKind, ServiceLabel,
    SourceLimits,
};

impl Config {
    /// Returns the configuration with a service for each `reads` that differs from `route`. Wildcards must
    /// already be expanded.
    #[must_use]
    pub fn expand_reads(mut self) -> Self {
        let (mut taken, mut added) = (BTreeSet::new(), BTreeMap::new());
        for service in self.configured_services() {
            let Some(route) = service.separate_reads() else {
                continue;
            };
            let listen = match service.is_wildcard {
                true => wildcard_of(service.listen),
                false => service.listen,
            };
            let mut keys = (0..).map(|attempt| key_for_reads(listen, attempt));
            let reads = Service {
                name: name_for_reads(service),
                kind: ServiceKind::Reads,
                listen: keys.find(|&key| taken.insert(key)).unwrap_or(listen),
                is_wildcard: false,
                route,
                // A promotion must not end a stream.
                on_change: ConnectionAction::MoveIdle,
                // These apply to the client's connection.
                rules: AccessRules::default(),
                source: SourceLimits::default(),
                max_connections: None,
                accept_proxy: Vec::new(),
                tls: None,
                ..service.clone()
            };
            added.insert(reads.name.clone(), reads);
        }
        self.services.extend(added);
        self.hold_http_writes();
        self
    }

    /// Returns the entry with the targets for the reads of `listener`, or `None` if they use those of `listener`.
    pub fn reads_of(&self, listener: &Service) -> Option<&Service> {
        // Most services have no `reads`, and the lookup allocates a name.
        listener.separate_reads()?;
        self.services.get(&name_for_reads(listener))
    }

    /// Returns the services that accept connections: all except those of [`Self::expand_reads`].
    pub fn listening_services(&self) -> impl Iterator<Item = &Service> + Clone {
        self.services.values().filter(|it| !it.is_for_reads())
    }

    /// Gives the pause of a write service to the HTTP writes of its pool. Otherwise, they would go on
    /// during a switchover.
    fn hold_http_writes(&mut self) {
        let writes = |it: &Service| {
            matches!(it.route, Route::Leader | Route::LeaderFirst) && !it.is_for_reads()
        };
        let paused = self.services.values().filter(|it| writes(it));
        let paused = paused.filter_map(|it| {
            Some((
                it.pool.clone(),
                it.pause.filter(|pause| !pause.is_handover)?,
            ))
        });
        let pauses: BTreeMap<_, _> = paused.collect();
        for service in self.services.values_mut() {
            if service.mode == Mode::Http && writes(service) {
                service.pause = service.pause.or(pauses.get(&service.pool).copied());
            }
        }
    }
}

impl ServiceLabel {
    /// Returns the label for an entry that the configuration no longer has. The tables only store its `key`.
    pub fn of_removed(key: SocketAddr) -> Self {
        let is_for_reads = key.ip().is_multicast();
        let name = match is_for_reads {
            true => format!(":{}", key.port()).into(),
            false => key.to_string().into(),
        };
        Self { name, is_for_reads }
    }
}

fn name_for_reads(listener: &Service) -> ServiceName {
    format!("{}@reads", listener.name.without_address()).into()
}

/// The key depends on `listen` alone, so it stays the same in reloads and restarts.
fn key_for_reads(listen: SocketAddr, attempt: u32) -> SocketAddr {
    let address: IpAddr = match listen.ip() {
        IpAddr::V4(ip) => {
            Ipv4Addr::from_bits(0xe << 28 | ip.to_bits().wrapping_add(attempt) & u32::MAX >> 4)
                .into()
        }
        IpAddr::V6(ip) => {
            Ipv6Addr::from_bits(0xff << 120 | ip.to_bits().wrapping_add(attempt.into())).into()
        }
    };
    SocketAddr::new(address, listen.port())
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::model::Pause;

    fn parse(services: &[(&str, &str, &str)]) -> Config {
        let mut text = "pool.p = { system = 'raft', server = '10.0.0.1' }\n".to_owned();
        for (name, listen, keys) in services {
            text += &format!(
                "service.{name} = {{ listen = '{listen}', pool = 'p', route = 'leader'{keys} }}\n"
            );
        }
        let config = Config::parse(&text).unwrap();
        assert_eq!(
            Config::parse(&config.to_string()).unwrap().services,
            config.services
        );
        config
    }

    const SPREAD: &str = ", mode = 'http', reads = 'replicas-first'";

    #[test]
    fn each_service_gets_one_set_of_targets_for_its_reads() {
        let config = parse(&[
            ("all", "*:80", SPREAD),
            ("a", "10.0.0.9:81", SPREAD),
            ("b", "26.0.0.9:81", SPREAD),
            ("same", "10.0.0.9:82", ", mode = 'http', reads = 'leader'"),
        ]);
        let config = config
            .expand_wildcards(&["10.0.0.9".parse().unwrap()])
            .expand_reads();
        let reads = Vec::from_iter(config.services.values().filter(|it| it.is_for_reads()));
        let names = Vec::from_iter(reads.iter().map(|it| it.name.as_str()));
        assert_eq!(names, ["a@reads", "all@reads", "b@reads"]);
        assert_eq!(
            BTreeSet::from_iter(reads.iter().map(|it| it.listen)).len(),
            3
        );
        for service in reads {
            assert!(service.listen.ip().is_multicast() && service.vip().is_none());
            assert_eq!(service.on_change, ConnectionAction::MoveIdle);
        }
        let label = |name: &str| ServiceLabel {
            name: name.into(),
            is_for_reads: true,
        };
        let reads = config.reads_of(&config.services["all@127.0.0.1"]).unwrap();
        assert_eq!(reads.label(), label("all"));
        assert_eq!(ServiceLabel::of_removed(reads.listen), label(":80"));
        assert_eq!(config.reads_of(&config.services["same"]), None);
        assert_eq!(config.configured_services().count(), 4);
        assert_eq!(
            Vec::from_iter(config.wildcard_sockets()),
            ["0.0.0.0:80".parse().unwrap()]
        );
    }

    #[test]
    fn the_pause_of_a_write_service_holds_http_writes_but_no_reads() {
        let mut config = parse(&[("api", "10.0.0.9:80", SPREAD), ("write", "10.0.0.9:81", "")]);
        for is_handover in [false, true] {
            let (until, reset_at) = (Instant::now(), None);
            config.services.get_mut("write").unwrap().pause = Some(Pause {
                until,
                reset_at,
                is_handover,
            });
            let config = config.clone().expand_reads();
            assert_eq!(config.services["api"].pause.is_none(), is_handover);
            assert!(config.services["api@reads"].pause.is_none());
        }
    }
}
