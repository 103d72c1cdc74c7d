//! Attaches programs to the NICs: replaces the programs in pinned links, or creates new links.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use aya::Ebpf;
use aya::programs::links::{FdLink, PinnedLink};
use aya::programs::tc::{SchedClassifierLink, TcAttach};
use aya::programs::xdp::XdpLink;
use aya::programs::{LinkOrder, ProgramError, SchedClassifier, TcAttachType, Xdp, XdpMode};
use lb_config::Hook;
use tracing::{info, warn};

use super::bpf_link::{Link, pin_link, pins_with_prefix, tcx_programs};
use super::interface_claim::InterfaceClaim;
use super::tc_filter::{TcDirection, TcFilter};
use super::{Interface, OpenError, parse_pin_name, pin_name};
use crate::sockets::Cgroup;

/// A hook where one of the programs is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttachPoint {
    /// Incoming packets of clients and servers.
    Ingress(Hook),
    /// Outgoing replies of servers on this host.
    Egress,
    /// Like `Egress`, on a NIC that is not in the configuration.
    OtherEgress,
    /// The SYNs that XDP passes for the firewall, at TC ingress.
    FirewallIngress,
    /// The host's answers to these SYNs, if no agent runs.
    FirewallEgress,
}

impl AttachPoint {
    /// Returns the name of the program for this hook.
    pub(super) const fn program(self) -> &'static str {
        match self {
            Self::Ingress(Hook::Tc) | Self::FirewallIngress => "lb_tc",
            Self::FirewallEgress => "lb_closed_port",
            Self::Ingress(_) => "lb",
            Self::Egress | Self::OtherEgress => "lb_egress",
        }
    }

    /// Returns the hook that must be free before a program is attached here: a NIC cannot have a
    /// generic and a native XDP program at the same time.
    const fn conflicting(self) -> Option<Self> {
        match self {
            Self::Ingress(Hook::XdpNative) => Some(Self::Ingress(Hook::XdpGeneric)),
            Self::Ingress(Hook::XdpGeneric) => Some(Self::Ingress(Hook::XdpNative)),
            Self::Ingress(Hook::Tc | Hook::Auto | Hook::None)
            | Self::Egress
            | Self::OtherEgress
            | Self::FirewallIngress
            | Self::FirewallEgress => None,
        }
    }

    /// Returns true if a link or filter is pinned for this hook, for any NIC.
    pub(super) fn is_attached(self, context: AttachContext<'_>) -> bool {
        let mut interfaces = context.interfaces.iter();
        interfaces.any(|interface| has_pin(&self.pin(context.pins, interface)))
    }

    /// Like [`Self::is_attached`], for each NIC.
    pub(super) fn is_attached_to_all(self, context: AttachContext<'_>) -> bool {
        let mut interfaces = context.interfaces.iter();
        interfaces.all(|interface| has_pin(&self.pin(context.pins, interface)))
    }

    /// Returns the name of the hook in the names of pins.
    fn name(self) -> String {
        match self {
            Self::Ingress(hook) => hook.to_string(),
            Self::Egress => "egress".to_owned(),
            Self::OtherEgress => "replies".to_owned(),
            Self::FirewallIngress => "firewall-ingress".to_owned(),
            Self::FirewallEgress => "firewall-egress".to_owned(),
        }
    }

    /// Returns true if `pin` is a pinned link or a marker for this hook.
    pub(super) fn has_link(self, pin: &Path) -> bool {
        let prefix = format!("{PIN_PREFIX}{}-", self.name());
        let name = pin.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| name.starts_with(&prefix))
    }

    /// Returns the path of the pinned link, or of the marker of a TC filter.
    pub(super) fn pin(self, pins: &Path, interface: &Interface) -> PathBuf {
        let nic = pin_name(&interface.name);
        pins.join(format!("{PIN_PREFIX}{}-{nic}", self.name()))
    }
}

/// Prefix for the names of pinned links.
const PIN_PREFIX: &str = "link-";

/// The NICs to attach programs to, the directory of pins, and the cgroup.
#[derive(Clone, Copy)]
pub(super) struct AttachContext<'a> {
    pub(super) interfaces: &'a [Interface],
    pub(super) pins: &'a Path,
    pub(super) interface_claim: &'a InterfaceClaim,
    /// When a process in this cgroup calls `connect()` for a VIP, it is steered to a server.
    pub(super) cgroup: Option<&'a Cgroup>,
}

/// Attaches the loaded programs at `attach_points` of each NIC. Replaces the programs in pinned
/// links, and creates and pins missing links.
///
/// Programs at other hooks or NICs are detached afterwards. Until then, two programs process the
/// same packets with the same tables. This is harmless, because a packet that one program has
/// forwarded does not reach the other program.
///
/// If a program cannot be attached, the links that this call has already created are removed.
pub(super) async fn attach(
    ebpf: &mut Ebpf,
    attach_points: &[AttachPoint],
    context: AttachContext<'_>,
) -> Result<(), OpenError> {
    let AttachContext {
        interfaces, pins, ..
    } = context;
    let all_pins = |attach_point: &AttachPoint| -> Vec<PathBuf> {
        interfaces
            .iter()
            .map(|i| attach_point.pin(pins, i))
            .collect()
    };
    let wanted: Vec<PathBuf> = attach_points.iter().flat_map(all_pins).collect();
    let missing_pins: Vec<&PathBuf> = wanted.iter().filter(|pin| !has_pin(pin)).collect();
    for &attach_point in attach_points {
        for conflicting_pin in attach_point.conflicting().iter().flat_map(all_pins) {
            if has_pin(&conflicting_pin) {
                detach_outdated(&conflicting_pin).await;
            }
        }
        let attached = attach_at(ebpf, attach_point, context).await;
        if let Err(error) = attached {
            for pin in missing_pins.into_iter().filter(|pin| has_pin(pin)) {
                if let Err(error) = remove_link(pin).await {
                    warn!(link = %pin.display(), %error, "cannot remove the new link");
                }
            }
            return Err(error);
        }
    }
    // Detach programs from hooks and NICs that are no longer configured. The links on other NICs
    // stay until `update_reply_hooks` replaces their programs, so that no reply is lost.
    let has_egress = attach_points.contains(&AttachPoint::Egress);
    let is_kept = |link: &PathBuf| {
        wanted.contains(link) || (has_egress && AttachPoint::OtherEgress.has_link(link))
    };
    for link in pinned_links(pins).filter(|link| !is_kept(link)) {
        detach_outdated(&link).await;
    }
    Ok(())
}

pub(super) async fn attach_at(
    ebpf: &mut Ebpf,
    attach_point: AttachPoint,
    context: AttachContext<'_>,
) -> Result<(), OpenError> {
    let name = attach_point.program();
    let program = ebpf.program_mut(name).ok_or(OpenError::Missing(name))?;
    let mut program = match attach_point {
        AttachPoint::Ingress(hook @ (Hook::XdpNative | Hook::XdpGeneric)) => {
            Program::Xdp(program.try_into()?, hook)
        }
        AttachPoint::Ingress(_) | AttachPoint::FirewallIngress => {
            Program::Tc(program.try_into()?, TcDirection::Ingress)
        }
        AttachPoint::Egress | AttachPoint::OtherEgress | AttachPoint::FirewallEgress => {
            Program::Tc(program.try_into()?, TcDirection::Egress)
        }
    };
    for interface in context.interfaces {
        let pin = attach_point.pin(context.pins, interface);
        program
            .attach(name, interface, pin, context.interface_claim)
            .await?;
    }
    Ok(())
}

/// Returns the pinned links in `pins`, and the markers of TC filters, which cannot be pinned.
pub(super) fn pinned_links(pins: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    pins_with_prefix(pins, PIN_PREFIX)
}

/// Returns the names of the NICs that programs with links or markers in `pins` are attached to.
pub(super) fn pinned_nics(pins: &Path) -> BTreeSet<String> {
    let hooks = Hook::ALL.iter().map(|&hook| AttachPoint::Ingress(hook));
    let points: Vec<AttachPoint> = hooks.chain([AttachPoint::Egress]).collect();
    let names = pinned_links(pins).filter_map(|pin| {
        let name = pin.file_name()?.to_str()?.strip_prefix(PIN_PREFIX)?;
        let mut points = points.iter();
        let nic = points.find_map(|point| name.strip_prefix(&point.name())?.strip_prefix('-'))?;
        Some(parse_pin_name(nic))
    });
    names.collect()
}

/// Returns true if there is a pinned link or a marker of a TC filter at `pin`. A marker is a
/// symbolic link without a target, so `exists` would return false.
pub(super) fn has_pin(pin: &Path) -> bool {
    pin.symlink_metadata().is_ok()
}

/// Detaches all programs with links or markers in `pins`.
pub(super) async fn detach(pins: &Path) -> io::Result<()> {
    let mut outcome = Ok(());
    for link in pinned_links(pins) {
        outcome = remove_link(&link).await.and(outcome);
    }
    outcome
}

async fn detach_outdated(link: &Path) {
    info!(link = %link.display(), "hook or interface changed, detaching the old program");
    if let Err(error) = remove_link(link).await {
        warn!(link = %link.display(), %error, "cannot remove the old link");
    }
}

/// Detaches a program. A link only exists as long as its pin.
pub(super) async fn remove_link(pin: &Path) -> io::Result<()> {
    match TcFilter::from_marker(pin) {
        Some(filter) => filter.remove().await,
        None => fs::remove_file(pin),
    }
}

/// A loaded program, and where to attach it.
enum Program<'a> {
    Xdp(&'a mut Xdp, Hook),
    Tc(&'a mut SchedClassifier, TcDirection),
}

impl Program<'_> {
    /// Attaches the program under `name`, and pins its link.
    async fn attach(
        &mut self,
        name: &str,
        interface: &Interface,
        pin: PathBuf,
        interface_claim: &InterfaceClaim,
    ) -> Result<(), OpenError> {
        if TcFilter::from_marker(&pin).is_some() {
            return self
                .attach_filter(name, interface, &pin, interface_claim)
                .await;
        }
        if pin.exists() {
            let adopted = match self.is_after_other_programs(interface, &pin) {
                true => self.reattach_first(interface, &pin),
                false => self.replace_in_link(&pin),
            };
            match adopted {
                Ok(()) => return Ok(()),
                // The pinned link cannot be used if its NIC was removed, even if a new NIC has the
                // same name.
                Err(error) => warn!(
                    error = format!("{error:#}"),
                    "the pinned link no longer works, attaching the program again"
                ),
            }
            fs::remove_file(&pin).map_err(OpenError::pin_directory(&pin))?;
        }
        match self.attach_new_link(interface) {
            Ok(link) => pin_link(link, &pin),
            Err(error) if self.lacks_tcx(&error) => {
                info!(
                    interface = interface.name,
                    "this kernel has no tcx links (they need Linux 6.6), attaching a TC filter"
                );
                self.attach_filter(name, interface, &pin, interface_claim)
                    .await
            }
            Err(error) => Err(self.attach_error(error, interface)),
        }
    }

    /// Returns true if other TC programs see packets before the program with the link at `pin`.
    /// Each of them may end the processing of a packet.
    fn is_after_other_programs(&self, interface: &Interface, pin: &Path) -> bool {
        let Self::Tc(_, direction) = self else {
            return false;
        };
        let attached = tcx_programs(interface.index, *direction).unwrap_or_default();
        let own_attachment = Link::from_pin(pin).and_then(|link| link.attachment());
        own_attachment.is_ok_and(|own_attachment| {
            attached.contains(&own_attachment.program)
                && attached.first() != Some(&own_attachment.program)
        })
    }

    /// Attaches the program in front of all others, then removes the old link at `pin`.
    fn reattach_first(&mut self, interface: &Interface, pin: &Path) -> Result<(), OpenError> {
        let link = self.attach_new_link(interface)?;
        // Pin the new link under a temporary name first. The name is free, because no interface
        // name ends with a colon.
        let mut new = pin.to_owned().into_os_string();
        new.push(":");
        let new = PathBuf::from(new);
        pin_link(link, &new)?;
        fs::rename(&new, pin).map_err(OpenError::pin_directory(&new))
    }

    fn replace_in_link(&mut self, pin: &Path) -> Result<(), OpenError> {
        let adopt_error = |source| OpenError::Adopt {
            path: pin.to_owned(),
            source,
        };
        let pinned = FdLink::from(PinnedLink::from_pin(pin).map_err(adopt_error)?);
        // The pinned link stays attached after our own handle is dropped.
        match self {
            Self::Xdp(program, _) => {
                let id = program.attach_to_link(XdpLink::try_from(pinned).map_err(adopt_error)?)?;
                drop(program.take_link(id)?);
            }
            Self::Tc(program, _) => {
                let link = SchedClassifierLink::try_from(pinned).map_err(adopt_error)?;
                let id = program.attach_to_link(link)?;
                drop(program.take_link(id)?);
            }
        }
        Ok(())
    }

    fn attach_new_link(&mut self, interface: &Interface) -> Result<FdLink, ProgramError> {
        let wrong_link_type = |_| ProgramError::UnexpectedProgramType;
        match self {
            Self::Xdp(program, hook) => {
                let mode = match hook {
                    Hook::XdpGeneric => XdpMode::Skb,
                    _ => XdpMode::Driver,
                };
                let id = program.attach(interface.index, mode)?;
                FdLink::try_from(program.take_link(id)?).map_err(wrong_link_type)
            }
            Self::Tc(program, direction) => {
                let attach_type = match direction {
                    TcDirection::Ingress => TcAttachType::Ingress,
                    TcDirection::Egress => TcAttachType::Egress,
                };
                let order = LinkOrder::first();
                let id = program.attach(interface.index, TcAttach::Tcx { attach_type, order })?;
                FdLink::try_from(program.take_link(id)?).map_err(wrong_link_type)
            }
        }
    }

    /// Returns true if the kernel does not support tcx links. It then returns EINVAL for the
    /// unknown attach type. The kernel version would be unreliable, because distributions backport
    /// features.
    fn lacks_tcx(&self, error: &ProgramError) -> bool {
        matches!(self, Self::Tc(..)) && os_error(error) == Some(libc::EINVAL)
    }

    async fn attach_filter(
        &self,
        name: &str,
        interface: &Interface,
        marker: &Path,
        interface_claim: &InterfaceClaim,
    ) -> Result<(), OpenError> {
        let Self::Tc(program, direction) = self else {
            return Err(ProgramError::UnexpectedProgramType.into());
        };
        let filter = TcFilter::new(interface, *direction, marker);
        filter.attach(name, program.fd()?, interface_claim).await
    }

    /// Converts the kernel's error from a failed attachment to an `OpenError`.
    fn attach_error(&self, source: ProgramError, interface: &Interface) -> OpenError {
        let interface = interface.name.clone();
        match (os_error(&source), self) {
            (Some(libc::EPERM), _) => OpenError::MissingPrivilege,
            (Some(libc::EBUSY | libc::EEXIST), Self::Xdp(..)) => {
                OpenError::OtherXdpProgram { interface }
            }
            (_, Self::Xdp(_, Hook::XdpNative)) => OpenError::NoNativeXdp { interface, source },
            (_, Self::Xdp(..)) => OpenError::NoGenericXdp { interface, source },
            (_, Self::Tc(_, direction)) => OpenError::Filter {
                interface,
                direction: *direction,
                source: io::Error::other(source),
            },
        }
    }
}

fn os_error(error: &ProgramError) -> Option<i32> {
    match error {
        ProgramError::SyscallError(call) => call.io_error.raw_os_error(),
        _ => None,
    }
}
