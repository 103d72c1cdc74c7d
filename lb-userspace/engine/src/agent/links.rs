//! Network interfaces of this host that are down, so that their servers cannot be checked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_config::{PoolName, ServerName};

use crate::agent::Agent;
use crate::event::{CheckReport, Outcome};

/// How long checks may stay without an answer after an interface has come back. The kernel has
/// forgotten its neighbours, and only repeats its request for their addresses once a second.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// An interface that cannot send packets, or that could not until a moment ago.
#[derive(Clone, Debug)]
pub(crate) struct DownLink {
    why: String,
    /// When the interface came back. `None` while it is down.
    returned: Option<Instant>,
}

impl DownLink {
    fn is_usable_at(&self, time: Instant) -> bool {
        self.returned
            .is_some_and(|returned| time >= returned + SETTLE_TIME)
    }
}

impl Agent {
    /// Records which interfaces are down now, and why.
    pub(crate) fn set_down_links(&mut self, now: Instant, down: BTreeMap<u32, String>) {
        let links = Arc::make_mut(&mut self.down_links);
        links.retain(|_, link| !link.is_usable_at(now));
        for link in links.values_mut().filter(|link| link.returned.is_none()) {
            link.why = "the interface has only just come back".to_owned();
            link.returned = Some(now);
        }
        let returned = None;
        let down = down.into_iter();
        links.extend(down.map(|(index, why)| (index, DownLink { why, returned })));
    }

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
            && let Some(why) = self.why_link_is_down(pool, server, report.began)
        {
            report.outcome = Outcome::NotChecked;
            report.detail.clone_from(why);
        }
    }

    /// Returns why the interface towards a server was down for a check that `began` then, or `None`
    /// if it was not. If an interface is set down, its routes are gone. So a server without a route
    /// is assumed to be behind the first interface that is down.
    fn why_link_is_down(
        &self,
        pool: &PoolName,
        server: &ServerName,
        began: Instant,
    ) -> Option<&String> {
        let pool = self.pools.get(pool)?;
        let address = pool.members[pool.index_of(server)?].server.address.ip();
        let links = self.down_links.iter();
        let mut links = links.filter(|(_, link)| !link.is_usable_at(began));
        let (_, link) = match self.paths.next_hop(address) {
            Some(next_hop) if next_hop.local => None,
            Some(next_hop) => links.find(|(index, _)| **index == next_hop.hop.ifindex),
            None => links.next(),
        }?;
        Some(&link.why)
    }
}
