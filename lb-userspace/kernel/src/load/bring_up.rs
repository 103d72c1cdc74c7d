//! Loads the programs and attaches them with the first hook that works.

use std::io;

use aya::Ebpf;
use aya::programs::links::FdLink;
use lb_common::tables::variables::{LOGGED, Variables};
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_config::{Config, Hook, Mode};
use lb_host::network::hook::{HookAdvice, LINK_WARNING};
use tracing::{info, warn};

use super::attach::{AttachContext, AttachPoint, attach};
use super::hook_choice::{HookChoice, veth_without_replies};
use super::needs::Needs;
use super::object::LoadedObject;
use super::pinned_maps::{adopted_names, per_agent_names};
use super::pinned_objects::PinnedObjects;
use super::settings::Settings;
use super::{ConnectionTables, Families, OpenError, firewall, object};
use crate::lease::Lease;
use crate::tables::Family as _;
use crate::{own_macs, sockets};

/// The loaded and attached data path.
pub(super) struct LoadedDatapath {
    pub(super) ebpf: Ebpf,
    pub(super) settings: Settings,
    pub(super) needs: Needs,
    pub(super) v4: ConnectionTables<Ipv4>,
    pub(super) v6: ConnectionTables<Ipv6>,
    pub(super) hook: Hook,
    pub(super) flows_max: u32,
    pub(super) pending_max: u32,
    pub(super) attach_points: Vec<AttachPoint>,
    pub(super) firewall_link: Option<FdLink>,
    /// True if processes of this host are steered in `connect()`.
    pub(super) steers_connections: bool,
    /// An interface that may lose the packets that the program sends.
    pub(super) lossy_interface: Option<String>,
    /// True if an adopted table is smaller than the configuration says.
    pub(super) has_small_tables: bool,
}

impl LoadedDatapath {
    /// Opens the pinned maps and links. Until then, removing the pin of a link detaches its program.
    ///
    /// # Errors
    /// A pin is missing.
    pub(super) fn open_pins(&self, context: AttachContext<'_>) -> Result<PinnedObjects, OpenError> {
        let pins = context.pins;
        let opened =
            PinnedObjects::open(pins, &self.ebpf).map_err(OpenError::pin_directory(pins))?;
        let maps = adopted_names().chain(per_agent_names());
        let mut required: Vec<_> = maps.map(|name| pins.join(name)).collect();
        for point in &self.attach_points {
            required.extend(context.interfaces.iter().map(|nic| point.pin(pins, nic)));
        }
        if let Some(cgroup) = context.cgroup.filter(|_| self.steers_connections) {
            required.extend(sockets::link_pins(cgroup, pins).map(|(_, pin)| pin));
        }
        match required.iter().find(|pin| !opened.contains(pin)) {
            Some(pin) => Err(OpenError::pin_directory(pin)(
                io::ErrorKind::NotFound.into(),
            )),
            None => Ok(opened),
        }
    }
}

/// Loads the programs and attaches them with the first hook that works.
pub(super) async fn bring_up(
    config: &Config,
    advice: &HookAdvice,
    context: AttachContext<'_>,
) -> Result<LoadedDatapath, OpenError> {
    let virtual_links = &advice.virtual_links;
    let is_running = |&hook: &Hook| AttachPoint::Ingress(hook).is_attached_to_all(context);
    let running = [Hook::XdpNative, Hook::Tc].into_iter().find(is_running);
    let mut choice = HookChoice::first(config.hook, running, advice);
    if context.interfaces.is_empty() {
        return bring_up_with_hook(choice.hook, config, context).await;
    }
    loop {
        let hook = choice.hook;
        if hook == Hook::XdpNative && running != Some(hook) && advice.has_card {
            warn!(why = choice.reason, "attaching native XDP: {LINK_WARNING}");
        }
        match bring_up_with_hook(hook, config, context).await {
            Ok(mut datapath) => {
                info!(%hook, why = choice.reason, "the data path is attached");
                if let Some(interface) = veth_without_replies(hook, virtual_links) {
                    warn!(
                        interface,
                        "clients may get no answer: native XDP on a veth loses the frames that it \
                         sends, unless the other end has an XDP program, too; set hook = \"tc\""
                    );
                    datapath.lossy_interface = Some(interface.to_owned());
                }
                return Ok(datapath);
            }
            Err(error) => choice = choice.next_after(error)?,
        }
    }
}

/// Returns where the programs are attached at the start. This includes egress if a service has
/// servers on this host, or if a previous agent attached a program there.
fn attach_points(hook: Hook, config: &Config, context: AttachContext<'_>) -> Vec<AttachPoint> {
    if context.interfaces.is_empty() {
        return Vec::new();
    }
    let mut services = config.services.values();
    let has_local_servers = services.any(|service| service.mode == Mode::Local);
    let egress = (has_local_servers || AttachPoint::Egress.is_attached(context))
        .then_some(AttachPoint::Egress);
    // These come first, because the hook starts to pass SYNs to them.
    let for_firewall: &[_] = match (config.obeys_firewall(), hook) {
        (false, _) => &[],
        (true, Hook::Tc) => &[AttachPoint::FirewallEgress],
        (true, _) => &[AttachPoint::FirewallEgress, AttachPoint::FirewallIngress],
    };
    for_firewall
        .iter()
        .copied()
        .chain([AttachPoint::Ingress(hook)])
        .chain(egress)
        .collect()
}

async fn bring_up_with_hook(
    hook: Hook,
    config: &Config,
    context: AttachContext<'_>,
) -> Result<LoadedDatapath, OpenError> {
    let attach_points = attach_points(hook, config, context);
    object::prepare_pins(context, config)?;
    let (previous, needs) = (Needs::of_pins(context.pins)?, Needs::of_config(config));
    let mut programs = vec![object::CLOCK];
    programs.extend(object::replicators(config));
    programs.extend(object::reservers(config));
    programs.extend(attach_points.iter().map(|point| point.program()));
    if config.obeys_firewall() {
        programs.extend(firewall::PROGRAMS);
    }
    let socket_programs = sockets::required_programs(config, context.cgroup, context.pins);
    let is_wanted = |name: &str| {
        // Only the maps show which reapers are needed.
        let reapers = [Ipv4::REAPER, Ipv6::REAPER];
        [&programs, &socket_programs, &reapers[..]]
            .iter()
            .any(|names| names.contains(&name))
    };
    let LoadedObject {
        mut ebpf,
        settings,
        needs,
        resize,
    } = object::load(context, hook, config, previous, needs, is_wanted)?;
    let (v4, v6) = (
        ConnectionTables::open(&ebpf)?,
        ConnectionTables::open(&ebpf)?,
    );
    let has_small_tables = object::warn_about_sizes(&ebpf, &v4, &v6, context, config)?;
    let families = Families::of(config);
    let used_capacity = |v4, v6| {
        let v4 = if families.v4 { v4 } else { 0 };
        let v6 = if families.v6 { v6 } else { 0 };
        v4 + v6
    };
    let (flows_max, pending_max) = match context.interfaces.is_empty() {
        // If no NIC is configured, the connection tables are not used. Report the configured sizes
        // instead of their actual sizes.
        true => (2 * config.limits.connections, 2 * config.limits.half_open),
        false => (
            used_capacity(v4.flows.capacity(), v6.flows.capacity()),
            used_capacity(v4.half_open.capacity(), v6.half_open.capacity()),
        ),
    };
    // Load everything that the kernel may reject before attaching anything.
    programs.extend(object::reaper(&ebpf, &v4, families.v4)?);
    programs.extend(object::reaper(&ebpf, &v6, families.v6)?);
    let is_steering_optional = context
        .cgroup
        .is_some_and(|cgroup| cgroup.host_network_only);
    if !is_steering_optional {
        programs.extend(&socket_programs);
    }
    object::load_programs(&mut ebpf, &programs)?;
    object::set_clock(&ebpf)?;
    // Otherwise, connections that end during a restart would not be logged.
    let name = "VARIABLES";
    let logged =
        object::reopen_typed_map::<Variables>(&ebpf, name)?.set(LOGGED, config.log.log_filter());
    logged.map_err(|source| OpenError::Map { name, source })?;
    let mut lease = Lease {
        stored: object::reopen_typed_map(&ebpf, "LEASE")?,
        variables: object::reopen_typed_map(&ebpf, name)?,
    };
    let restored = lease.restore();
    restored.map_err(|source| OpenError::Map { name, source })?;
    own_macs::store_before_attach(&mut ebpf, context.interfaces).await;
    resize.finish()?;
    let attach_firewall = || firewall::attach(&mut ebpf, context.pins);
    let firewall_link = config.obeys_firewall().then(attach_firewall).transpose()?;
    attach(&mut ebpf, &attach_points, context).await?;
    if firewall_link.is_none() {
        firewall::detach(context.pins)?;
    }
    v4.flows.set_in_use();
    v6.flows.set_in_use();
    let steers_connections = match is_steering_optional {
        true => {
            let loaded = object::load_programs(&mut ebpf, &socket_programs);
            let attached =
                loaded.and_then(|()| sockets::attach(&mut ebpf, context.cgroup, context.pins));
            attached
                .inspect_err(|error| sockets::log_host_not_steered(error))
                .is_ok()
        }
        false => {
            sockets::attach(&mut ebpf, context.cgroup, context.pins)?;
            context.cgroup.is_some()
        }
    };
    Ok(LoadedDatapath {
        ebpf,
        settings,
        needs,
        v4,
        v6,
        hook,
        flows_max,
        pending_max,
        attach_points,
        firewall_link,
        steers_connections,
        lossy_interface: None,
        has_small_tables,
    })
}
