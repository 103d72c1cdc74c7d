//! Connection limits per client address on a server, such as ZooKeeper's `maxClientCnxns`.
//!
//! Without `snat.addresses`, checks and client connections come from the same address. If many
//! clients are connected, the server may reject the checks and look as if it were down.

use lb_config::{Mode, PoolName, ServerName};

use crate::agent::Agent;
use crate::event::{CheckReport, Outcome};

/// Smallest limit per address that a server is likely to have. With fewer client connections, there
/// is no hint.
const SMALLEST_LIMIT: u64 = 10;

impl Agent {
    /// If a limit per client address may be the reason for a failed check, adds a hint to its
    /// report.
    pub(crate) fn add_limit_hint(
        &self,
        pool: &PoolName,
        server: &ServerName,
        report: &mut CheckReport,
    ) {
        if report.outcome == Outcome::Closed
            && let Some(clients) = self.clients_with_check_address(pool, server)
            && clients >= SMALLEST_LIMIT
        {
            report.detail += &format!(
                "; {clients} client connections have the same source address as the checks: if the \
                 server limits connections per address, set another address in [snat]"
            );
        }
    }

    /// Returns the number of client connections that come to the server from the same address as
    /// its checks. Returns `None` if clients and checks use different addresses or ports.
    fn clients_with_check_address(&self, pool: &PoolName, name: &ServerName) -> Option<u64> {
        let mut members = self.pools.get(pool)?.members.iter();
        let server = &members.find(|member| member.server.name == *name)?.server;
        let check_source = self.paths.next_hop(server.address.ip())?.snat;
        let addresses = &self.config.snat.addresses;
        let mut addresses = addresses
            .iter()
            .filter(|address| address.is_ipv4() == check_source.is_ipv4());
        let is_separate = addresses.clone().next().is_some()
            && !addresses.any(|address| *address == check_source);
        if is_separate || server.check_address != server.address {
            return None;
        }
        let targets = self.installed.targets.iter();
        let targets = targets
            .filter(|(_, target)| target.server == server.address && target.mode == Mode::Nat);
        Some(targets.map(|(&id, _)| self.draining.connections(id)).sum())
    }
}
