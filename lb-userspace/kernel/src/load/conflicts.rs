//! Finds other programs on our NICs that would process the same packets.
//!
//! Such a program belongs to another load balancer, or to another instance of lb with its pins on
//! another bpffs. Two instances of lb on one NIC reset each other's connections. Programs that
//! handle other packets do no harm.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use aya::maps::MapInfo;
use aya::programs::{ProgramInfo, loaded_links, loaded_programs};
use aya_obj::generated::bpf_prog_type::BPF_PROG_TYPE_XDP;
use lb_common::packet::emit::ack_probe;
use lb_common::tables::flow::FlowKey;
use lb_common::tables::layout::bytes_of;
use lb_common::tables::target::Hop;
use lb_common::wire::addr::{Address, Ipv4, Ipv6, Port};
use lb_common::wire::eth::EthernetHeader;
use lb_common::wire::network::NetworkHeader as _;
use lb_config::Config;
use tracing::warn;

use super::attach::{AttachContext, pinned_links};
use super::bpf_link::{Link, attached_programs};
use super::{Interface, OpenError};
use crate::bpf_syscall;

/// A map that all programs of lb use, and no other program has.
const LB_MAP_NAME: &[u8] = b"GENERATIONS";

/// Detaches the programs of dead agents from the NICs. All other programs stay attached.
///
/// Without `CAP_SYS_ADMIN`, the owner and the effect of a program cannot be determined. Only a
/// conflict with a running agent is then detected here.
///
/// # Errors
/// [`OpenError::ServedElsewhere`] if a running agent attached a program.
/// [`OpenError::OtherBalancer`] if a program redirects the packets of clients before we see them.
pub(super) async fn resolve_conflicts(
    config: &Config,
    context: AttachContext<'_>,
) -> Result<(), OpenError> {
    let own_programs = context
        .pins
        .parent()
        .map(pinned_programs)
        .unwrap_or_default();
    for interface in context.interfaces {
        let attached = attached_programs(interface.index).await.unwrap_or_default();
        let other_programs: BTreeSet<u32> = attached.difference(&own_programs).copied().collect();
        if other_programs.is_empty() {
            continue;
        }
        let found = loaded_programs().flatten();
        let found = found.filter(|program| other_programs.contains(&program.id()));
        let found: Vec<ProgramInfo> = found.collect();
        // A TC program can be attached next to any other program, so nothing else would stop a
        // second agent that cannot examine programs.
        if found.is_empty() && !context.interface_claim.is_exclusive() {
            return Err(OpenError::ServedElsewhere {
                interface: interface.name.clone(),
                kind: "XDP or TC",
            });
        }
        for program in found {
            if !is_lb(&program) {
                check_other_balancer(config, &program, interface)?;
            } else if context.interface_claim.is_exclusive() {
                // No other agent serves these interfaces, so the agent of this program is dead.
                detach(&program, interface);
            } else {
                return Err(OpenError::ServedElsewhere {
                    interface: interface.name.clone(),
                    kind: if is_xdp(&program) { "XDP" } else { "TC" },
                });
            }
        }
    }
    Ok(())
}

/// Returns the IDs of the programs with links that are pinned in a directory below `directory`.
fn pinned_programs(directory: &Path) -> BTreeSet<u32> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let pins = entries.flat_map(|entry| pinned_links(&entry.path()));
    let attachments = pins.filter_map(|pin| Link::from_pin(&pin).ok()?.attachment().ok());
    attachments.map(|link| link.program).collect()
}

fn is_lb(program: &ProgramInfo) -> bool {
    let maps = program.map_ids().ok().flatten().unwrap_or_default();
    let mut maps = maps.into_iter().filter_map(|id| MapInfo::from_id(id).ok());
    maps.any(|map| map.name() == LB_MAP_NAME)
}

fn is_xdp(program: &ProgramInfo) -> bool {
    program.program_type() == BPF_PROG_TYPE_XDP
}

fn detach(program: &ProgramInfo, interface: &Interface) {
    let links = loaded_links().flatten();
    for link in links.filter(|link| link.program_id() == program.id()) {
        let interface = &interface.name;
        match Link::from_id(link.id()).and_then(|link| link.detach()) {
            Ok(()) => warn!(
                interface,
                "detached the program of a dead agent with its pins on another bpffs; its \
                 connections are lost"
            ),
            Err(error) => warn!(interface, %error, "cannot detach the program of a dead agent"),
        }
    }
}

/// Returns an error if an XDP program redirects packets that clients send to a VIP. Such a program
/// sees packets before our hooks. TC programs are no problem, because lb attaches its own TC
/// program in front of them.
fn check_other_balancer(
    config: &Config,
    program: &ProgramInfo,
    interface: &Interface,
) -> Result<(), OpenError> {
    const XDP_TX: u32 = 3;
    const XDP_REDIRECT: u32 = 4;
    if !is_xdp(program) {
        return Ok(());
    }
    let Ok(fd) = program.fd() else {
        return Ok(());
    };
    for service in config.listening_services() {
        if let Ok(XDP_TX | XDP_REDIRECT) =
            bpf_syscall::run_program(&fd, &test_frame(service.listen))
        {
            return Err(OpenError::OtherBalancer {
                interface: interface.name.clone(),
                program: program.name_as_str().unwrap_or_default().to_owned(),
                listen: service.listen,
            });
        }
    }
    Ok(())
}

/// Returns a packet from a client to a service. The client has an address that is reserved for
/// documentation (RFC 5737, RFC 3849).
fn test_frame(listen: SocketAddr) -> Vec<u8> {
    const CLIENT_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
    const CLIENT_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
    match listen.ip() {
        IpAddr::V4(vip) => test_segment::<Ipv4>(CLIENT_V4.into(), vip.into(), listen.port()),
        IpAddr::V6(vip) => test_segment::<Ipv6>(CLIENT_V6.into(), vip.into(), listen.port()),
    }
}

fn test_segment<A: Address>(source: A, destination: A, port: u16) -> Vec<u8> {
    let key = FlowKey {
        source,
        destination,
        source_port: Port::new(50000),
        destination_port: Port::new(port),
    };
    let eth = EthernetHeader::new(Hop::default(), A::Header::ETHER_TYPE);
    let headers = ack_probe(&key, 1);
    [bytes_of(&eth), bytes_of(&headers)].concat()
}
