//! Messages about the other balancers.

use super::{Concern, important_concern, join_names, urgent_concern};
use crate::{Difference, Grade, LinkFailure, PeerStatus, Status};

/// The balancers notice a change at different times, so a shorter difference is normal.
const DIFFERENCE_MIN_MS: u64 = 3000;
/// keepalived needs less time to move the VIP.
const MOVE_MAX_MS: u64 = 5000;

impl Status {
    /// Returns a message if several balancers have the VIP, or none.
    fn misplaced_vip(&self) -> Option<Concern> {
        let own = self
            .standing
            .as_ref()
            .filter(|own| own.has_moving_vip && own.fitness_since_ms >= MOVE_MAX_MS)?;
        let mut holders = Vec::from_iter(own.fitness.has_vip.then(|| "this host".to_owned()));
        let mut knows_all = true;
        for peer in &self.peers {
            match &peer.report {
                Some(report)
                    if report.fitness.grade > Grade::Unreachable
                        && report.fitness_since_ms >= MOVE_MAX_MS =>
                {
                    holders.extend(report.fitness.has_vip.then(|| peer.address.to_string()));
                }
                Some(_) | None => knows_all = false,
            }
        }
        match holders.len() {
            0 if knows_all => Some(urgent_concern(
                "No balancer has the VIP.",
                "`systemctl status keepalived` shows whether keepalived runs, and what `lb ready` returns there.",
                "guides/high-availability.md#readiness-check",
            )),
            0 | 1 => None,
            _ => Some(important_concern(
                format!("Several balancers have the VIP: {}.", holders.join(", ")),
                "Let the firewalls admit VRRP (protocol 112), and compare the files of keepalived.",
                "reference/peers.md#firewalls-between-the-hosts",
            )),
        }
    }

    fn different_version(&self, peer: &PeerStatus) -> Option<Concern> {
        let (address, theirs, own) = (peer.address, peer.other_version.as_ref()?, &self.version);
        Some(important_concern(
            format!(
                "Balancer {address} runs lb {theirs}, and this one {own}, so their configurations are not compared."
            ),
            "Finish the upgrade on all balancers: see docs/guides/upgrade.md#several-balancers.",
            "guides/upgrade.md#several-balancers",
        ))
    }

    /// Returns the messages about all other balancers.
    pub(super) fn peer_concerns(&self) -> Vec<Concern> {
        let mut concerns = Vec::from_iter(self.misplaced_vip());
        for peer in &self.peers {
            let address = peer.address;
            concerns.extend(peer.problem.as_ref().map(|problem| {
                let what = format!(
                    "Connections are not replicated to {}: {problem}.",
                    self.name_peer(address)
                );
                let effect = match self.peers.iter().any(|other| other.connected) {
                    true => {
                        "Open connections would not survive a move of the VIPs to that balancer."
                    }
                    false => "Open connections would not survive a failure of this host.",
                };
                let fix = match peer.failure {
                    Some(LinkFailure::Blocked) => {
                        " If that host runs, allow TCP port 8405 and VRRP."
                    }
                    Some(LinkFailure::Unlisted) => " Add this host to peers.balancers there.",
                    None => "",
                };
                important_concern(
                    what,
                    format!("{effect}{fix}"),
                    "guides/high-availability.md#replicated-connections",
                )
            }));
            concerns.extend(
                self.different_version(peer)
                    .or_else(|| different_settings(peer)),
            );
            let Some(report) = &peer.report else {
                continue;
            };
            concerns.extend(lasting(&report.different_leaders).map(|difference| {
                let (pool, servers) = (&difference.name, describe(difference));
                important_concern(
                    format!("Balancer {address} sees a different leader of {pool}: {servers}."),
                    "Compare the checks in `lb status` on both hosts.",
                    "reference/leader-decision.md#several-balancers",
                )
            }));
            concerns.extend(lasting(&report.different_servers).map(|difference| {
                let (service, servers) = (&difference.name, describe(difference));
                important_concern(
                    format!(
                        "Balancer {address} would select a different server for {service}: {servers}."
                    ),
                    "Compare the checks and the overrides in `lb status` on both hosts.",
                    "reference/new-connections.md#active-passive-with-several-balancers",
                )
            }));
        }
        concerns
    }
}

fn different_settings(peer: &PeerStatus) -> Option<Concern> {
    let parts = peer.report.as_ref()?.different_settings.iter();
    let parts: Vec<&str> = parts.map(String::as_str).collect();
    (!parts.is_empty()).then(|| {
        let (address, parts) = (peer.address, join_names(&parts));
        important_concern(
            format!("Balancer {address} has a different configuration: {parts}."),
            "Copy one file to all balancers, and run `lb reload` on each. `lb check --print` shows \
             all settings.",
            "guides/changes.md#several-balancers",
        )
    })
}

/// Returns the differences that have lasted for longer than a moment.
pub fn lasting(differences: &[Difference]) -> impl Iterator<Item = &Difference> {
    let differences = differences.iter();
    differences.filter(|difference| difference.since_ms >= DIFFERENCE_MIN_MS)
}

fn describe(Difference { here, there, .. }: &Difference) -> String {
    let [here, there] = [here, there].map(|server| server.as_deref().unwrap_or("none"));
    format!("{there} there, {here} here")
}
