//! Finds the balancer that selects the server of a service with `algorithm = "first"`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use lb_config::{Clock, ServiceName};

use super::{Coordination, Outlook};
use crate::PeerChoices;

/// The balancer with the lowest rank decides: one with the VIP, then the one that has had a server
/// for the longest time. So a balancer that returns never moves the clients of the others.
pub(super) type Rank = (bool, u64, IpAddr);

pub(super) const fn rank(has_vip: bool, since_ms: u64, address: IpAddr) -> Rank {
    (!has_vip, since_ms, address)
}

/// Returns what the other balancers report for each service. `own_rank` is `None` if this balancer
/// has no choice for the service.
pub(super) fn peer_choices<'a>(
    outlooks: impl Iterator<Item = (IpAddr, &'a Outlook)>,
    own_rank: impl Fn(&ServiceName) -> Option<Rank>,
) -> BTreeMap<ServiceName, PeerChoices> {
    let mut found: BTreeMap<&ServiceName, (Option<Rank>, PeerChoices)> = BTreeMap::new();
    for (address, outlook) in outlooks {
        for (service, choice) in &outlook.choices {
            let since_ms = outlook.choices_since_ms.get(service).copied();
            let rank = rank(
                outlook.fitness.has_vip,
                since_ms.unwrap_or(u64::MAX),
                address,
            );
            let entry = found.entry(service);
            let (best, choices) = entry.or_insert_with(|| (own_rank(service), Default::default()));
            choices.down.extend(&choice.down);
            if best.is_none_or(|best| rank < best) {
                (*best, choices.decided) = (Some(rank), Some(choice.server));
            }
        }
    }
    let found = found.into_iter();
    found
        .map(|(service, (_, choices))| (service.clone(), choices))
        .collect()
}

impl Coordination {
    /// Returns what the other balancers report. This balancer has a choice for each of `services`.
    pub(crate) fn agree_on_choices(
        &mut self,
        services: impl Iterator<Item = ServiceName>,
        has_vip: bool,
        clock: Clock,
    ) -> BTreeMap<ServiceName, PeerChoices> {
        let old = std::mem::take(&mut self.choices_since);
        for service in services {
            let since = old.get(&service).copied().unwrap_or(clock.uptime_ms);
            self.choices_since.insert(service, since);
        }
        let since_ms = self.choices_since_ms(clock);
        let own_rank = |service: &_| Some(rank(has_vip, *since_ms.get(service)?, self.own_address));
        peer_choices(self.outlooks(clock.now), own_rank)
    }

    /// Returns the shared time since which this balancer has had each choice. The shared time jumps
    /// when a balancer with a later clock connects, so it is not stored.
    pub(crate) fn choices_since_ms(&self, clock: Clock) -> BTreeMap<ServiceName, u64> {
        let shared_ms = self.saved.commands.shared_time_ms(clock);
        let shared = |since: i64| shared_ms.saturating_add_signed(since - clock.uptime_ms);
        let services = self.choices_since.iter();
        services
            .map(|(service, &since)| (service.clone(), shared(since)))
            .collect()
    }
}
