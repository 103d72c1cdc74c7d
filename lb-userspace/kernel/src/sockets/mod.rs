//! Load-balances connections of processes on this host without touching their packets: programs on
//! a cgroup steer `connect()` to a server.
//!
//! `table` and `cells` read the steered sockets. `resets` closes their connections, in any network
//! namespace of the host, with the help of `known_sockets`, `diag` and `multipath`. `proxy_hook` is for
//! the clients of the proxy, and `blocked` finds those that do not arrive.
//!
//! The programs use the tables of the data path, and their links are pinned next to its other
//! links, so new connections are steered while no agent runs. `detach` resets the open connections
//! when the programs are removed.

mod blocked;
mod cells;
mod cgroup;
pub mod containers;
mod detach;
mod diag;
mod known_sockets;
mod multipath;
mod proxy_hook;
mod quiet;
mod resets;
mod table;

use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use aya::maps::{HashMap, Map};
use aya::programs::links::FdLink;
use aya::programs::{CgroupAttachMode, Program, ProgramError};
use aya::{Ebpf, EbpfError};
pub use blocked::BlockedContainers;
pub use cgroup::Cgroup;
pub(crate) use cgroup::log_host_not_steered;
pub(crate) use detach::reset_steered;
use lb_common::tables::socket::{SocketCookie, SteeredSocket};
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_config::Config;
pub use proxy_hook::ProxyHook;
pub use quiet::QuietSockets;
pub use resets::SocketResets;
pub use table::SocketTable;
use tracing::{info, warn};

use crate::load::bpf_link::{Link, pin_link, pins_with_prefix};
use crate::load::{OpenError, open_pinned_map, program_fd, remove_pin};
use crate::tables::Family;

/// Programs that count open connections and return the VIP as the peer's address. They stay
/// attached while there are steered sockets, even if no new ones are steered. They are listed in
/// the order in which they are attached.
const TRACKING_PROGRAMS: [&str; 4] = ["lb_closed", "lb_ended", "lb_peer4", "lb_peer6"];

/// Programs that steer new connections. They are attached last, because the programs above have to
/// see each steered connection.
const CONNECT_PROGRAMS: [&str; 2] = ["lb_connect4", "lb_connect6"];

/// The program that removes the entry of a socket for the agent.
const RELEASE_PROGRAM: &str = "lb_release";

/// The program that selects a server for a client that waits in the proxy.
const PROXY_PROGRAM: &str = "lb_proxy";

/// Prefix for the names of pinned links.
const PIN_PREFIX: &str = "socket-";

/// The maps with an entry for each socket.
const SOCKET_MAPS: [&str; 4] = [
    Ipv4::SOCKETS,
    Ipv6::SOCKETS,
    Ipv4::SOCKET_CELLS,
    Ipv6::SOCKET_CELLS,
];

/// Returns the programs to load. All are needed if there is a `cgroup`, or if `pins` has links to the
/// programs of a previous agent, which must be replaced. Otherwise, the proxy may need its own.
pub(crate) fn required_programs(
    config: &Config,
    cgroup: Option<&Cgroup>,
    pins: &Path,
) -> Vec<&'static str> {
    if cgroup.is_some() || pinned_links(pins).next().is_some() {
        all_programs()
    } else if config.obeys_firewall() || counts_for_proxy(pins) {
        vec![RELEASE_PROGRAM, PROXY_PROGRAM]
    } else {
        Vec::new()
    }
}

/// Returns true if the pinned tables have connections of a previous agent's proxy.
fn counts_for_proxy(pins: &Path) -> bool {
    let cookies = [pinned_cookies::<Ipv4>(pins), pinned_cookies::<Ipv6>(pins)];
    let mut cookies = cookies.into_iter().flatten().flatten();
    cookies.any(SocketCookie::is_of_proxy)
}

/// Returns the sockets in the pinned tables of one address family.
pub(crate) fn pinned_cookies<A: Family>(pins: &Path) -> Result<Vec<SocketCookie>, OpenError> {
    let mut cookies = Vec::new();
    if pins.join(A::SOCKET_CELLS).exists() {
        let cells = cells::Cells::<A>::of(&open_pinned_map(pins, A::SOCKET_CELLS)?);
        let cells = cells.map_err(OpenError::SocketCells)?;
        cookies.extend(cells.entries().map(|(cookie, _)| cookie));
    }
    if pins.join(A::SOCKETS).exists() {
        let map = Map::HashMap(open_pinned_map(pins, A::SOCKETS)?);
        let map = HashMap::<_, u64, SteeredSocket<A>>::try_from(map).map_err(EbpfError::from)?;
        cookies.extend(map.keys().flatten().map(SocketCookie));
    }
    Ok(cookies)
}

/// Returns all programs for clients on this host.
pub(crate) fn all_programs() -> Vec<&'static str> {
    let programs = TRACKING_PROGRAMS.into_iter().chain(CONNECT_PROGRAMS);
    programs.chain([RELEASE_PROGRAM, PROXY_PROGRAM]).collect()
}

/// Attaches the loaded programs to `cgroup`: replaces the programs in pinned links, and creates and
/// pins missing links. If another cgroup was steered before, its new connections are no longer
/// steered, but the open ones are still counted.
pub(crate) fn attach(
    ebpf: &mut Ebpf,
    cgroup: Option<&Cgroup>,
    pins: &Path,
) -> Result<(), OpenError> {
    replace_programs(ebpf, cgroup, pins)?;
    let Some(cgroup) = cgroup else {
        return Ok(());
    };
    let mut new_pins = Vec::new();
    for (name, pin) in link_pins(cgroup, pins) {
        if pin.exists() {
            continue;
        }
        if let Err(error) = attach_one(ebpf, name, cgroup, &pin) {
            for pin in &new_pins {
                let _ = fs::remove_file(pin);
            }
            return Err(error);
        }
        new_pins.push(pin);
    }
    info!(
        cgroup = cgroup.path,
        "connections of processes on this host are load-balanced"
    );
    Ok(())
}

/// Returns the programs for `cgroup` with the pins of their links, in the order of attachment.
pub(crate) fn link_pins(
    cgroup: &Cgroup,
    pins: &Path,
) -> impl Iterator<Item = (&'static str, PathBuf)> {
    let programs = TRACKING_PROGRAMS.into_iter().chain(CONNECT_PROGRAMS);
    programs.map(move |name| (name, pins.join(format!("{PIN_PREFIX}{name}-{}", cgroup.id))))
}

/// Replaces the programs in the pinned links, and removes the links that steer another cgroup.
pub(crate) fn replace_programs(
    ebpf: &Ebpf,
    cgroup: Option<&Cgroup>,
    pins: &Path,
) -> Result<(), OpenError> {
    for pin in pinned_links(pins) {
        let name = pin.file_name().unwrap_or_default().to_string_lossy();
        let is_link_to_cgroup = |cgroup: &Cgroup| name.ends_with(&format!("-{}", cgroup.id));
        let mut programs = TRACKING_PROGRAMS.into_iter().chain(CONNECT_PROGRAMS);
        let program = programs.find(|program| name.contains(program));
        let kept_program = program.filter(|program| {
            TRACKING_PROGRAMS.contains(program) || cgroup.is_some_and(is_link_to_cgroup)
        });
        let failed = OpenError::pin_directory(&pin);
        match kept_program {
            Some(program) => {
                let program = program_fd(ebpf, program)?;
                let replaced =
                    Link::from_pin(&pin).and_then(|link| link.replace_program(program.as_fd()));
                if let Err(error) = replaced {
                    // The link is dead if its cgroup was removed. Then it has no processes, either.
                    warn!(link = %pin.display(), %error, "removing an unusable link");
                    fs::remove_file(&pin).map_err(failed)?;
                }
            }
            None => fs::remove_file(&pin).map_err(failed)?,
        }
    }
    Ok(())
}

fn attach_one(
    ebpf: &mut Ebpf,
    name: &'static str,
    cgroup: &Cgroup,
    pin: &Path,
) -> Result<(), OpenError> {
    let refused = |source| OpenError::Cgroup {
        path: cgroup.path.clone(),
        source,
    };
    let wrong_link_type = |_| ProgramError::UnexpectedProgramType;
    let directory = File::open(&cgroup.directory);
    let directory = directory.map_err(OpenError::pin_directory(&cgroup.directory))?;
    // With a link, all programs of the cgroup run, whatever the mode is.
    let mode = CgroupAttachMode::Single;
    let link = match ebpf.program_mut(name).ok_or(OpenError::Missing(name))? {
        Program::CgroupSockAddr(program) => {
            let id = program.attach(directory, mode).map_err(refused)?;
            FdLink::try_from(program.take_link(id)?).map_err(wrong_link_type)?
        }
        Program::CgroupSock(program) => {
            let id = program.attach(directory, mode).map_err(refused)?;
            FdLink::try_from(program.take_link(id)?).map_err(wrong_link_type)?
        }
        Program::SockOps(program) => {
            let id = program.attach(directory, mode).map_err(refused)?;
            FdLink::try_from(program.take_link(id)?).map_err(wrong_link_type)?
        }
        _ => return Err(ProgramError::UnexpectedProgramType.into()),
    };
    pin_link(link, pin)
}

/// Returns true if `pins` has links to a cgroup.
pub(crate) fn has_links(pins: &Path) -> bool {
    pinned_links(pins).next().is_some()
}

/// Returns the pinned links in `pins`.
fn pinned_links(pins: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    pins_with_prefix(pins, PIN_PREFIX)
}

/// Prepares the pinned tables for adoption. If no program uses them, they are removed, so that they
/// are created again with the right size. They are tiny if they were created for a configuration
/// that did not steer any processes.
pub(crate) fn prepare_tables(pins: &Path) -> Result<(), OpenError> {
    if pinned_links(pins).next().is_some() || counts_for_proxy(pins) {
        cells::create_for_existing_sockets::<Ipv4>(pins)?;
        return cells::create_for_existing_sockets::<Ipv6>(pins);
    }
    let mut tables = SOCKET_MAPS.iter();
    tables.try_for_each(|table| remove_pin(&pins.join(table)))
}
