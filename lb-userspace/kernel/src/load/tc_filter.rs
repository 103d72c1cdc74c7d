//! Attaches a program as a TC filter, for kernels without tcx links (before Linux 6.6).
//!
//! A filter belongs to the NIC and cannot be pinned. Instead, a symbolic link in the directory of
//! pins marks our filter. This marker is created before the filter, and removed after it. The
//! filter keeps running when its agent dies, and the next agent replaces its program atomically.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use aya::programs::ProgramFd;
use futures_util::TryStreamExt as _;
use lb_host::network::dump;
use lb_host::network::next_hops::connect;
use rtnetlink::Handle;
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcHandle, TcHeader, TcMessage,
    TcOption,
};
use tracing::warn;

use super::attach::AttachPoint;
use super::interface_claim::InterfaceClaim;
use super::pin_directory::network_namespace_id;
use super::{Interface, OpenError};

/// Default priority of our filters ("lb" in ASCII), which no other program should use. Priorities
/// chosen by the kernel start at 49152 and therefore come later. If another filter has a lower
/// number, our filter gets the next lower number, so that it runs first.
const PRIORITY: u16 = 0x6c62;

/// Handle of our filter within its priority.
const FILTER_HANDLE: u32 = 1;
/// Handle of a filter for the firewall, which can have the same direction as our other filter.
const FIREWALL_HANDLE: u32 = 2;

/// The queueing discipline (qdisc) that filters are attached to.
const CLSACT: &str = "clsact";

/// Name of the symbolic link that stores the network namespace of the filters. The name of a NIC
/// does not identify its namespace.
const NAMESPACE_MARKER: &str = "netns";

/// The direction of the packets that a filter sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TcDirection {
    /// Incoming packets.
    Ingress,
    /// Outgoing packets.
    Egress,
}

impl TcDirection {
    pub(super) const BOTH: [Self; 2] = [Self::Ingress, Self::Egress];

    const fn parent(self) -> TcHandle {
        let minor = match self {
            Self::Ingress => TcHandle::MIN_INGRESS,
            Self::Egress => TcHandle::MIN_EGRESS,
        };
        TcHandle::new(TcHandle::CLSACT.major, minor)
    }
}

impl fmt::Display for TcDirection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        })
    }
}

/// Our filter on a NIC, and the symbolic link that marks it.
#[derive(Debug)]
pub(super) struct TcFilter {
    interface: String,
    direction: TcDirection,
    priority: u16,
    marker: PathBuf,
}

impl TcFilter {
    /// Returns the filter for `interface` with this `marker`. Does not attach it.
    pub(super) fn new(interface: &Interface, direction: TcDirection, marker: &Path) -> Self {
        Self {
            interface: interface.name.clone(),
            direction,
            priority: PRIORITY,
            marker: marker.to_owned(),
        }
    }

    /// Reads the marker at `path`. Returns `None` if `path` is a pinned link or does not exist.
    pub(super) fn from_marker(path: &Path) -> Option<Self> {
        let text = fs::read_link(path).ok()?;
        let mut parts = text.to_str()?.split('/');
        let (interface, direction) = (parts.next()?, parts.next()?);
        let has_this_name = |known: &TcDirection| known.to_string() == direction;
        let priority = parts.next().map(str::parse).transpose().ok()?;
        Some(Self {
            interface: interface.to_owned(),
            direction: TcDirection::BOTH.into_iter().find(has_this_name)?,
            priority: priority.unwrap_or(PRIORITY),
            marker: path.to_owned(),
        })
    }

    /// Returns true if the filter is in another network namespace than this process. If no
    /// namespace is stored, the filter is assumed to be in this namespace.
    pub(super) fn is_in_other_namespace(&self) -> bool {
        let marked_namespace = fs::read_link(self.marker.with_file_name(NAMESPACE_MARKER));
        match (marked_namespace, network_namespace_id()) {
            (Ok(marked), Ok(own)) => marked.as_os_str() != own.to_string().as_str(),
            _ => false,
        }
    }

    /// Attaches `program` under `name`. Replaces the filter of a dead agent, even if that filter
    /// has no marker.
    pub(super) async fn attach(
        mut self,
        name: &str,
        program: &ProgramFd,
        interface_claim: &InterfaceClaim,
    ) -> Result<(), OpenError> {
        let old_filter = Self::from_marker(&self.marker);
        let result = self.install(old_filter.as_ref(), name, program, interface_claim);
        let result = result.await;
        if result.is_err() {
            // Restore the previous marker.
            let _ = match old_filter {
                Some(old_filter) => old_filter.write_marker(),
                None => fs::remove_file(&self.marker),
            };
        }
        result.map_err(|source| match source.raw_os_error() {
            Some(libc::EEXIST) => OpenError::ServedElsewhere {
                interface: self.interface,
                kind: "TC",
            },
            Some(libc::EPERM) => OpenError::MissingPrivilege,
            _ => OpenError::Filter {
                interface: self.interface,
                direction: self.direction,
                source,
            },
        })
    }

    /// Attaches `program` in front of all other filters, because each of them may end the
    /// processing of a packet. Then removes the filter `old_filter`, if it had another priority.
    async fn install(
        &mut self,
        old_filter: Option<&Self>,
        name: &str,
        program: &ProgramFd,
        interface_claim: &InterfaceClaim,
    ) -> io::Result<()> {
        let handle = connect()?;
        self.add_qdisc(&handle).await?;
        let own_priority = old_filter.map_or(PRIORITY, |old_filter| old_filter.priority);
        let mut other_priorities = self.priorities(&handle, self.direction).await?;
        other_priorities.remove(&own_priority);
        let other_priority = other_priorities.first().copied();
        self.priority = priority_before(own_priority, other_priority);
        if let Some(other_priority) =
            other_priority.filter(|other_priority| *other_priority < self.priority)
        {
            let Self {
                interface,
                direction,
                ..
            } = self;
            warn!(
                interface,
                side = %direction,
                priority = other_priority,
                "another TC filter runs before lb, and packets that this filter accepts or drops \
                 never reach lb; give that filter a larger priority number"
            );
        }
        self.write_marker()?;
        let keeps_priority =
            old_filter.is_some_and(|old_filter| old_filter.priority == self.priority);
        let replace = keeps_priority || interface_claim.is_exclusive();
        self.add(&handle, name, program, replace).await?;
        let Some(old_filter) = old_filter.filter(|_| !keeps_priority) else {
            return Ok(());
        };
        let result = old_filter.delete(&handle).await;
        if result.is_err() {
            // Remove the new filter again. The caller restores the marker of the old filter, so
            // nothing would remove the new filter later.
            self.delete(&handle).await?;
        }
        result
    }

    /// Writes the markers for the filter and its network namespace.
    fn write_marker(&self) -> io::Result<()> {
        let Self {
            interface,
            direction,
            priority,
            marker,
        } = self;
        let text = match *priority {
            PRIORITY => format!("{interface}/{direction}"),
            other => format!("{interface}/{direction}/{other}"),
        };
        let own_namespace = network_namespace_id()?.to_string();
        for (text, marker) in [
            (own_namespace, marker.with_file_name(NAMESPACE_MARKER)),
            (text, marker.clone()),
        ] {
            let temporary_marker = marker.with_file_name("note");
            let _ = fs::remove_file(&temporary_marker);
            symlink(text, &temporary_marker)?;
            fs::rename(&temporary_marker, marker)?;
        }
        Ok(())
    }

    async fn add(
        &self,
        handle: &Handle,
        name: &str,
        program: &ProgramFd,
        replace: bool,
    ) -> io::Result<()> {
        let options = [
            TcFilterBpfOption::ProgFd(program.as_fd().as_raw_fd() as u32),
            TcFilterBpfOption::ProgName(name.to_owned()),
            TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
        ];
        let options = options.into_iter().map(TcOption::Bpf).collect();
        let message = self.filter_message([TcAttribute::Options(options)])?;
        let message = RouteNetlinkMessage::NewFilter(message);
        // With NLM_F_EXCL, the request fails if the filter exists.
        let exclusive = if replace { 0 } else { NLM_F_EXCL };
        request(handle, message, NLM_F_CREATE | exclusive).await
    }

    /// Adds the clsact qdisc to the NIC if it is missing. In that case a marker is written, so that
    /// [`Self::detach`] removes the qdisc.
    async fn add_qdisc(&self, handle: &Handle) -> io::Result<()> {
        let message = clsact_message(self.index()?);
        let message = RouteNetlinkMessage::NewQdisc(message);
        match request(handle, message, NLM_F_CREATE | NLM_F_EXCL).await {
            Ok(()) => match symlink(&self.interface, self.qdisc_marker()) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
                _ => Ok(()),
            },
            Err(error) if error.raw_os_error() == Some(libc::EEXIST) => {
                self.check_egress_support(handle).await
            }
            Err(error) => Err(error),
        }
    }

    /// Returns an error if the NIC has the older qdisc `ingress` instead of `clsact` and the filter
    /// is for egress. The filter would then see incoming instead of outgoing packets.
    async fn check_egress_support(&self, handle: &Handle) -> io::Result<()> {
        let index = self.index()?;
        let mut qdiscs = std::pin::pin!(dump::readable(handle.qdisc().dump().execute()));
        while let Some(qdisc) = qdiscs.try_next().await.map_err(io::Error::other)? {
            let is_ingress_only = qdisc
                .attributes
                .iter()
                .any(|attribute| matches!(attribute, TcAttribute::Kind(kind) if kind == "ingress"));
            if qdisc.header.index == index
                && is_ingress_only
                && self.direction == TcDirection::Egress
            {
                let interface = &self.interface;
                return Err(io::Error::other(format!(
                    "{interface} has the qdisc \"ingress\", which does not support egress; \
                     replace it with \"{CLSACT}\""
                )));
            }
        }
        Ok(())
    }

    /// Detaches the filter and removes its marker. Also removes the qdisc if lb added it and it has
    /// no other filters.
    pub(super) async fn remove(self) -> io::Result<()> {
        // If the NIC is gone, so is the filter.
        if self.index().is_ok() {
            self.detach().await?;
        }
        fs::remove_file(&self.marker)
    }

    async fn detach(&self) -> io::Result<()> {
        let handle = connect()?;
        self.delete(&handle).await?;
        let marker = self.qdisc_marker();
        if fs::read_link(&marker).is_err() || self.has_other_filters(&handle).await? {
            return Ok(());
        }
        let message = RouteNetlinkMessage::DelQdisc(clsact_message(self.index()?));
        ignore_missing(request(&handle, message, 0).await)?;
        fs::remove_file(marker)
    }

    async fn delete(&self, handle: &Handle) -> io::Result<()> {
        let message = RouteNetlinkMessage::DelFilter(self.filter_message([])?);
        ignore_missing(request(handle, message, 0).await)
    }

    /// Returns true if the NIC has filters, in any direction.
    async fn has_other_filters(&self, handle: &Handle) -> io::Result<bool> {
        for direction in TcDirection::BOTH {
            if !self.priorities(handle, direction).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the priorities of the filters in one direction.
    async fn priorities(
        &self,
        handle: &Handle,
        direction: TcDirection,
    ) -> io::Result<BTreeSet<u16>> {
        let filters = handle
            .traffic_filter()
            .dump()
            .dev(self.index()?.cast_unsigned());
        let filters = filters.map_err(io::Error::other)?;
        let filters = match direction {
            TcDirection::Ingress => filters.parent_ingress(),
            TcDirection::Egress => filters.parent_egress(),
        };
        let priority = |filter: TcMessage| (filter.header.info >> 16) as u16;
        let priorities = dump::readable(filters.execute()).map_ok(priority);
        priorities.try_collect().await.map_err(io::Error::other)
    }

    fn filter_message(
        &self,
        extra: impl IntoIterator<Item = TcAttribute>,
    ) -> io::Result<TcMessage> {
        let every_protocol = (libc::ETH_P_ALL as u16).to_be();
        let mut header = TcHeader::default();
        header.index = self.index()?;
        header.handle = self.handle().into();
        header.parent = self.direction.parent();
        header.info = u32::from(self.priority) << 16 | u32::from(every_protocol);
        let kind = TcAttribute::Kind(TcFilterBpf::KIND.to_owned());
        let attributes = [kind].into_iter().chain(extra).collect();
        Ok(TcMessage::from_parts(header, attributes))
    }

    fn handle(&self) -> u32 {
        let points = [AttachPoint::FirewallIngress, AttachPoint::FirewallEgress];
        match points.iter().any(|point| point.has_link(&self.marker)) {
            true => FIREWALL_HANDLE,
            false => FILTER_HANDLE,
        }
    }

    fn index(&self) -> io::Result<i32> {
        let index = nix::net::if_::if_nametoindex(self.interface.as_str())?;
        i32::try_from(index).map_err(io::Error::other)
    }

    /// Returns the path of the marker for a qdisc that lb added.
    fn qdisc_marker(&self) -> PathBuf {
        let name = super::pin_name(&self.interface);
        self.marker.with_file_name(format!("{CLSACT}-{name}"))
    }
}

/// Returns a priority for our filter that comes before `other_priority`. Keeps `own_priority` if it
/// already comes first, or if no lower number is free.
const fn priority_before(own_priority: u16, other_priority: Option<u16>) -> u16 {
    match other_priority {
        Some(other_priority) if other_priority < own_priority && other_priority > 1 => {
            other_priority - 1
        }
        _ => own_priority,
    }
}

/// Returns the message that describes the clsact qdisc of a NIC.
fn clsact_message(index: i32) -> TcMessage {
    let mut header = TcHeader::default();
    header.index = index;
    header.handle = TcHandle::new(TcHandle::CLSACT.major, 0);
    header.parent = TcHandle::CLSACT;
    TcMessage::from_parts(header, vec![TcAttribute::Kind(CLSACT.to_owned())])
}

/// Ignores the error of a removal if the object was already removed. The kernel returns ENOENT in
/// this case, or EINVAL if the qdisc is gone, too.
fn ignore_missing(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINVAL)) => Ok(()),
        other => other,
    }
}

/// Sends a request to the kernel and waits for the acknowledgment.
async fn request(handle: &Handle, message: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
    let mut request = NetlinkMessage::from(message);
    request.header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;
    let mut answers = handle.request(request).map_err(io::Error::other)?;
    while let Some(answer) = answers.try_next().await.map_err(io::Error::other)? {
        if let NetlinkPayload::Error(error) = answer.payload
            && !error.is_ack()
        {
            return Err(error.to_io());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_filter_comes_first_if_a_priority_is_free() {
        assert_eq!(priority_before(PRIORITY, None), PRIORITY);
        assert_eq!(priority_before(PRIORITY, Some(49152)), PRIORITY);
        assert_eq!(priority_before(PRIORITY, Some(10)), 9);
        assert_eq!(priority_before(9, Some(10)), 9);
        assert_eq!(priority_before(9, Some(2)), 1);
        assert_eq!(priority_before(PRIORITY, Some(1)), PRIORITY);
    }

    #[test]
    fn a_marker_stores_a_non_default_priority() {
        let pins = tempfile::tempdir().unwrap();
        for priority in [PRIORITY, 9] {
            let filter = TcFilter {
                interface: "eth0.7".to_owned(),
                direction: TcDirection::Egress,
                priority,
                marker: pins.path().join("link"),
            };
            filter.write_marker().unwrap();
            let parsed = TcFilter::from_marker(&filter.marker).unwrap();
            assert_eq!(format!("{parsed:?}"), format!("{filter:?}"));
            assert!(!parsed.is_in_other_namespace());
        }
        // The first release wrote markers without a priority.
        let old_marker = pins.path().join("first");
        symlink("eth0/ingress", &old_marker).unwrap();
        assert_eq!(
            TcFilter::from_marker(&old_marker).unwrap().priority,
            PRIORITY
        );
    }
}
