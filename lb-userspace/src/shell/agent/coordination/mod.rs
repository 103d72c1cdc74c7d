//! Keeps the balancers of `[peers]` in agreement, through the notices that they exchange: ADR 49.
//!
//! `commands` applies the commands of operators, and `confirmations` answers them. `standing` rates
//! this balancer for `lb ready`. `choices` finds the balancer that selects the server of
//! `algorithm = "first"`. `peer` compares another balancer with this one.

mod choices;
mod commands;
mod confirmations;
mod peer;
mod standing;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use confirmations::PendingAnswer;
use lb_api::{DrainingTarget, PeerStatus, ServiceState, Standing};
use lb_common::tables::target::TargetId;
use lb_config::{Clock, CommandLog, Config, ServiceName};
use lb_host::process::clock::current_time;
use lb_host::process::state_file;
use peer::Peer;
use serde::{Deserialize, Serialize};
use standing::Rating;
use tracing::warn;

use crate::shell::agent::run::{Balancer, RunError};
use crate::shell::peers::{Notice, Outlook};

/// File name in the run directory.
pub(super) const FILE_NAME: &str = "peers.json";

/// An unchanged notice is published again after this time. That shows that the main loop runs, and
/// corrects the age of commands from a delayed notice.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);

/// What the next agent needs.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Saved {
    commands: CommandLog,
    /// See [`Standing::is_last`].
    is_last: bool,
}

/// The state of the agreement with the other balancers.
pub(crate) struct Coordination {
    path: PathBuf,
    own_address: IpAddr,
    saved: Saved,
    /// True if `saved` has changed since it was last written and published.
    has_news: bool,
    /// True if commands may fit the configuration that did not fit before, or the reverse.
    must_retry: bool,
    digests: Arc<BTreeMap<String, u64>>,
    peers: BTreeMap<IpAddr, Peer>,
    /// The links to the other balancers in the last round.
    links: Vec<PeerStatus>,
    rating: Rating,
    /// The monotonic time since which this balancer has had a choice for each service.
    choices_since: BTreeMap<ServiceName, i64>,
    answers: Vec<PendingAnswer>,
    published: Option<(Outlook, Instant)>,
}

impl Coordination {
    /// Loads the state of the previous agent. Returns `None` without `[peers]`. `is_adopted` is true if
    /// the connection table is that of the previous agent.
    pub(super) fn start(
        file: &Config,
        run_dir: &Path,
        links: Vec<PeerStatus>,
        is_adopted: bool,
    ) -> Option<Self> {
        let path = run_dir.join(FILE_NAME);
        let Some(peers) = &file.peers else {
            // The commands of this agent are not recorded, so an old log would undo them later.
            if let Err(error) = state_file::remove(&path) {
                warn!(path = %path.display(), %error, "cannot delete the saved commands");
            }
            return None;
        };
        let mut saved: Saved = state_file::load(&path);
        saved.commands.anchor(current_time());
        saved.is_last &= is_adopted;
        let mut balancers = peers.balancers.iter().copied();
        let own_address = balancers.find(|&own| links.iter().all(|link| link.address != own));
        Some(Self {
            path,
            own_address: own_address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
            rating: Rating::new(is_adopted, saved.is_last, Instant::now()),
            saved,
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
    pub(super) fn reconfigure(&mut self, file: Option<&Config>) {
        self.must_retry = true;
        if let Some(file) = file {
            self.digests = Arc::new(file.digests());
        }
    }

    /// Writes the state for the next agent.
    pub(super) fn save(&self) -> io::Result<()> {
        state_file::save_or_overwrite(&self.path, &self.saved)
    }

    /// Returns this balancer's standing, and the other balancers with their reports.
    pub(super) fn status(&self) -> (Standing, Vec<PeerStatus>) {
        let now = Instant::now();
        let mut links = self.links.clone();
        for link in &mut links {
            let peer = self.peers.get(&link.address);
            link.report = peer.map(|peer| peer.report(&self.saved.commands, &self.digests, now));
        }
        (self.rating.standing(now), links)
    }

    /// Returns the outlooks of the other balancers whose agents work.
    fn outlooks(&self, now: Instant) -> impl Iterator<Item = (IpAddr, &Outlook)> + Clone {
        let peers = self.peers.iter();
        peers.filter_map(move |(&address, peer)| Some((address, peer.outlook(now)?)))
    }

    /// Returns true if another balancer reports that it has a VIP.
    pub(super) fn has_peer_vip(&self, now: Instant) -> bool {
        let mut outlooks = self.outlooks(now);
        outlooks.any(|(_, outlook)| outlook.fitness.has_vip)
    }

    /// Reads the notices that have arrived since the last round.
    fn receive(&mut self, notices: Vec<(IpAddr, Option<Arc<Notice>>)>, clock: Clock) {
        let log = &mut self.saved.commands;
        self.has_news |= log.follow_system_time(clock);
        for (address, notice) in notices {
            let Some(notice) = notice else {
                self.peers.remove(&address);
                continue;
            };
            let peer = self.peers.entry(address).or_insert_with(|| {
                // The notice that this peer got when it connected may be a second old.
                self.published = None;
                Peer::new(clock.now)
            });
            if peer.receive(&notice, clock.now) && notice.outlook.is_some() {
                self.has_news |= log.follow_peer_time(notice.shared_time_ms, clock);
                self.has_news |= log.merge(&notice.commands, clock);
            }
        }
        if self.peers.len() == self.links.len() {
            let logs: Vec<_> = self.peers.values().map(Peer::commands).collect();
            self.has_news |= log.drop_refused(&logs);
        }
    }

    /// Saves the news. Returns the notice to publish, if one is due.
    fn next_notice(&mut self, outlook: Outlook, clock: Clock) -> Option<Notice> {
        let has_news = std::mem::take(&mut self.has_news);
        if has_news && let Err(error) = self.save() {
            warn!(%error, "cannot save the commands for the other balancers");
        }
        let is_current = |(published, at): &(Outlook, Instant)| {
            *published == outlook && clock.now < *at + PUBLISH_INTERVAL
        };
        if !has_news && self.published.as_ref().is_some_and(is_current) {
            return None;
        }
        self.published = Some((outlook.clone(), clock.now));
        // Saving can take a while, and the ages must be those at the time of sending.
        let (log, clock) = (&self.saved.commands, current_time());
        Some(Notice {
            shared_time_ms: log.shared_time_ms(clock),
            commands: log.report(clock),
            outlook: Some(outlook),
        })
    }
}

impl Balancer {
    /// Runs one round: reads the notices of the other balancers, acts on them, and publishes this
    /// balancer's notice. Must be called on each tick, and after each command or notice.
    ///
    /// # Errors
    /// A BPF map cannot be read or written.
    pub(super) async fn coordinate(&mut self) -> Result<(), RunError> {
        let Some(mut coordination) = self.coordination.take() else {
            return Ok(());
        };
        let result = self.run_round(&mut coordination).await;
        self.coordination = Some(coordination);
        result?;
        self.end_handover().await
    }

    async fn run_round(&mut self, coordination: &mut Coordination) -> Result<(), RunError> {
        // The links are read first. A peer that is synced has sent its notice before, so this
        // balancer is not ready before it has applied the commands.
        coordination.links = self.paths.peer_status();
        let notices = self.paths.peers().map(|link| link.notices());
        coordination.receive(notices.unwrap_or_default(), current_time());
        self.apply_commands(coordination).await?;

        let has_vip = self.has_vip();
        let (choices, choices_since_ms) = self.agree_on_choices(coordination, has_vip).await?;
        let clock = current_time();
        let outlook = Outlook {
            fitness: self.rate(coordination, has_vip, clock.now),
            paused: self.agent.services_in(ServiceState::Paused),
            draining: self.draining_targets(clock.now),
            digests: Arc::clone(&coordination.digests),
            leaders: self.agent.leaders(),
            choices,
            choices_since_ms,
        };
        for peer in coordination.peers.values_mut() {
            peer.compare(&outlook, clock.now);
        }
        let notice = coordination.next_notice(outlook, clock);
        if let Some((link, notice)) = self.paths.peers().zip(notice) {
            link.publish(notice);
        }
        coordination.send_answers(clock.now);
        Ok(())
    }

    /// Returns true if this host has an address that moves between the balancers.
    fn has_vip(&self) -> bool {
        let services = self.config.services.values();
        let mut vips: Vec<IpAddr> = services.filter_map(|service| service.vip()).collect();
        vips.retain(|vip| !vip.is_loopback());
        vips.dedup();
        if vips.is_empty() {
            vips.clone_from(&self.config.snat.addresses);
        }
        let nics = self.nics.borrow();
        vips.into_iter().any(|vip| nics.has_address(vip))
    }

    fn draining_targets(&self, now: Instant) -> Vec<DrainingTarget> {
        let mut draining = self.agent.draining(now);
        let last = draining.iter().map(|target| TargetId(target.id)).max();
        // If the counters cannot be read, all targets count until their deadline.
        if let Some(Ok(open)) = last.map(|last| self.paths.reader.open_connections(last)) {
            draining.retain(|target| open.get(target.id as usize).is_some_and(|&open| open > 0));
        }
        draining.into_iter().map(DrainingTarget::from).collect()
    }
}

#[cfg(test)]
mod tests;
