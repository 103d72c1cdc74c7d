//! Network interfaces of this host that are down, so that their servers cannot be checked.

use lb_config::{PoolName, ServerName};

use crate::agent::Agent;
use crate::event::{CheckReport, Outcome};

impl Agent {
    /// If a check got no answer because the interface towards the server is down, changes its result
    /// to [`Outcome::NotChecked`].
    pub(crate) fn attribute_to_link(
        &self,
        pool: &PoolName,
        server: &ServerName,
        report: &mut CheckReport,
    ) {
        let got_no_answer = matches!(
            report.outcome,
            Outcome::ConnectFailed
                | Outcome::ConnectTimeout
                | Outcome::ServicePortTimeout
                | Outcome::TlsTimeout
                | Outcome::AnswerTimeout
        );
        if got_no_answer
            && !self.down_links.is_empty()
            && let Some(why) = self.why_link_is_down(pool, server)
        {
            report.outcome = Outcome::NotChecked;
            report.detail.clone_from(why);
        }
    }

    /// Returns why the interface towards a server is down, or `None` if it is not. If an interface
    /// is set down, its routes are gone. So a server without a route is assumed to be behind the
    /// first interface that is down.
    fn why_link_is_down(&self, pool: &PoolName, server: &ServerName) -> Option<&String> {
        let pool = self.pools.get(pool)?;
        let address = pool.members[pool.index_of(server)?].server.address.ip();
        match self.next_hop(address) {
            Some(next_hop) if next_hop.local => None,
            Some(next_hop) => self.down_links.get(&next_hop.hop.ifindex),
            None => self.down_links.values().next(),
        }
    }
}
