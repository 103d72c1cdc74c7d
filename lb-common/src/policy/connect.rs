//! Connections from processes on this host, steered in `connect()`: the destination address is
//! changed before the first packet, and from then on the socket talks to its server directly.
//!
//! Access rules, limits, target selection and connection counts are the same as for packets.
//! One thing differs: these packets do not pass through the balancer, so a connection counts as
//! open from `connect()` until its socket is no longer connected, or the process closes it.

use core::hint::cold_path;

use crate::policy::admit::check_limits;
use crate::policy::choose::{Choice, select_free_target};
use crate::policy::connection_count;
use crate::policy::connection_log::{log_closed_socket, log_refused_connect};
use crate::policy::handshake::exceeded_limit;
use crate::tables::flow::{FlowKey, Tick};
use crate::tables::service::{Service, SourceKey};
use crate::tables::socket::{SocketCookie, SteeredSocket};
use crate::tables::tried::TriedServers;
use crate::tables::verdict::{Reason, Verdict};
use crate::tables::{Affinity, Inserted, Sockets};
use crate::wire::addr::{Address, Port};
use crate::wire::frame::Segment;

/// Returns a SYN for a connection that is about to be opened. `bound_address` is the local address
/// of the socket, and `cookie` its ID.
///
/// If the socket is not bound to an address, the VIP is used as the client address, because
/// Linux also selects it as the source of a connection to an address of this host. The source
/// port is not known yet. The cookie takes its place, so that hashes still spread the
/// connections of a client.
#[inline(always)]
pub fn synthetic_syn<A: Address>(
    bound_address: A,
    vip: A,
    port: Port,
    cookie: SocketCookie,
) -> Segment<A> {
    let source = if bound_address == A::default() {
        vip
    } else {
        bound_address
    };
    Segment {
        key: connection_key(source, cookie, vip, port),
        ..Segment::default()
    }
}

/// Returns the key of a socket's connection: see [`synthetic_syn`].
#[inline(always)]
const fn connection_key<A>(source: A, cookie: SocketCookie, vip: A, port: Port) -> FlowKey<A> {
    FlowKey {
        source,
        destination: vip,
        source_port: Port(cookie.0 as u16),
        destination_port: port,
    }
}

/// Steers a connection to `service`. An earlier connection of the socket must have been released.
/// Returns [`Reason::Opened`] with the selected target, or the
/// reason for the rejection.
#[inline(always)]
pub fn connect<A: Address, T: Sockets<A>>(
    tables: &T,
    cookie: SocketCookie,
    syn: &Segment<A>,
    service: &Service,
    now: Tick,
) -> Verdict {
    let reject = |reason| {
        cold_path();
        let verdict = Verdict::for_service(reason, service.id);
        log_refused_connect(tables, &syn.key, &verdict);
        verdict
    };
    let tried = TriedServers::default();
    if let Err(reason) = check_limits(tables, syn, service, &tried) {
        return reject(reason);
    }
    let choice = match select_free_target(tables, syn, service, &tried, now) {
        Ok(choice) => choice,
        Err(reason) => return reject(reason),
    };
    let reason = open(tables, cookie, syn, service, &choice, now);
    if reason != Reason::Opened {
        return reject(reason);
    }
    if service.affinity_timeout != 0 {
        cold_path();
        let affinity = Affinity {
            target: choice.version.target,
            generation: choice.version.generation,
            last_used: now,
        };
        let client = SourceKey::new(syn.key.source, service.id);
        tables.set_affinity(&client, &affinity);
    }
    Verdict {
        target: choice.version.target,
        ..Verdict::for_service(Reason::Opened, service.id)
    }
}

/// Counts the connection and adds the socket to SOCKETS. Returns [`Reason::Opened`], or the
/// reason for the rejection.
#[inline(always)]
fn open<A: Address, T: Sockets<A>>(
    tables: &T,
    cookie: SocketCookie,
    syn: &Segment<A>,
    service: &Service,
    choice: &Choice,
    now: Tick,
) -> Reason {
    let id = choice.version.target;
    let client = syn.key.source;
    let Some(target) = tables.target(id).filter(|target| target.is_installed()) else {
        return Reason::NoTarget;
    };
    let previous = connection_count::count_opened(tables, service.id, id, client);
    let reason = match exceeded_limit(tables, Some(service), &target, previous) {
        Some(reason) => reason,
        None => {
            let steered = SteeredSocket {
                client,
                target: id,
                generation: choice.version.generation,
                opened: now,
            };
            match tables.insert_socket(cookie, &steered) {
                // Check the target only after the insertion. The agent changes the slot, then
                // increments the generation, then searches for sockets to reset. So either the
                // agent finds this socket, or the change of the target is visible here.
                Inserted::Yes if is_current(tables, choice) => return Reason::Opened,
                Inserted::Yes => {
                    tables.remove_socket(cookie);
                    Reason::NoTarget
                }
                Inserted::Exists | Inserted::Full => Reason::TableFull,
            }
        }
    };
    cold_path();
    connection_count::count_closed(tables, service.id, id, client);
    reason
}

/// Returns false if the target was replaced or its connections were reset after the selection.
#[inline(always)]
fn is_current<A: Address, T: Sockets<A>>(tables: &T, choice: &Choice) -> bool {
    let Choice { version, slot } = *choice;
    (slot == Choice::NO_SLOT || tables.slot(slot) == version.target)
        && tables.generation(version.target) == version.generation
}

/// Removes the entry of a steered socket, and counts its connection as closed. Must be called when
/// the connection ends, when the process closes the socket, and before the socket is connected
/// again. No-op if there is no entry.
#[inline(always)]
pub fn release<A: Address, T: Sockets<A>>(tables: &T, cookie: SocketCookie) {
    let Some(steered) = tables.socket(cookie) else {
        return;
    };
    cold_path();
    // The connection may end on one CPU while the process closes the socket on another one. Only
    // the CPU that removes the entry counts the connection as closed.
    if !tables.remove_socket(cookie) {
        return;
    }
    let SteeredSocket { client, target, .. } = steered;
    if let Some(entry) = tables.target(target) {
        connection_count::count_closed(tables, entry.service, target, client);
        let key = connection_key(client, cookie, entry.vip, entry.vip_port);
        log_closed_socket(tables, &key, &steered, &entry);
    }
}

/// Returns the VIP and port that the process has connected to, or `None` if the socket was not
/// steered.
#[inline(always)]
pub fn peer_address<A: Address, T: Sockets<A>>(
    tables: &T,
    cookie: SocketCookie,
) -> Option<(A, Port)> {
    let target = tables.target(tables.socket(cookie)?.target)?;
    target
        .is_installed()
        .then_some((target.vip, target.vip_port))
}
