//! Keeps the balancers of `[peers]` in agreement, through the notices that they exchange: ADR 49.
//!
//! `confirmations` follows the commands of operators. `readiness` has the rules of `lb ready`, and
//! `standing` the history that they need.
//! `choices` finds the balancer that selects the server of `algorithm = "first"`. `peer` compares
//! another balancer with this one, and `coverage` their services.

mod choices;
mod confirmations;
mod coverage;
mod notice;
mod peer;
mod readiness;
mod standing;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use confirmations::PendingAnswer;
pub use confirmations::RequestId;
use lb_api::{PeerStatus, Standing};
use lb_config::{Clock, CommandLog, Config, DueCommand, PoolName, ReportedCommand, ServiceName};
pub use notice::{Notice, Outlook};
use peer::Peer;
pub use readiness::why_not_ready;
use serde::{Deserialize, Serialize};
pub use standing::HostHealth;
use standing::Rating;

use crate::Leader;

/// The last notice of each other balancer, or `None` if it is not connected.
pub type Notices = Vec<(IpAddr, Option<Arc<Notice>>)>;

/// An unchanged notice is published again after this time. That shows that the main loop runs, and
/// corrects the age of commands from a delayed notice.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);

/// What the next agent needs.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Saved {
    pub(crate) commands: CommandLog,
    /// See [`Standing::is_last`].
    is_last: bool,
}

/// The state of the agreement with the other balancers.
#[derive(Debug)]
pub(crate) struct Coordination {
    own_address: IpAddr,
    balancers: Vec<IpAddr>,
    pub(crate) saved: Saved,
    /// True if `saved` has changed since it was last written and published.
    pub(crate) has_news: bool,
    /// True if commands may fit the configuration that did not fit before, or the reverse.
    pub(crate) must_retry: bool,
    pub(crate) digests: Arc<BTreeMap<String, u64>>,
    peers: BTreeMap<IpAddr, Peer>,
    /// The links to the other balancers in the last round.
    links: Vec<PeerStatus>,
    rating: Rating,
    coverage: coverage::Coverage,
    /// The monotonic time since which this balancer has had a choice for each service.
    choices_since: BTreeMap<ServiceName, i64>,
    answers: Vec<PendingAnswer>,
    published: Option<(Outlook, Instant)>,
}

fn own_address(balancers: &[IpAddr], links: &[PeerStatus]) -> IpAddr {
    let own = balancers
        .iter()
        .find(|&&own| links.iter().all(|link| link.address != own));
    own.copied().unwrap_or(Ipv4Addr::UNSPECIFIED.into())
}

impl Coordination {
    /// Returns `None` without `[peers]`. `is_adopted` is true if the connection table is that of the
    /// previous agent.
    pub(crate) fn start(
        file: &Config,
        mut saved: Saved,
        links: Vec<PeerStatus>,
        is_adopted: bool,
        clock: Clock,
    ) -> Option<Self> {
        let peers = file.peers.as_ref()?;
        saved.commands.anchor(clock);
        saved.is_last &= is_adopted;
        Some(Self {
            own_address: own_address(&peers.balancers, &links),
            balancers: peers.balancers.clone(),
            rating: Rating::new(is_adopted, saved.is_last, clock.now),
            saved,
            coverage: coverage::Coverage::default(),
            has_news: false,
            must_retry: true,
            digests: Arc::new(file.digests()),
            peers: BTreeMap::new(),
            links,
            choices_since: BTreeMap::new(),
            answers: Vec::new(),
            published: None,
        })
    }

    /// Must be called when the configured servers or services change. `file` is the configuration
    /// file, if it is new.
    pub(crate) fn reconfigure(&mut self, file: Option<&Config>) {
        self.must_retry = true;
        if let Some(file) = file {
            self.digests = Arc::new(file.digests());
            self.balancers = file
                .peers
                .iter()
                .flat_map(|peers| peers.balancers.clone())
                .collect();
        }
    }

    /// Returns this balancer's standing, and the other balancers with their reports.
    pub(crate) fn status(&self, now: Instant) -> (Standing, Vec<PeerStatus>) {
        let mut links = self.links.clone();
        for link in &mut links {
            let peer = self.peers.get(&link.address);
            // The digests also cover the defaults and the form of the keys, which a release can change.
            let digests = link.other_version.is_none().then_some(&*self.digests);
            link.report = peer.map(|peer| peer.report(&self.saved.commands, digests, now));
        }
        (self.rating.standing(now), links)
    }

    /// Returns the outlooks of the other balancers whose agents work.
    fn outlooks(&self, now: Instant) -> impl Iterator<Item = (IpAddr, &Outlook)> + Clone {
        let peers = self.peers.iter();
        peers.filter_map(move |(&address, peer)| Some((address, peer.outlook(now)?)))
    }

    pub(crate) fn outlook_of(&self, peer: IpAddr, now: Instant) -> Option<&Outlook> {
        self.peers.get(&peer)?.outlook(now)
    }

    /// Returns true if another balancer reports that it has a VIP.
    pub(crate) fn has_peer_vip(&self, now: Instant) -> bool {
        let mut outlooks = self.outlooks(now);
        outlooks.any(|(_, outlook)| outlook.fitness.has_vip)
    }

    /// Returns the VIPs that the other balancers have.
    pub(crate) fn peer_vips(&self, now: Instant) -> impl Iterator<Item = IpAddr> {
        let outlooks = self.outlooks(now);
        outlooks.flat_map(|(_, outlook)| &outlook.vips).copied()
    }

    /// Reads the notices that have arrived since the last round. Returns the balancers that have
    /// sent one, hang or have left.
    pub(crate) fn receive(
        &mut self,
        links: Vec<PeerStatus>,
        notices: Notices,
        clock: Clock,
    ) -> Vec<IpAddr> {
        // A reload can change the balancers.
        let removed = self
            .peers
            .extract_if(.., |peer, _| notices.iter().all(|(other, _)| other != peer));
        let mut changed: Vec<_> = removed.map(|(address, _)| address).collect();
        self.own_address = own_address(&self.balancers, &links);
        self.links = links;
        let log = &mut self.saved.commands;
        self.has_news |= log.follow_system_time(clock);
        for (address, notice) in notices {
            let Some(notice) = notice else {
                changed.extend(self.peers.remove(&address).map(|_| address));
                continue;
            };
            let peer = self.peers.entry(address).or_insert_with(|| {
                // The notice that this peer got when it connected may be a second old.
                self.published = None;
                Peer::new(clock.now)
            });
            let is_new = peer.receive(&notice, clock.now);
            if is_new || peer.outlook(clock.now).is_none() {
                changed.push(address);
            }
            if is_new && notice.outlook.is_some() {
                self.has_news |= log.follow_peer_time(notice.shared_time_ms, clock);
                self.has_news |= log.merge(&notice.commands, clock);
            }
        }
        if self.peers.len() == self.links.len() {
            let logs: Vec<_> = self.peers.values().map(Peer::commands).collect();
            self.has_news |= log.drop_refused(&logs);
        }
        changed
    }

    /// Returns the leaders of `pool` on the balancers that have applied a command.
    pub(crate) fn leaders_after(
        &self,
        due: &DueCommand,
        pool: &PoolName,
        now: Instant,
    ) -> Vec<Leader> {
        let leaders = self.peers.values().filter_map(|peer| {
            ReportedCommand::result(peer.commands(), due.stamp, &due.command)?.ok()?;
            peer.outlook(now)?.leaders.get(pool)?.clone()
        });
        leaders.collect()
    }

    /// Compares this balancer's `outlook` with the other balancers. Returns the notice to publish,
    /// if one is due. The news must have been saved.
    pub(crate) fn next_notice(&mut self, outlook: Outlook, clock: Clock) -> Option<Notice> {
        for peer in self.peers.values_mut() {
            peer.compare(&outlook, clock.now);
        }
        let is_current = |(published, at): &(Outlook, Instant)| {
            *published == outlook && clock.now < *at + PUBLISH_INTERVAL
        };
        if !std::mem::take(&mut self.has_news) && self.published.as_ref().is_some_and(is_current) {
            return None;
        }
        self.published = Some((outlook.clone(), clock.now));
        let log = &self.saved.commands;
        Some(Notice {
            shared_time_ms: log.shared_time_ms(clock),
            commands: log.report(clock),
            outlook: Some(outlook),
        })
    }
}

#[cfg(test)]
mod tests;
