//! Life cycle of the data path: load the programs, pin the maps, attach to the NICs, adopt the maps
//! of a previous agent, detach.
//!
//! The links and most maps are pinned, so packets are still processed while no agent runs. The
//! programs are not pinned: a restarted agent loads its own and replaces the attached ones.

mod accept_local;
mod attach;
pub(crate) mod bpf_link;
mod bpffs;
mod bring_up;
mod conflicts;
mod connection_tables;
mod current;
mod error;
mod extend;
mod features;
mod firewall;
mod hook_choice;
mod host_requirements;
mod interface_claim;
mod layout_check;
pub mod leftovers;
mod link_check;
mod loader;
mod map_definitions;
mod needs;
mod object;
mod old_flows;
mod on_demand;
mod pin_directory;
mod pinned_maps;
mod pinned_objects;
mod placeholders;
mod predecessor;
mod reattach;
mod reply_hooks;
mod resize;
mod settings;
mod sources;
mod tc_filter;
mod unused_code;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use attach::{AttachContext, AttachPoint};
use aya::Ebpf;
use aya::maps::{Map, MapData};
use aya::programs::ProgramFd;
use aya::programs::links::FdLink;
use bpffs::{is_locked, mount_bpffs, remove_pins};
use bring_up::{LoadedDatapath, bring_up};
pub use connection_tables::ConnectionTables;
pub use current::{Current, Instance};
pub use error::OpenError;
pub use extend::Extension;
pub use features::{Features, Support};
pub(crate) use firewall::LISTENER_FILTER;
pub use host_requirements::{check_privileges, missing_on_host, prepare_container};
use interface_claim::InterfaceClaim;
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_config::{Config, Hook};
use lb_host::network::hook::HookAdvice;
use lb_host::network::interface::Interface;
use link_check::LinkCheck;
pub use needs::Needs;
use nix::fcntl::Flock;
use object::is_permission_error;
pub use object::{CLOCK, program_fd, take_map};
pub(crate) use on_demand::ADMISSION;
use pin_directory::LockedPins;
pub(crate) use pinned_maps::{open_pinned_map, remove_pin};
use pinned_objects::PinnedObjects;
use reattach::NicState;
pub use tc_filter::TcDirection;
use tokio::sync::watch;
use tracing::warn;

use crate::sockets::Cgroup;

/// The address families of the services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Families {
    /// IPv4.
    pub v4: bool,
    /// IPv6.
    pub v6: bool,
}

impl Families {
    /// Returns the address families of the configured services.
    #[must_use]
    pub fn of(config: &Config) -> Self {
        let mut services = config.services.values();
        Self {
            v4: services.clone().any(|service| service.listen.is_ipv4()),
            v6: services.any(|service| service.listen.is_ipv6()),
        }
    }
}

/// Returns the name of `interface` for use in names of pins. The names of VLAN interfaces contain
/// dots, which a bpffs does not allow. Dots become colons, which no interface name contains.
fn pin_name(interface: &str) -> String {
    interface.replace('.', ":")
}

/// Returns the interface for a name from [`pin_name`].
fn parse_pin_name(name: &str) -> String {
    name.replace(':', ".")
}

/// The data path: the loaded programs, their maps, and where they are attached.
#[derive(Debug)]
pub struct Datapath {
    /// The configured NICs. Some of them may be missing. Empty if only processes of this host are
    /// load-balanced.
    pub interfaces: Vec<Interface>,
    /// Whether the programs are attached to each of the NICs.
    nics: Vec<NicState>,
    /// When a process in this cgroup calls `connect()` for a VIP, it is steered to a server.
    pub cgroup: Option<Cgroup>,
    /// The hook in use. Never [`Hook::Auto`].
    pub hook: Hook,
    /// An interface that may lose the packets that the program sends.
    pub lossy_interface: Option<String>,
    /// True if the maps of a previous agent were adopted.
    pub adopted: bool,
    /// The NICs to which previous agents had attached programs.
    pub previous_interfaces: BTreeSet<String>,
    /// Those of `interfaces` that may vanish without a warning.
    pub optional_interfaces: BTreeSet<String>,
    /// True if an adopted table is smaller than the configuration says.
    has_small_tables: bool,
    /// The capacity of FLOWS, with two flows for each connection. Only counts the address
    /// families that services use.
    pub flows_max: u32,
    /// The capacity of PENDING, counted like `flows_max`.
    pub pending_max: u32,
    /// The tables for IPv4.
    pub v4: ConnectionTables<Ipv4>,
    /// The tables for IPv6.
    pub v6: ConnectionTables<Ipv6>,
    /// The needs that the programs and the maps meet.
    needs: Needs,
    instance: watch::Sender<Arc<Instance>>,
    /// True if the programs were loaded for `[peers]`.
    has_peers: bool,
    /// The indexes of the NICs on which `accept_local` could not be set.
    without_accept_local: Vec<u32>,
    /// The NIC or cgroup that the directory of pins is named after.
    name: String,
    /// No map may be taken out of the object. Programs that are loaded later refer to each map by the
    /// number of its file descriptor, which another map could get.
    ebpf: Ebpf,
    /// Where the programs are attached on each NIC.
    attach_points: Vec<AttachPoint>,
    /// The link that refuses clients behind other NICs. `None` if the firewall is bypassed.
    firewall_link: Option<FdLink>,
    /// The other NICs that have the egress program. `None` until they are set for the first time.
    reply_hooks: Option<Vec<Interface>>,
    /// When the last attempt to restore missing pins failed.
    last_pin_failure: Option<Instant>,
    /// The time since which all NICs have been missing.
    interface_gone_since: Option<Instant>,
    link_check: LinkCheck,
    pins: PathBuf,
    /// Open handles of everything that is pinned in `pins`.
    pinned_objects: PinnedObjects,
    lock: Flock<File>,
    interface_claim: InterfaceClaim,
}

impl Datapath {
    /// Loads the programs and attaches them to every NIC of `config`. Adopts the maps of a
    /// previous agent, and replaces its programs. `previous_names` are its [`Self::names`], if they
    /// are known.
    ///
    /// # Errors
    /// See [`OpenError`]. Programs that were attached before stay attached.
    pub async fn open(
        config: &Config,
        advice: &HookAdvice,
        bpffs: &Path,
        previous_names: &[String],
    ) -> Result<Self, OpenError> {
        // Without privileges, the fix of any other error would not help.
        check_privileges()?;
        let interfaces = Interface::all_named(&config.interfaces)?;
        let (present, missing): (Vec<Interface>, Vec<Interface>) = interfaces
            .iter()
            .cloned()
            .partition(|interface| interface.index != Interface::MISSING);
        for Interface { name, .. } in missing {
            warn!(
                interface = name,
                "the interface is missing; starting without it"
            );
        }
        let cgroup = Cgroup::for_clients(&config.cgroup, !interfaces.is_empty())?;
        let name = match (interfaces.first(), &cgroup) {
            (Some(first), _) => first.name.clone(),
            (None, Some(cgroup)) => cgroup.datapath_name(),
            (None, None) => return Err(OpenError::NoInterface),
        };
        hook_choice::reject_tunnels(&present).await?;
        mount_bpffs(bpffs)?;
        let interface_claim = InterfaceClaim::acquire(&interfaces);
        let mut locked = match interfaces.is_empty() {
            true => LockedPins::for_cgroup(bpffs, &name)?,
            false => LockedPins::for_interface(bpffs, &name, &interface_claim).await?,
        };
        let names: Vec<&String> = config.interfaces.iter().chain(previous_names).collect();
        let takeover = predecessor::take_over(bpffs, &names, &mut locked).await?;
        let LockedPins { pins, lock } = locked;
        layout_check::check_layout_version(&pins, &name).await?;
        map_definitions::check_pinned_maps(&pins)?;
        let adopted = pins.join("GENERATIONS").exists();
        let context = AttachContext {
            interfaces: &present,
            pins: &pins,
            interface_claim: &interface_claim,
            cgroup: cgroup.as_ref(),
        };
        let result = match conflicts::resolve_conflicts(config, context).await {
            Ok(()) => bring_up(config, advice, context).await,
            Err(error) => Err(error),
        };
        let result = result.and_then(|loaded| {
            let instance = Instance::open(&loaded.ebpf, loaded.settings)?;
            let pinned_objects = loaded.open_pins(context)?;
            Ok((loaded, instance, pinned_objects))
        });
        let (loaded, instance, pinned_objects) = match result {
            Ok(loaded) => loaded,
            Err(error) => {
                let error = error.or_pins_removed(&pins, &lock);
                // Do not roll back if our directory was removed: a new directory at this path may
                // belong to another agent.
                if is_locked(&pins, &lock).unwrap_or(false) {
                    Rollback((!adopted).then_some(pins)).run().await;
                }
                return Err(error);
            }
        };
        let LoadedDatapath {
            ebpf,
            settings: _,
            needs,
            v4,
            v6,
            hook,
            flows_max,
            pending_max,
            attach_points,
            firewall_link,
            steers_connections,
            lossy_interface,
            has_small_tables,
        } = loaded;
        Ok(Self {
            nics: interfaces.iter().map(NicState::after_start).collect(),
            interfaces,
            cgroup: cgroup.filter(|_| steers_connections),
            name,
            hook,
            lossy_interface,
            adopted,
            previous_interfaces: takeover.finish(),
            optional_interfaces: BTreeSet::new(),
            has_small_tables,
            flows_max,
            pending_max,
            v4,
            v6,
            needs,
            instance: watch::Sender::new(Arc::new(instance)),
            has_peers: config.peers.is_some(),
            without_accept_local: Vec::new(),
            ebpf,
            attach_points,
            firewall_link,
            reply_hooks: None,
            last_pin_failure: None,
            interface_gone_since: None,
            link_check: LinkCheck::new(),
            pins,
            pinned_objects,
            lock,
            interface_claim,
        })
    }

    /// Returns the names by which the next agent finds this data path: its NICs, or else its cgroup.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        let others = self.interfaces.iter().skip(1).map(|nic| nic.name.clone());
        [self.name.clone()].into_iter().chain(others).collect()
    }

    /// Returns a message if the start could not apply `[limits]`.
    #[must_use]
    pub fn size_concern(&self) -> Option<lb_api::Concern> {
        self.has_small_tables.then(|| lb_api::Concern {
            urgency: lb_api::Urgency::Soon,
            what: "The tables of connections are smaller than `[limits]` says, because a restart \
                   keeps them."
                .to_owned(),
            mend: "Stop lb and start it again, which ends all connections.".to_owned(),
            manual: "guides/changes.md#changes-that-need-a-restart".to_owned(),
        })
    }

    /// Returns the NICs that may hold the VIPs. The VIPs are added to the first of these NICs that
    /// exists. If no NIC is configured, returns the loopback interface, which gets no VIPs.
    #[must_use]
    pub fn vip_interfaces(&self) -> Vec<Interface> {
        match self.interfaces.is_empty() {
            true => vec![Interface {
                name: "lo".to_owned(),
                index: 1,
            }],
            false => self.interfaces.clone(),
        }
    }

    /// Returns the names of the NICs and the cgroup, for messages.
    #[must_use]
    pub fn describe_interfaces(&self) -> String {
        let names = self.interfaces.iter().map(|nic| nic.name.clone());
        let cgroup = self.cgroup.iter();
        let cgroup = cgroup.map(|cgroup| format!("cgroup {}", cgroup.path));
        names.chain(cgroup).collect::<Vec<_>>().join(", ")
    }

    /// Loads and attaches the program that translates the replies of servers on this host, if it is
    /// not attached yet.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub async fn attach_egress(&mut self) -> Result<(), OpenError> {
        if self.attach_points.contains(&AttachPoint::Egress) {
            return Ok(());
        }
        let mut present = self.interfaces.clone();
        present.retain(|interface| !interface.is_gone());
        let context = AttachContext {
            interfaces: &present,
            pins: &self.pins,
            interface_claim: &self.interface_claim,
            cgroup: self.cgroup.as_ref(),
        };
        object::load_programs(&mut self.ebpf, &[AttachPoint::Egress.program()])?;
        attach::attach_at(&mut self.ebpf, AttachPoint::Egress, context).await?;
        self.attach_points.push(AttachPoint::Egress);
        self.open_pinned_objects();
        Ok(())
    }

    /// Returns a handle of the programs and maps that [`Self::extend`] replaces.
    #[must_use]
    pub fn current(&self) -> Current {
        Current {
            pins: self.pins.clone(),
            instance: self.instance.subscribe(),
        }
    }

    /// The loaded object.
    #[cfg(feature = "kernel-log")]
    pub const fn ebpf_mut(&mut self) -> &mut Ebpf {
        &mut self.ebpf
    }

    /// Returns true if the host's firewall judges new connections.
    #[must_use]
    pub const fn obeys_firewall(&self) -> bool {
        self.firewall_link.is_some()
    }

    /// Returns a file descriptor of the loaded program called `name`.
    pub(crate) fn program_fd(&self, name: &'static str) -> Result<ProgramFd, OpenError> {
        program_fd(&self.ebpf, name)
    }

    /// Opens another handle of the map called `name`.
    ///
    /// # Errors
    /// The map does not exist, or no file descriptor is free.
    pub fn reopen_map(&self, name: &'static str) -> Result<MapData, OpenError> {
        object::reopen_map(&self.ebpf, name)
    }

    /// Returns true if there is a pin called `name`.
    #[must_use]
    pub fn is_pinned(&self, name: &str) -> bool {
        self.pins.join(name).exists()
    }

    /// Opens another handle of the map called `name`, as a map of type `M`.
    ///
    /// # Errors
    /// The map does not exist, has another type, or no file descriptor is free.
    pub fn reopen_typed_map<M: TryFrom<Map>>(&self, name: &'static str) -> Result<M, OpenError> {
        object::reopen_typed_map(&self.ebpf, name)
    }

    /// Returns what has to be undone if a later step of the start fails.
    #[must_use]
    pub fn rollback(&self) -> Rollback {
        Rollback((!self.adopted).then(|| self.pins.clone()))
    }

    /// Detaches the programs and removes all pins.
    ///
    /// # Errors
    /// A pin could not be removed. All others are removed anyway.
    pub async fn detach(self) -> io::Result<()> {
        remove_pins(&self.pins).await
    }
}

/// Undoes a failed start: detaches the programs and removes the pins. If the start adopted the maps
/// of a previous agent, nothing is removed, and the attached programs keep running.
#[derive(Debug)]
pub struct Rollback(Option<PathBuf>);

impl Rollback {
    /// Undoes the start.
    pub async fn run(self) {
        if let Some(pins) = self.0
            && let Err(error) = remove_pins(&pins).await
        {
            warn!(pins = %pins.display(), %error, "cannot remove the new pins");
        }
    }
}
