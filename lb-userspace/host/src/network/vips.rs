//! Adds missing VIPs to the NIC, announces them to the network, and removes them at the end.
//!
//! Addresses that the host already has are not changed, and a VIP waits while another host has it.
//! With `vips = "external"`, another program manages the VIPs, so nothing is added or announced.
//!
//! VIPs may get lost, for example when a network manager restarts, a link goes down or a NIC is
//! recreated. The kernel then sends a notification, and a task adds them again.

mod address;
mod conflicts;
mod frame;
mod probe;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

pub use address::addresses;
use conflicts::Conflicts;
use ipnet::IpNet;
use lb_common::wire::addr::Mac;
use lb_engine::{NicVips, UnconfiguredVips};
use rtnetlink::{Handle, MulticastGroup};
use rustix::thread::{CapabilitySet, capabilities};
use tokio::sync::{Mutex, MutexGuard, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::network::frame_socket::{Frame, FrameSocket};
use crate::network::interface::Interface;
use crate::network::next_hops::{LinkState, NetlinkChanges, connect, explain_down, read_link};
use crate::process::host_events::HostEvents;

/// Time between two checks of the VIPs if no notification arrives.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Delay after a notification, so that other programs can finish their changes. Also limits how
/// often we add an address that another program keeps removing.
const CHANGE_DELAY: Duration = Duration::from_millis(200);

/// The VIPs of an agent.
#[derive(Debug)]
pub struct VipManager {
    vips: Arc<Mutex<Vips>>,
    problems: watch::Receiver<Vec<String>>,
    /// The task that keeps the VIPs on the NIC. It is aborted when the set is dropped.
    task: JoinSet<()>,
}

impl VipManager {
    /// Starts the task that keeps the VIPs on the first of `interfaces` that exists. There are no
    /// VIPs until the first [`update`](Self::update).
    ///
    /// # Errors
    /// Netlink or a packet socket is not available.
    pub fn start(interfaces: Vec<Interface>, events: HostEvents) -> io::Result<Self> {
        let (problem_sender, problems) = watch::channel(Vec::new());
        let vips = Arc::new(Mutex::new(Vips {
            handle: connect()?,
            interfaces,
            events,
            link: None,
            socket: FrameSocket::open()?,
            wanted: BTreeSet::new(),
            added: BTreeSet::new(),
            announced: BTreeSet::new(),
            conflicts: Conflicts::default(),
            schedule: AnnouncementSchedule::default(),
            problems: problem_sender,
        }));
        let changes = NetlinkChanges::subscribe(&[
            MulticastGroup::Link,
            MulticastGroup::Ipv4Ifaddr,
            MulticastGroup::Ipv6Ifaddr,
        ])?;
        let mut task = JoinSet::new();
        task.spawn(refresh_vips(Arc::clone(&vips), changes));
        Ok(Self {
            vips,
            problems,
            task,
        })
    }

    /// Adds missing VIPs to the NIC and announces them. From then on, VIPs that get lost are added
    /// again. Other VIPs that an agent has added are removed or kept, depending on
    /// [`NicVips::unconfigured`].
    pub async fn update(&self, nic_vips: &NicVips) {
        let mut vips = self.vips.lock().await;
        vips.wanted.clone_from(&nic_vips.wanted);
        vips.refresh().await;
        match nic_vips.unconfigured {
            UnconfiguredVips::Remove => {
                drop(vips.remove(|vip| !nic_vips.wanted.contains(&vip)).await)
            }
            UnconfiguredVips::Keep => {}
        }
    }

    /// Adds each of the `wanted` VIPs to the NIC, unless this host or another one has it.
    ///
    /// # Errors
    /// The kernel rejected an address. Other addresses may have been added.
    pub async fn add_missing(&self, wanted: &BTreeSet<IpAddr>) -> io::Result<()> {
        let missing = self.vips.lock().await.add_missing(wanted).await;
        for (vip, obstacle) in missing.map_err(io::Error::other)? {
            if let Obstacle::Rejected(why) = obstacle {
                return Err(io::Error::other(format!("{vip}: {why}")));
            }
        }
        Ok(())
    }

    /// Returns the problems on this host that prevent clients from reaching the VIPs, one sentence
    /// each.
    pub fn problems(&self) -> Vec<String> {
        self.problems.borrow().clone()
    }

    /// Removes all VIPs that an agent has added to the NIC, and returns them.
    pub async fn remove_all(mut self) -> Vec<IpAddr> {
        self.stop_task().await.remove(|_| true).await
    }

    /// Removes the VIPs that this agent has added. VIPs that earlier agents have added are kept.
    pub async fn remove_added(mut self) {
        let vips = self.stop_task().await;
        vips.remove(|vip| vips.added.contains(&vip)).await;
    }

    /// Ends the task between two checks. While an abandoned listing is in progress, the kernel
    /// rejects the next one on the same socket with EBUSY.
    async fn stop_task(&mut self) -> MutexGuard<'_, Vips> {
        let vips = self.vips.lock().await;
        self.task.shutdown().await;
        vips
    }
}

/// Checks the VIPs after each notification, and regularly.
async fn refresh_vips(vips: Arc<Mutex<Vips>>, mut changes: NetlinkChanges) {
    loop {
        tokio::select! {
            () = sleep(REFRESH_INTERVAL) => {}
            () = changes.wait() => sleep(CHANGE_DELAY).await,
        }
        vips.lock().await.refresh().await;
    }
}

/// Why a VIP is not on the NIC.
#[derive(Debug)]
enum Obstacle {
    /// No probe can be sent, because the link is down.
    NoLink,
    /// Another host has the address, or may have it.
    InUse(String),
    /// The kernel has rejected the address.
    Rejected(String),
}

#[derive(Debug)]
struct Vips {
    handle: Handle,
    /// The NICs that may have the VIPs.
    interfaces: Vec<Interface>,
    events: HostEvents,
    /// The state of the NIC at the last check.
    link: Option<LinkState>,
    socket: FrameSocket,
    /// The VIPs that belong on the NIC.
    wanted: BTreeSet<IpAddr>,
    /// The VIPs that this agent has added.
    added: BTreeSet<IpAddr>,
    /// The VIPs that were announced.
    announced: BTreeSet<IpAddr>,
    conflicts: Conflicts,
    schedule: AnnouncementSchedule,
    problems: watch::Sender<Vec<String>>,
}

impl Vips {
    /// Returns the NIC for the VIPs: the first one that exists.
    fn interface(&self) -> Interface {
        let mut interfaces = self.interfaces.iter();
        let present = interfaces.find(|interface| !interface.is_gone());
        present.unwrap_or(&self.interfaces[0]).clone()
    }

    /// Adds missing VIPs to the NIC, and announces the VIPs if necessary.
    async fn refresh(&mut self) {
        self.interfaces.iter_mut().for_each(Interface::follow);
        let interface = self.interface();
        let link = read_link(&self.handle, interface.index).await;
        let link = link.unwrap_or_default();
        let previous = std::mem::replace(&mut self.link, link);
        let reachable_mac = self.link.as_ref().and_then(LinkState::reachable_mac);
        let has_new_mac = reachable_mac != previous.as_ref().and_then(LinkState::reachable_mac);

        let wanted = self.wanted.clone();
        let missing = match self.add_missing(&wanted).await {
            Ok(missing) => missing,
            // It is unknown whether the VIPs are on the NIC, so keep the list of problems. The next
            // check tries again.
            Err(error) => return warn!(%error, "cannot read the host's addresses"),
        };
        let present = wanted.into_iter().filter(|vip| !missing.contains_key(vip));
        let present: BTreeSet<IpAddr> = present.collect();
        if has_new_mac || !present.is_subset(&self.announced) {
            self.schedule = AnnouncementSchedule::start(Instant::now());
        }
        if let Some(mac) = reachable_mac
            && self.schedule.take_due(Instant::now())
        {
            self.announce(interface.index, mac, &present);
        }
        self.announced = present;
        self.report_problems(&missing);
    }

    /// Adds each of the `wanted` VIPs to the NIC, unless the host already has it. Returns the VIPs
    /// that are still missing.
    ///
    /// While the first NIC is missing, another NIC gets the VIPs. When the first NIC is back, they
    /// are added to it, too: for IPv6, the host only answers neighbour solicitations on the NIC
    /// with the address.
    async fn add_missing(
        &mut self,
        wanted: &BTreeSet<IpAddr>,
    ) -> Result<BTreeMap<IpAddr, Obstacle>, rtnetlink::Error> {
        let assigned = addresses(&self.handle, None).await?;
        let Interface { name, index } = self.interface();
        let other_nics: Vec<u32> = self
            .interfaces
            .iter()
            .map(|other| other.index)
            .filter(|other| *other != index)
            .collect();
        let (mut absent, mut moved) = (BTreeSet::new(), BTreeSet::new());
        for &vip in wanted {
            let existing = assigned.iter().filter(|existing| existing.address == vip);
            let (on_other_nics, kept): (Vec<_>, Vec<_>) = existing.partition(|existing| {
                existing.is_added_by_lb && other_nics.contains(&existing.message.header.index)
            });
            match (kept.is_empty(), on_other_nics.is_empty()) {
                (true, true) => absent.insert(vip),
                (true, false) => moved.insert(vip),
                (false, _) => continue,
            };
        }
        let mut missing = self.probe(&absent).await?;
        for &vip in absent.union(&moved) {
            if missing.contains_key(&vip) {
                continue;
            }
            let interface = &name;
            if let Err(error) = address::add(&self.handle, index, vip).await {
                missing.insert(vip, Obstacle::Rejected(self.explain_add_error(vip, &error)));
                continue;
            }
            self.added.insert(vip);
            if self.announced.remove(&vip) && absent.contains(&vip) {
                warn!(%vip, interface, "the VIP was removed from the interface; it is added again");
                self.events.report_recovery(format!(
                    "the VIP {vip} was removed from {name}, and is added again"
                ));
            } else {
                info!(%vip, interface, "added the VIP");
            }
        }
        Ok(missing)
    }

    /// Probes for `vips`, and returns those that must not be added now.
    async fn probe(
        &mut self,
        vips: &BTreeSet<IpAddr>,
    ) -> Result<BTreeMap<IpAddr, Obstacle>, rtnetlink::Error> {
        if vips.is_empty() {
            return Ok(BTreeMap::new());
        }
        let Interface { name, index } = self.interface();
        // A link without Ethernet addresses has no ARP.
        let link = read_link(&self.handle, index).await?;
        let Some(link) = link.filter(|link| link.mac.is_some()) else {
            return Ok(BTreeMap::new());
        };
        let Some(mac) = link.reachable_mac() else {
            return Ok(vips.iter().map(|&vip| (vip, Obstacle::NoLink)).collect());
        };
        let probed = self
            .conflicts
            .probe(&self.handle, (index, mac), vips.clone())
            .await;
        let obstacles = vips.iter().filter_map(|&vip| {
            let why = match &probed {
                Err(error) => format!("cannot find out whether another host has it: {error}"),
                Ok(()) => format!(
                    "another host, {}, answers for it; remove the address there, or change `listen`. \
                     If that is proxy ARP or a switch's cache, add the VIP by hand: \
                     `ip address add {} dev {name}`",
                    self.conflicts.owner(vip)?,
                    IpNet::from(vip)
                ),
            };
            Some((vip, Obstacle::InUse(why)))
        });
        Ok(obstacles.collect())
    }

    /// Explains why `vip` cannot be added, and how to fix it.
    fn explain_add_error(&self, vip: IpAddr, error: &rtnetlink::Error) -> String {
        // In the name of a sysctl, the dot in the name of a VLAN interface is written as a slash.
        let sysctl_name = self.interface().name.replace('.', "/");
        match error {
            rtnetlink::Error::NetlinkError(error)
                if vip.is_ipv6() && error.code == -libc::EACCES =>
            {
                format!(
                    "IPv6 is disabled there; enable it with `sysctl \
                     net.ipv6.conf.{sysctl_name}.disable_ipv6=0`"
                )
            }
            other => other.to_string(),
        }
    }

    /// Announces VIPs to the network.
    fn announce(&self, nic: u32, mac: Mac, vips: &BTreeSet<IpAddr>) {
        for &vip in vips {
            let bytes = match vip {
                IpAddr::V4(vip) => frame::gratuitous_arp(mac, vip),
                IpAddr::V6(vip) => frame::neighbour_advertisement(mac, vip),
            };
            if let Err((_, error)) = self.socket.send(&[Frame {
                ifindex: nic,
                bytes,
            }]) {
                warn!(%vip, %error, "cannot announce the VIP");
            }
        }
    }

    /// Logs problems that prevent clients from reaching the VIPs, if they have changed.
    fn report_problems(&self, missing: &BTreeMap<IpAddr, Obstacle>) {
        let name = self.interface().name;
        let link = explain_down(&name, self.link.as_ref());
        let missing = missing.iter().filter_map(|(vip, obstacle)| match obstacle {
            Obstacle::NoLink => None,
            Obstacle::InUse(why) | Obstacle::Rejected(why) => {
                Some(format!("the VIP {vip} is not on {name}: {why}"))
            }
        });
        let problems: Vec<String> = link.into_iter().chain(missing).collect();
        self.problems.send_if_modified(|reported| {
            for problem in problems
                .iter()
                .filter(|problem| !reported.contains(problem))
            {
                warn!("clients cannot reach the VIPs: {problem}");
            }
            if problems.is_empty() && !reported.is_empty() {
                info!("clients can reach the VIPs again");
            }
            let has_changed = *reported != problems;
            *reported = problems;
            has_changed
        });
    }

    /// Removes the addresses that an agent has added, if `should_remove` returns true for them.
    async fn remove(&self, should_remove: impl Fn(IpAddr) -> bool) -> Vec<IpAddr> {
        let mut removed = Vec::new();
        let assigned = match addresses(&self.handle, None).await {
            Ok(assigned) => assigned,
            Err(error) => {
                warn!(%error, "cannot find the VIPs to remove");
                return removed;
            }
        };
        let is_ours = |index| self.interfaces.iter().any(|i| i.index == index);
        for assigned in assigned {
            if !assigned.is_added_by_lb
                || !is_ours(assigned.message.header.index)
                || !should_remove(assigned.address)
            {
                continue;
            }
            let vip = assigned.address;
            match self.handle.address().del(assigned.message).execute().await {
                Ok(()) => {
                    info!(%vip, "removed the VIP");
                    removed.push(vip);
                }
                Err(error) => warn!(%vip, %error, "cannot remove the VIP"),
            }
        }
        removed
    }
}

/// When to announce the VIPs. Announcements are repeated, because they are not acknowledged, and a
/// switch may not forward packets for half a minute after a link came up (spanning tree).
#[derive(Debug, Default)]
struct AnnouncementSchedule {
    /// When the next announcement is due, and the pause after it.
    next: Option<(Instant, Duration)>,
}

impl AnnouncementSchedule {
    const FIRST_PAUSE: Duration = Duration::from_secs(1);
    const LONGEST_PAUSE: Duration = Duration::from_secs(32);

    const fn start(now: Instant) -> Self {
        Self {
            next: Some((now, Self::FIRST_PAUSE)),
        }
    }

    /// Returns true if an announcement is due, and schedules the next one.
    fn take_due(&mut self, now: Instant) -> bool {
        let Some((due, pause)) = self.next.filter(|(due, _)| *due <= now) else {
            return false;
        };
        self.next = (pause <= Self::LONGEST_PAUSE).then(|| (due + pause, pause * 2));
        true
    }
}

/// Returns true if this process may add and announce VIPs.
pub fn may_add_vips() -> bool {
    let required = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW;
    capabilities(None).is_ok_and(|own| own.effective.contains(required))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announcements_are_repeated_for_a_minute_with_growing_pauses() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut schedule = AnnouncementSchedule::start(start);
        let sent_at = (0..300).filter(|&second| schedule.take_due(at(second)));
        assert_eq!(sent_at.collect::<Vec<_>>(), [0, 1, 3, 7, 15, 31, 63]);
        assert!(!AnnouncementSchedule::default().take_due(start));
    }
}
