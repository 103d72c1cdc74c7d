//! Receives the connections of the other balancer and adds them to the connection table.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use lb_common::tables::flow::{TargetVersion, Tick};
use lb_common::tables::replication::ReplicaMark;
use lb_kernel::clock;
use lb_kernel::flows::{ConnectionWriter, RejectedConnections, ReplicaProbes};
use tracing::{debug, info, warn};

use super::link::Link;
use super::listener::Stream;
use super::message::{self, Control, Hello, Message, Target};
use super::state::Completeness;
use super::ways::Host;
use super::{AcceptedTarget, PeerRequest, explain};

/// Time from the loss of the other balancer until its connections are probed. Busy clients
/// retransmit in this time, and their connections need no probe.
const PROBE_DELAY: Duration = Duration::from_secs(5);

pub(super) struct Receiver {
    link: Link,
    writer: ConnectionWriter,
    /// The targets of this balancer, by their ID on the other one.
    targets: BTreeMap<u16, TargetVersion>,
    /// Refused targets, by their ID on the other balancer, with the reason.
    refused: BTreeMap<u16, (Target, String)>,
    /// When the refused targets were last checked.
    last_refusal_check: Instant,
    /// Targets without a term, by their ID on the other balancer. Each entry stores the other
    /// balancer's description of the target, and [`AcceptedTarget::lost_lead_at`] when that
    /// description was first accepted. A later time means that this balancer has seen the server
    /// lose the lead, and the other balancer has not.
    first_accepted: BTreeMap<u16, (Target, Option<Instant>)>,
    probes: PendingProbes,
}

/// State of the probes that find out which replicated connections ended while the other balancer
/// was failing.
enum PendingProbes {
    None,
    /// The probes begin after this time, as soon as this balancer forwards packets. The number is the
    /// ID of the other balancer's table.
    After(Instant, u32),
    Started(ReplicaProbes),
}

impl Receiver {
    pub(super) fn new(link: Link, writer: ConnectionWriter) -> Self {
        Self {
            link,
            writer,
            targets: BTreeMap::new(),
            refused: BTreeMap::new(),
            last_refusal_check: Instant::now(),
            first_accepted: BTreeMap::new(),
            probes: PendingProbes::None,
        }
    }

    /// Receives connections until the agent stops. `greeted` yields the other balancer's
    /// connections to the port of this balancer.
    pub(super) fn run(mut self, greeted: &mpsc::Receiver<(Stream, Hello)>) {
        let peer = self.link.address();
        while let Some((stream, hello)) = self.wait_for_peer(greeted) {
            let text = format!(
                "balancer {peer} is connected and replicates its connections (lb {})",
                hello.release
            );
            info!("{text}");
            self.link.group.events.report_recovery(text);
            let Err(error) = self.receive(stream, &hello);
            if self.link.is_closed() {
                return;
            }
            let error = explain(&error);
            let text = format!(
                "balancer {peer} no longer replicates its connections ({error}); {} of them can \
                 continue here",
                self.link.sweep().replicated
            );
            let mut state = self.link.state();
            state.has_left = state
                .status
                .take()
                .is_some_and(|last| last.host == Host::default());
            state.received_until = None;
            (state.table, state.release, state.notice) = (None, None, None);
            state.is_synced = false;
            state.receive_error = Some(error);
            drop(state);
            self.link.group.known.record_loss();
            self.probes = PendingProbes::After(Instant::now() + PROBE_DELAY, hello.table);
            // This fails only if the agent is stopping.
            drop(self.link.tell(PeerRequest::Changed));
            warn!("{text}");
            self.link.group.events.report_problem(text);
        }
    }

    /// Waits for the next connection. If the other balancer has failed, probes the replicated
    /// connections while it waits, to find those that have ended.
    fn wait_for_peer(
        &mut self,
        greeted: &mpsc::Receiver<(Stream, Hello)>,
    ) -> Option<(Stream, Hello)> {
        while !matches!(self.probes, PendingProbes::None) {
            let pause = self.probe_connections().unwrap_or_else(|error| {
                debug!(%error, "cannot find connections that have ended");
                self.probes = PendingProbes::None;
                Duration::ZERO
            });
            match greeted.recv_timeout(pause) {
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                connection => return connection.ok(),
            }
        }
        greeted.recv().ok()
    }

    /// Sends the next ACKs to the clients and servers of replicated connections, if this balancer
    /// has taken over. Returns the time until the next call.
    fn probe_connections(&mut self) -> io::Result<Duration> {
        /// Time until the role of this balancer is checked again.
        const PAUSE: Duration = Duration::from_millis(100);
        /// Limits the ACKs to 100,000 per second.
        const PAUSE_PER_ACK: Duration = Duration::from_micros(10);
        match &mut self.probes {
            PendingProbes::None => {}
            PendingProbes::After(time, table) => {
                if Instant::now() >= *time && self.link.sweep().is_forwarding {
                    self.probes = PendingProbes::Started(ReplicaProbes::start(*table)?);
                }
            }
            PendingProbes::Started(probes) => match probes.step(&self.writer)? {
                Some(acks) => return Ok(PAUSE_PER_ACK * acks as u32),
                None => self.probes = PendingProbes::None,
            },
        }
        Ok(PAUSE)
    }

    /// Adds connections until the connection to the other balancer fails.
    fn receive(
        &mut self,
        mut stream: Stream,
        peer: &Hello,
    ) -> Result<std::convert::Infallible, io::Error> {
        let mut sync_start: Option<Tick> = None;
        let mut completeness = Completeness::default();
        let mut rejected = RejectedConnections::default();
        self.first_accepted.clear();
        self.link.state().table = Some(peer.table);
        self.link.state().release = Some(peer.release.clone());
        self.writer.update_addresses()?;
        loop {
            match message::read(&mut stream)? {
                Message::Connections(reports) => {
                    let mark = ReplicaMark {
                        origin: peer.table,
                        reported: clock::now(),
                        by_active: self.link.leads_to_active(),
                    };
                    completeness.record(mark.by_active);
                    let newly_rejected = self.writer.write(&reports, &self.targets, mark)?;
                    rejected += newly_rejected;
                    if sync_start.is_none() && newly_rejected != RejectedConnections::default() {
                        let reasons = rejected.reasons();
                        let mut state = self.link.state();
                        state.update_own_status(|status| status.rejected = reasons);
                    }
                }
                Message::Control(Control::SyncStart) => {
                    (sync_start, completeness) = (Some(clock::now()), Completeness::at_start());
                    rejected = RejectedConnections::default();
                    self.link.state().is_sync_current = true;
                    // The descriptions of all targets follow.
                    self.targets.clear();
                    self.refused.clear();
                    self.writer.update_addresses()?;
                }
                Message::Control(Control::Targets(targets)) => {
                    self.accept_targets(targets)?;
                }
                Message::Control(Control::SyncEnd {
                    has_all_connections,
                }) => {
                    if let Some(start) = sync_start.take() {
                        let is_complete = completeness.record(self.link.leads_to_active());
                        let removed = match has_all_connections && is_complete {
                            true => self.remove_ended(start)?,
                            false => 0,
                        };
                        let duration_ms = start.milliseconds_before(clock::now());
                        debug!(
                            duration_ms,
                            removed, "received all connections of the other balancer"
                        );
                        self.first_accepted.retain(|id, _| {
                            self.targets.contains_key(id) || self.refused.contains_key(id)
                        });
                        let mut state = self.link.state();
                        state.is_synced |= state.is_sync_current;
                        let reasons = rejected.reasons();
                        state.update_own_status(|status| status.rejected = reasons);
                    }
                }
                Message::Control(Control::Status(status)) => {
                    if status.needs_sync {
                        self.link.state().must_sync = true;
                    }
                    self.link.state().status = Some(status);
                    self.link.tell(PeerRequest::Changed)?;
                }
                Message::Control(Control::Notice(notice)) => {
                    self.link.state().notice = Some(Arc::new(notice));
                    self.link.tell(PeerRequest::Changed)?;
                }
                Message::Control(Control::Clock(clock)) => {
                    let mut state = self.link.state();
                    state.received_until = clock.complete_until;
                    state.confirmed_until = clock.received_until;
                    drop(state);
                    self.recheck_refused_targets()?;
                }
                Message::Control(Control::Hello(_)) | Message::Unknown => {}
            }
        }
    }

    /// Removes the connections that the full sync since `start` has left out. Returns their number.
    ///
    /// The reports for a refused target, such as a silent leader, were ignored. Its connections may
    /// still be open, and their idle clients need a reset when it is replaced.
    fn remove_ended(&self, start: Tick) -> io::Result<u64> {
        let accepted = BTreeSet::from_iter(self.targets.values().map(|version| version.target));
        let is_covered = |target| self.refused.is_empty() || accepted.contains(&target);
        self.writer.remove_unreported(start, &is_covered)
    }

    /// Checks again whether refused targets are accepted now, for example because their server is
    /// UP.
    fn recheck_refused_targets(&mut self) -> io::Result<()> {
        /// Time between two checks.
        const INTERVAL: Duration = Duration::from_millis(200);
        if self.refused.is_empty() || self.last_refusal_check.elapsed() < INTERVAL {
            return Ok(());
        }
        let refused = self.refused.values().map(|(target, _)| target.clone());
        let refused = refused.collect();
        self.accept_targets(refused)?;
        self.last_refusal_check = Instant::now();
        Ok(())
    }

    /// Looks up the local target for each of the other balancer's `targets`. If a target was
    /// refused before and is accepted now, asks the other balancer for its connections.
    fn accept_targets(&mut self, targets: Vec<Target>) -> io::Result<()> {
        let descriptions = targets.iter().map(|target| target.description.clone());
        let descriptions = descriptions.collect();
        let answers = self
            .link
            .ask(|answer| PeerRequest::Accept(descriptions, answer))?;
        let mut needs_sync = false;
        for (target, answer) in targets.into_iter().zip(answers) {
            let id = target.id;
            let version = answer.and_then(|accepted| match self.was_reset(&target, accepted) {
                true => Err("the other balancer saw the server lose the lead briefly".into()),
                false => Ok(accepted.version),
            });
            match version {
                Ok(version) => {
                    needs_sync |= self.refused.remove(&id).is_some();
                    self.targets.insert(id, version);
                }
                Err(reason) => {
                    self.targets.remove(&id);
                    self.refused.insert(id, (target, reason));
                }
            }
        }
        let refused = self.refused.iter();
        let refused = refused
            .map(|(&id, (_, reason))| (id, reason.clone()))
            .collect();
        self.link.state().set_refused(refused, needs_sync);
        Ok(())
    }

    /// Returns true if this balancer has reset the connections to a leader, and the other balancer
    /// has not. Always returns false for a leader that reports a term: if both balancers know the
    /// same term, the server has been the leader all along.
    fn was_reset(&mut self, target: &Target, accepted: AcceptedTarget) -> bool {
        if target.description.term.is_some() {
            return false;
        }
        if let Some((known, lost_lead_at)) = self.first_accepted.get(&target.id)
            && known == target
        {
            return accepted.lost_lead_at > *lost_lead_at;
        }
        let entry = (target.clone(), accepted.lost_lead_at);
        self.first_accepted.insert(target.id, entry);
        false
    }
}
