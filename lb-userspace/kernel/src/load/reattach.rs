//! Keeps the data path pinned and attached while the agent runs.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use lb_api::{Concern, Urgency};
use lb_host::process::host_events::HostEvents;
use tracing::{info, warn};

use super::attach::{AttachContext, attach_at, has_pin, remove_link};
use super::bpf_link::Link;
use super::bpffs::{create_directory, is_locked, lock_pins, mount_bpffs};
use super::pinned_objects::PinnedObjects;
use super::{Datapath, Interface, OpenError};

/// The agent ends after all NICs have been missing for this time. A recreated NIC is back much
/// sooner.
const INTERFACE_GONE_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause between attempts to restore missing pins, or to attach to a NIC.
const PIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the programs are attached to a NIC.
#[derive(Debug)]
pub(super) enum NicState {
    /// The programs are attached to the NIC with this index.
    Attached(u32),
    /// The NIC does not exist.
    Missing,
    /// The programs cannot be attached.
    Failed { why: String, since: Instant },
}

impl NicState {
    /// Returns the state after the start.
    pub(super) const fn after_start(interface: &Interface) -> Self {
        match interface.index {
            Interface::MISSING => Self::Missing,
            index => Self::Attached(index),
        }
    }
}

/// Returns true if the link at `pin` has been detached from its NIC. Waits for the RTNL lock.
fn lacks_nic(pin: &Path) -> bool {
    let attachment = Link::from_pin(pin).and_then(|link| link.attachment());
    attachment.is_ok_and(|attachment| attachment.nic.is_none())
}

impl Datapath {
    /// Opens everything that is pinned now, so that it can be pinned again.
    pub(super) fn open_pinned_objects(&mut self) {
        match PinnedObjects::open(&self.pins, &self.ebpf) {
            Ok(objects) => self.pinned_objects = objects,
            Err(error) => warn!(%error, "cannot open the pinned maps and links"),
        }
    }

    /// Restores pins that were removed. The data path works without them, because the agent has
    /// its own handles, but the next agent could not adopt it.
    pub(super) fn restore_pins(&mut self, events: &HostEvents) {
        if self.pinned_objects.are_all_pinned(&self.pins)
            || self
                .last_pin_failure
                .is_some_and(|since| since.elapsed() < PIN_RETRY_INTERVAL)
        {
            return;
        }
        let path = self.pins.display().to_string();
        match self.pin_missing_objects() {
            Ok(()) => {
                warn!(path, "the pins were removed, and are restored");
                events
                    .report_recovery(format!("the pins in {path} were removed, and are restored"));
                self.last_pin_failure = None;
            }
            Err(error) => {
                if self.last_pin_failure.replace(Instant::now()).is_none() {
                    let error = format!("{:#}", anyhow::Error::from(error));
                    warn!(
                        path,
                        error, "the pins were removed: the next agent cannot take over connections"
                    );
                }
            }
        }
    }

    fn pin_missing_objects(&mut self) -> Result<(), OpenError> {
        let bpffs = self.pins.parent().and_then(Path::parent);
        bpffs.map_or(Ok(()), mount_bpffs)?;
        create_directory(&self.pins)?;
        let failed = OpenError::pin_directory(&self.pins);
        if !is_locked(&self.pins, &self.lock).map_err(failed)? {
            self.lock = lock_pins(&self.pins, &self.name)?;
        }
        self.pinned_objects
            .restore_missing(&self.ebpf)
            .map_err(failed)
    }

    /// Attaches the programs again to NICs that were recreated, and to NICs from which another
    /// program has detached them. Also restores missing pins. A missing NIC does not affect the
    /// other NICs.
    ///
    /// # Errors
    /// [`OpenError::InterfaceGone`] if all NICs have been missing for too long.
    pub async fn reattach_if_needed(&mut self, events: &HostEvents) -> Result<(), OpenError> {
        self.restore_pins(events);
        self.interfaces.iter_mut().for_each(Interface::follow);
        match self.interfaces.first() {
            Some(first) if self.interfaces.iter().all(Interface::is_gone) => {
                let since = *self.interface_gone_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= INTERFACE_GONE_TIMEOUT {
                    return Err(OpenError::InterfaceGone(first.name.clone()));
                }
            }
            _ => self.interface_gone_since = None,
        }
        let may_be_detached = self.link_check.take_loss();
        for index in 0..self.interfaces.len() {
            self.update_nic(index, may_be_detached, events).await;
        }
        if self.link_check.is_due() {
            let nics = self.interfaces.iter().zip(&self.nics);
            let attached = nics.filter(|(_, state)| matches!(state, NicState::Attached(_)));
            let pins = Vec::from_iter(attached.flat_map(|(nic, _)| self.link_pins(nic)));
            let is_lost = pins.iter().any(|pin| self.is_lost(pin));
            self.link_check
                .start(move || is_lost || pins.iter().any(|pin| lacks_nic(pin)));
        }
        Ok(())
    }

    /// Updates the state of the NIC at this position, and attaches the programs if necessary.
    async fn update_nic(&mut self, position: usize, checks_links: bool, events: &HostEvents) {
        let interface = self.interfaces[position].clone();
        let name = &interface.name;
        let state = &mut self.nics[position];
        if interface.is_gone() {
            if !matches!(state, NicState::Missing) {
                *state = NicState::Missing;
                if self.optional_interfaces.contains(name) {
                    info!(interface = name, "the interface is gone");
                } else {
                    warn!(interface = name, "the interface is gone");
                    events.report_problem(format!("the interface {name} is gone"));
                }
            }
            return;
        }
        let what = match state {
            NicState::Attached(index) if *index != interface.index => "the interface was recreated",
            NicState::Attached(_) => {
                if !checks_links || !self.is_detached(&interface) {
                    return;
                }
                "another program has detached lb from the interface"
            }
            NicState::Failed { since, .. } if since.elapsed() < PIN_RETRY_INTERVAL => return,
            NicState::Failed { .. } => "a retry has succeeded",
            NicState::Missing => "the interface has appeared",
        };
        self.nics[position] = match self.attach_to(&interface).await {
            Ok(()) => {
                self.open_pinned_objects();
                warn!(interface = name, "{what}, the data path is attached again");
                events.report_recovery(format!("{what}: lb is attached to {name} again"));
                NicState::Attached(interface.index)
            }
            Err(error) => self.report_failure(position, error, events),
        };
    }

    /// Replaces the programs on the NICs by those that were loaded last. If that fails on a NIC, its
    /// old programs are detached, because they would use outdated tables. Attaching is then retried.
    pub(super) async fn replace_on_nics(&mut self, events: &HostEvents) {
        for position in 0..self.interfaces.len() {
            let interface = self.interfaces[position].clone();
            if interface.is_gone() {
                continue;
            }
            let Err(error) = self.attach_to(&interface).await else {
                continue;
            };
            for attach_point in &self.attach_points {
                // The link may not exist, or may be dead already.
                let _ = remove_link(&attach_point.pin(&self.pins, &interface)).await;
            }
            self.nics[position] = self.report_failure(position, error, events);
        }
    }

    /// Reports that the programs cannot be attached to the NIC at this position, and returns its new
    /// state.
    fn report_failure(&self, position: usize, error: OpenError, events: &HostEvents) -> NicState {
        let name = &self.interfaces[position].name;
        let why = format!("{:#}", anyhow::Error::from(error));
        if !matches!(self.nics[position], NicState::Failed { .. }) {
            warn!(
                interface = name,
                error = why,
                "cannot attach to the interface"
            );
            events.report_problem(format!("cannot attach to {name}: {why}"));
        }
        NicState::Failed {
            why,
            since: Instant::now(),
        }
    }

    /// Returns true if a program is no longer attached to the NIC.
    fn is_detached(&self, interface: &Interface) -> bool {
        self.link_pins(interface)
            .any(|pin| self.is_lost(&pin) || lacks_nic(&pin))
    }

    fn link_pins(&self, interface: &Interface) -> impl Iterator<Item = PathBuf> {
        let attach_points = self.attach_points.iter();
        attach_points.map(|attach_point| attach_point.pin(&self.pins, interface))
    }

    /// Returns true if a pin was removed before the agent had opened it, which has ended its link.
    fn is_lost(&self, pin: &Path) -> bool {
        !self.pinned_objects.contains(pin) && !has_pin(pin)
    }

    async fn attach_to(&mut self, interface: &Interface) -> Result<(), OpenError> {
        let context = AttachContext {
            interfaces: std::slice::from_ref(interface),
            pins: &self.pins,
            interface_claim: &self.interface_claim,
            cgroup: self.cgroup.as_ref(),
        };
        for &attach_point in &self.attach_points {
            attach_at(&mut self.ebpf, attach_point, context).await?;
        }
        Ok(())
    }

    /// Returns messages about NICs to which lb is not attached. Returns an empty list unless lb is
    /// attached to at least one NIC.
    #[must_use]
    pub fn concerns(&self) -> Vec<Concern> {
        let states = || self.interfaces.iter().zip(&self.nics);
        if !states().any(|(_, state)| matches!(state, NicState::Attached(_))) {
            return Vec::new();
        }
        let concerns = states().filter_map(|(Interface { name, .. }, state)| {
            let (what, mend) = match state {
                NicState::Attached(_) => return None,
                NicState::Missing if self.optional_interfaces.contains(name) => return None,
                NicState::Missing => (
                    format!("The network interface {name} is missing."),
                    "Clients and servers behind it cannot be reached until it is back.".to_owned(),
                ),
                NicState::Failed { why, .. } => (
                    format!("lb cannot attach to the network interface {name}."),
                    format!("The reason is: {why}."),
                ),
            };
            Some(Concern {
                urgency: Urgency::Soon,
                what,
                mend,
                manual: "reference/networks.md#several-interfaces".to_owned(),
            })
        });
        concerns.collect()
    }
}
