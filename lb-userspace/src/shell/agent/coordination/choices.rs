//! Finds the balancer that selects the server of a service with `algorithm = "first"`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use lb_config::ServiceName;
use lb_engine::{FirstChoice, PeerChoices};
use lb_host::process::clock::current_time;

use super::Coordination;
use crate::shell::agent::run::{Balancer, RunError};
use crate::shell::peers::Outlook;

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

type Choices = (
    BTreeMap<ServiceName, FirstChoice>,
    BTreeMap<ServiceName, u64>,
);

impl Balancer {
    /// Passes the choices of the other balancers to the engine. Returns this balancer's choices, and
    /// the shared time since which it has had each.
    pub(super) async fn agree_on_choices(
        &mut self,
        coordination: &mut Coordination,
        has_vip: bool,
    ) -> Result<Choices, RunError> {
        let clock = current_time();
        let mut choices = self.agent.first_choices();
        let old = std::mem::take(&mut coordination.choices_since);
        let shared_ms = coordination.saved.commands.shared_time_ms(clock);
        let mut since_ms = BTreeMap::new();
        for service in choices.keys() {
            // The shared time jumps when a balancer with a later clock connects, so it is not stored.
            let since = old.get(service).copied().unwrap_or(clock.uptime_ms);
            coordination.choices_since.insert(service.clone(), since);
            let shared = shared_ms.saturating_add_signed(since - clock.uptime_ms);
            since_ms.insert(service.clone(), shared);
        }
        let own_rank = |service: &ServiceName| {
            Some(rank(
                has_vip,
                *since_ms.get(service)?,
                coordination.own_address,
            ))
        };
        let reported = peer_choices(coordination.outlooks(clock.now), own_rank);
        if self.agent.set_peer_choices(reported) {
            let actions = self.agent.handle_all(clock.now, []);
            self.execute(actions).await?;
            choices = self.agent.first_choices();
        }
        Ok((choices, since_ms))
    }
}
