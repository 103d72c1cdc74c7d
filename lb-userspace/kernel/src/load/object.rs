//! Loads the kernel object: creates its maps with the configured sizes, and loads the programs that
//! are needed.

use std::os::fd::AsFd as _;
use std::panic::resume_unwind;
use std::{fs, io, thread};

use aya::Ebpf;
use aya::maps::{Map, MapData, MapError};
use aya::programs::{Program, ProgramError, ProgramFd};
use lb_common::tables::flow::{Flow, HalfOpenFlow};
use lb_common::tables::flow_table::buckets_for;
use lb_common::tables::proxy::Origin;
use lb_common::tables::replication::{CHANGES_CAPACITY, CHANGES_START};
use lb_common::tables::service::ServiceId;
use lb_common::tables::socket_cells::CELLS;
use lb_common::tables::target::{SNATS_CAPACITY, TargetId};
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_config::{Config, Hook, Peers};
use lb_host::process::memory::release_free_pages;
use lb_host::process::open_files::explain_exhaustion;
use tracing::warn;

use super::attach::{AttachContext, AttachPoint};
use super::needs::Needs;
use super::pinned_maps::{
    adopted_names, discarded_names, per_agent_names, pinned_size, remove_pin, use_pin,
    waiting_client_names,
};
use super::resize::{self, Resize};
use super::settings::Settings;
use super::{ConnectionTables, Families, OpenError, firewall, old_flows, placeholders};
use crate::tables::Family;
use crate::{clock, sockets};

/// Number of entries of a map that the configuration does not need.
pub(super) const MIN_ENTRIES: u32 = 16;

/// The kernel object with its maps.
pub(super) struct LoadedObject {
    pub(super) ebpf: Ebpf,
    pub(super) settings: Settings,
    /// The needs that the programs and the maps meet.
    pub(super) needs: Needs,
    /// The maps that replace smaller ones. They are empty until [`Resize::finish`].
    pub(super) resize: Resize,
}

/// Removes the pins of a previous agent that are not adopted. Its programs keep their maps.
pub(super) fn prepare_pins(context: AttachContext<'_>, config: &Config) -> Result<(), OpenError> {
    let pins = context.pins;
    firewall::remove_small_table(pins, config)?;
    discarded_names().try_for_each(|name| remove_pin(&pins.join(name)))?;
    // Without a cgroup, these maps have no room for clients.
    let has_steered = pinned_size(pins, "ORIGINS")? == Some(Origin::CAPACITY);
    if !has_steered || context.cgroup.is_none() {
        waiting_client_names().try_for_each(|name| remove_pin(&pins.join(name)))?;
    }
    resize::undo_unfinished(pins)?;
    sockets::prepare_tables(pins)?;
    old_flows::remove_unneeded_maps(pins)?;
    let sizes = TableSizes::new(context, config);
    placeholders::remove::<Ipv4>(pins, [sizes.flows[0], sizes.sockets[0]])?;
    placeholders::remove::<Ipv6>(pins, [sizes.flows[1], sizes.sockets[1]])
}

/// Opens the pinned maps, which meet the `previous` needs, and creates the maps that are missing or
/// too small for `needs`. Does not load the programs yet. Only those that are wanted can be loaded, and
/// the one for egress, which a server on this host may need at any time.
pub(super) fn load(
    context: AttachContext<'_>,
    hook: Hook,
    config: &Config,
    previous: Needs,
    needs: Needs,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<LoadedObject, OpenError> {
    let (pins, needs) = (context.pins, previous.union(needs));
    let settings = Settings::new(context, hook, config, needs.features)?;
    let resize = Resize::plan(pins, previous, needs, config)?;
    let old_maps = old_flows::pinned_old_maps(pins).map(str::to_owned);
    let pinned = adopted_names().chain(per_agent_names()).chain(old_maps);
    let pinned: Vec<String> = pinned.collect();
    let mut loader = settings.loader();
    for (name, entries) in resize.sizes().chain(fixed_sizes(context, config)) {
        loader.map_max_entries(name, entries);
    }
    for name in &pinned {
        use_pin(&mut loader, name, resize.pin(name))?;
    }
    let object =
        settings.object(|name| is_wanted(name) || name == AttachPoint::Egress.program())?;
    let ebpf = loader.load(&object).map_err(explain_load_error)?;
    Ok(LoadedObject {
        ebpf,
        settings,
        needs,
        resize,
    })
}

fn size(is_used: bool, entries: u32) -> u32 {
    if is_used { entries } else { MIN_ENTRIES }
}

/// The entries of the tables of connections, for IPv4 and for IPv6.
struct TableSizes {
    flows: [u32; 2],
    pending: [u32; 2],
    sockets: [u32; 2],
}

impl TableSizes {
    fn new(context: AttachContext<'_>, config: &Config) -> Self {
        let Families { v4, v6 } = Families::of(config);
        let sizes = |is_used, entries| [v4, v6].map(|family| size(family && is_used, entries));
        let (has_nic, limits) = (!config.interfaces.is_empty(), config.limits);
        Self {
            // Two flows for each connection.
            flows: sizes(has_nic, limits.connections.saturating_mul(2)),
            pending: sizes(has_nic, limits.half_open.saturating_mul(2)),
            sockets: sizes(
                context.cgroup.is_some() || config.obeys_firewall(),
                limits.connections,
            ),
        }
    }
}

/// Returns the sizes of the maps that are never replaced while the data path is attached.
fn fixed_sizes(context: AttachContext<'_>, config: &Config) -> Vec<(&'static str, u32)> {
    let TableSizes {
        flows,
        pending,
        sockets,
    } = TableSizes::new(context, config);
    let has_peers = config.peers.is_some();
    let services = service_room(config);
    let has_socket_programs =
        !sockets::required_programs(config, context.cgroup, context.pins).is_empty();
    let cells = size(has_socket_programs, CELLS);
    let origins = size(context.cgroup.is_some(), Origin::CAPACITY);
    let changes = CHANGES_START + CHANGES_CAPACITY;
    // Each balancer of the configuration has source addresses of its own, in both families.
    let nat_endpoints = TargetId::CAPACITY + 2 * SNATS_CAPACITY * *Peers::COUNT.end() as u32;
    let pending_v4 = buckets_for::<HalfOpenFlow<Ipv4>>(pending[0]);
    let pending_v6 = buckets_for::<HalfOpenFlow<Ipv6>>(pending[1]);
    let sizes = [
        (Ipv4::FLOW_LINES, buckets_for::<Flow<Ipv4>>(flows[0])),
        (Ipv6::FLOW_LINES, buckets_for::<Flow<Ipv6>>(flows[1])),
        (Ipv4::PEND_LINES, pending_v4),
        (Ipv6::PEND_LINES, pending_v6),
        (Ipv4::SOCKETS, sockets[0]),
        (Ipv6::SOCKETS, sockets[1]),
        (Ipv4::SOCKET_CELLS, cells),
        (Ipv6::SOCKET_CELLS, cells),
        ("DIVERTED", origins),
        ("ORIGINS", origins),
        (Ipv4::SERVICES, services),
        (Ipv6::SERVICES, services),
        ("SERVICE_LOAD", services),
        ("CHANGES", size(has_peers, changes)),
        ("NAT_ENDS", size(has_peers, nat_endpoints)),
    ];
    [&sizes[..], &firewall::sizes(config, services)].concat()
}

/// Warns about each adopted table of connections that has another size than the configured one.
/// Returns true if one is smaller.
pub(super) fn warn_about_sizes(
    ebpf: &Ebpf,
    v4: &ConnectionTables<Ipv4>,
    v6: &ConnectionTables<Ipv6>,
    context: AttachContext<'_>,
    config: &Config,
) -> Result<bool, OpenError> {
    let mut is_too_small = false;
    let TableSizes {
        flows,
        pending,
        sockets,
    } = TableSizes::new(context, config);
    for (name, size, wanted) in [
        ("FLOWS_V4", v4.flows.capacity(), flows[0]),
        ("FLOWS_V6", v6.flows.capacity(), flows[1]),
        ("PENDING_V4", v4.half_open.capacity(), pending[0]),
        ("PENDING_V6", v6.half_open.capacity(), pending[1]),
        (Ipv4::SOCKETS, map_size(ebpf, Ipv4::SOCKETS)?, sockets[0]),
        (Ipv6::SOCKETS, map_size(ebpf, Ipv6::SOCKETS)?, sockets[1]),
    ] {
        is_too_small |= size < wanted;
        if size != wanted {
            warn!(
                map = name,
                entries = size,
                configured = wanted,
                "the existing map keeps its size; to resize it, stop the agent with SIGTERM and \
                 start it again"
            );
        }
    }
    Ok(is_too_small)
}

/// Converts an error that occurred while the maps were created.
pub(super) fn explain_load_error(error: aya::EbpfError) -> OpenError {
    match error {
        aya::EbpfError::MapError(ref cause) if is_permission_error(cause) => {
            OpenError::MissingPrivilege
        }
        other => OpenError::Load(other),
    }
}

/// Returns the number of services for which new maps have room.
fn service_room(config: &Config) -> u32 {
    let services = u32::try_from(config.services.len()).unwrap_or(u32::MAX);
    let room = services.clamp(ServiceId::ROOM_MIN, ServiceId::CAPACITY);
    room.next_power_of_two()
}

/// Returns the maximum number of entries of the map called `name`.
pub(super) fn map_size(ebpf: &Ebpf, name: &'static str) -> Result<u32, OpenError> {
    let data = map_data(ebpf, name).ok_or(OpenError::Missing(name))?;
    let info = data.info().map_err(aya::EbpfError::from)?;
    Ok(info.max_entries())
}

/// Returns the map called `name`, if the object has it.
pub(super) fn map_data<'a>(ebpf: &'a Ebpf, name: &str) -> Option<&'a MapData> {
    match ebpf.map(name)? {
        Map::Array(data)
        | Map::PerCpuArray(data)
        | Map::HashMap(data)
        | Map::LruHashMap(data)
        | Map::LpmTrie(data)
        | Map::RingBuf(data) => Some(data),
        _ => None,
    }
}

/// Opens another handle of the map called `name`.
pub(super) fn reopen_map(ebpf: &Ebpf, name: &'static str) -> Result<MapData, OpenError> {
    let data = map_data(ebpf, name).ok_or(OpenError::Missing(name))?;
    let handle = data.fd().as_fd().try_clone_to_owned();
    let map = handle.map_err(MapError::from).and_then(MapData::from_fd);
    map.map_err(|source| OpenError::Map { name, source })
}

/// Like [`reopen_map`], as a map of type `M`.
pub(super) fn reopen_typed_map<M: TryFrom<Map>>(
    ebpf: &Ebpf,
    name: &'static str,
) -> Result<M, OpenError> {
    let map = Map::from_map_data(reopen_map(ebpf, name)?).ok();
    let map = map.and_then(|map| map.try_into().ok());
    map.ok_or(OpenError::Missing(name))
}

/// Returns the program that removes connections from `tables`, if services use their family now
/// (`is_used`), or used it when a previous agent created the maps.
pub(super) fn reaper<A: Family>(
    ebpf: &Ebpf,
    tables: &ConnectionTables<A>,
    is_used: bool,
) -> Result<Option<&'static str>, OpenError> {
    let was_used = tables.flows.capacity() > MIN_ENTRIES || map_size(ebpf, A::OLD_FLOWS)? > 1;
    Ok((is_used || was_used).then_some(A::REAPER))
}

/// Returns the programs for the path check. A reload can switch the check on, so they are always loaded.
pub(super) fn reservers(config: &Config) -> impl Iterator<Item = &'static str> {
    let Families { v4, v6 } = Families::of(config);
    let programs = [v4.then_some(Ipv4::RESERVER), v6.then_some(Ipv6::RESERVER)];
    let has_nic = !config.interfaces.is_empty();
    programs.into_iter().flatten().filter(move |_| has_nic)
}

/// Returns the programs that add connections of other balancers to FLOWS. Returns none without
/// `[peers]`.
pub(super) fn replicators(config: &Config) -> impl Iterator<Item = &'static str> {
    let Families { v4, v6 } = Families::of(config);
    let programs = [(Ipv4::REPLICATOR, v4), (Ipv6::REPLICATOR, v6)].into_iter();
    let has_peer = config.peers.is_some() && !config.interfaces.is_empty();
    programs.filter_map(move |(program, is_used)| (is_used && has_peer).then_some(program))
}

/// The program that sets the clock for packets.
pub const CLOCK: &str = "lb_clock";

/// Takes the map called `name` out of the loaded object, as a map of type `M`. No program of the
/// object may be loaded after this.
pub fn take_map<M: TryFrom<Map>>(ebpf: &mut Ebpf, name: &'static str) -> Result<M, OpenError> {
    let map = ebpf.take_map(name).and_then(|map| map.try_into().ok());
    map.ok_or(OpenError::Missing(name))
}

/// Returns a file descriptor of the program called `name`, which must be loaded.
pub fn program_fd(ebpf: &Ebpf, name: &'static str) -> Result<ProgramFd, OpenError> {
    duplicate_fd(ebpf.program(name).ok_or(OpenError::Missing(name))?)
}

/// Returns a file descriptor of `program`, which must be loaded.
pub(super) fn duplicate_fd(program: &Program) -> Result<ProgramFd, OpenError> {
    let fd = program.fd()?.try_clone();
    fd.map_err(|error| OpenError::Program(error.into()))
}

/// Sets the clock for packets, and gives the programs the settings of the connection tables. Call
/// this before any program of `ebpf` is used.
pub(super) fn set_clock(ebpf: &Ebpf) -> Result<(), OpenError> {
    clock::set_packet_clock(&program_fd(ebpf, CLOCK)?.as_fd()).map_err(OpenError::Clock)
}

/// Loads the programs called `names` into the kernel. They are loaded in parallel, because the
/// verifier takes most of the time of a start.
pub(super) fn load_programs(ebpf: &mut Ebpf, names: &[&'static str]) -> Result<(), OpenError> {
    if let Some(missing) = names.iter().find(|name| ebpf.program(name).is_none()) {
        return Err(OpenError::Missing(missing));
    }
    load_programs_if(ebpf, |name| names.contains(&name))
}

/// Like [`load_programs`], for the programs that are wanted and not loaded yet.
pub(super) fn load_programs_if(
    ebpf: &mut Ebpf,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<(), OpenError> {
    let programs = ebpf.programs_mut();
    let programs = programs.filter(|(name, program)| is_wanted(name) && program.fd().is_err());
    release_free_pages();
    thread::scope(|scope| {
        let threads =
            programs.map(|(name, program)| scope.spawn(move || load_program(name, program)));
        let threads: Vec<_> = threads.collect();
        let mut results = threads.into_iter().map(|thread| thread.join());
        results.try_for_each(|result| result.unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

fn load_program(name: &str, program: &mut Program) -> Result<(), OpenError> {
    let loaded = match program {
        Program::Xdp(program) => program.load(),
        Program::SchedClassifier(program) => program.load(),
        Program::CgroupSockAddr(program) => program.load(),
        Program::CgroupSock(program) => program.load(),
        Program::SockOps(program) => program.load(),
        Program::SkLookup(program) => program.load(),
        Program::SocketFilter(program) => program.load(),
        _ => Err(ProgramError::UnexpectedProgramType),
    };
    loaded.map_err(|error| match error {
        ProgramError::LoadError { io_error, .. }
            if io_error.raw_os_error() == Some(libc::EPERM) =>
        {
            OpenError::MissingPrivilege
        }
        ProgramError::LoadError { io_error, .. } if explain_exhaustion(&io_error).is_some() => {
            OpenError::OutOfResources {
                program: name.to_owned(),
                source: io_error,
            }
        }
        ProgramError::LoadError {
            io_error,
            verifier_log,
        } => OpenError::VerifierRejected {
            program: name.to_owned(),
            kernel: kernel_release(),
            reason: rejection_reason(&io_error, &verifier_log.to_string()),
        },
        other => OpenError::Program(other),
    })
}

/// Returns the kernel release, as `uname -r` prints it.
pub(super) fn kernel_release() -> String {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    release.trim_end().to_owned()
}

/// Returns in one line why the kernel rejected a program.
fn rejection_reason(error: &io::Error, log: &str) -> String {
    /// Statistics that the verifier always adds to its log.
    const STATISTICS_PREFIXES: [&str; 4] = [
        "processed ",
        "verification time ",
        "stack depth ",
        "subprog ",
    ];
    let is_statistics = |line: &&str| {
        STATISTICS_PREFIXES
            .iter()
            .any(|prefix| line.starts_with(prefix))
    };
    let lines = log.lines().map(str::trim).filter(|line| !line.is_empty());
    let lines: Vec<&str> = lines.filter(|line| !is_statistics(line)).collect();
    let last = &lines[lines.len().saturating_sub(2)..];
    let message = if last.is_empty() {
        error.to_string()
    } else {
        last.join("; ")
    };
    match error.raw_os_error() {
        Some(libc::E2BIG) => format!("it is too large for this kernel's verifier ({message})"),
        _ => message,
    }
}

/// Returns true if `error` or one of its causes is EPERM.
pub(super) fn is_permission_error(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(io_error) = error.downcast_ref::<io::Error>()
            && io_error.raw_os_error() == Some(libc::EPERM)
        {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Returns true if the calling test must return, because this build has no kernel programs. In CI,
/// fails the test instead.
#[cfg(test)]
pub(super) fn skips_without_programs() -> bool {
    if !lb_object::LB.is_empty() {
        return false;
    }
    let reason = "this test requires the eBPF toolchain";
    assert!(std::env::var_os("CI").is_none(), "{reason}");
    eprintln!("SKIPPED: {reason}");
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_too_large_for_the_verifier_is_reported() {
        // The log of Linux 6.1.
        let log = "BPF program is too large. Processed 1000001 insn\n\
                   verification time 5151023 usec\n\
                   stack depth 232+0+88\n\
                   processed 1000001 insns (limit 1000000) max_states_per_insn 53 \
                   total_states 33064 peak_states 1746 mark_read 19\n";
        let error = io::Error::from_raw_os_error(libc::E2BIG);
        assert_eq!(
            rejection_reason(&error, log),
            "it is too large for this kernel's verifier (BPF program is too large. Processed \
             1000001 insn)"
        );
    }

    #[test]
    fn the_last_lines_of_the_verifier_log_are_the_reason() {
        let log = "func#0 @0\n0: R1=ctx(off=0,imm=0) R10=fp0\nR3 invalid mem access 'scalar'\n\
                   processed 12 insns (limit 1000000) max_states_per_insn 0\n";
        let error = io::Error::from_raw_os_error(libc::EACCES);
        let reason = rejection_reason(&error, log);
        assert!(
            reason.ends_with("R3 invalid mem access 'scalar'"),
            "{reason}"
        );
        assert!(!reason.contains("processed"), "{reason}");
    }

    #[test]
    fn without_a_verifier_log_the_os_error_is_the_reason() {
        let error = io::Error::from_raw_os_error(libc::EINVAL);
        assert_eq!(rejection_reason(&error, ""), error.to_string());
    }
}
