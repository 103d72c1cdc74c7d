//! Connections from processes on this host, steered in `connect()`: the destination address is
//! changed before the first packet, and from then on the socket talks to its server directly.
//!
//! Access rules, limits, target selection and connection counts are the same as for packets.
//! One thing differs: these packets do not pass through the balancer, so a connection counts as
//! open from `connect()` until its socket is no longer connected, or the process closes it.
//!
//! The agent's proxy runs the same policy for the connections that it has accepted: see [`admit`].

use core::hint::cold_path;

use crate::policy::admit::{check_limits, must_join_queue, rejection};
use crate::policy::choose::{Choice, select_free_target};
use crate::policy::connection_count;
use crate::policy::connection_log::{log_closed_socket, log_refused_connect};
use crate::policy::handshake::exceeded_limit;
use crate::tables::flow::{FlowKey, Tick};
use crate::tables::service::{Algorithm, Options, Service, SourceKey};
use crate::tables::siblings;
use crate::tables::socket::{SocketCookie, SteeredSocket};
use crate::tables::target::TargetId;
use crate::tables::tried::TriedServers;
use crate::tables::verdict::{Reason, Verdict};
use crate::tables::{Affinity, Inserted, Selection, Sockets, Tables};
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
/// Returns [`Reason::Opened`] with the selected target, or the reason for the rejection.
///
/// [`Reason::Queued`] means that the connection should wait in the proxy. If it cannot, the caller
/// must call [`refuse`].
#[inline(always)]
pub fn connect<A: Address, T: Sockets<A> + Tables<A>>(
    tables: &T,
    cookie: SocketCookie,
    syn: &Segment<A>,
    service: &Service,
    now: Tick,
) -> Verdict {
    match admit(tables, cookie, syn, service, &TriedServers::default(), now) {
        Ok(target) => Verdict {
            target,
            ..Verdict::for_service(Reason::Opened, service.id)
        },
        Err(reason) => {
            cold_path();
            let verdict = rejection(reason, service.id, service.options, TargetId::NONE);
            match verdict.reason {
                Reason::Queued if !service.is_direct_only() => verdict,
                _ => refuse(tables, syn, &verdict),
            }
        }
    }
}

/// Returns true if the servers of `service` expect a header of the PROXY protocol. Only the proxy can
/// send it for a socket.
#[inline(always)]
pub fn needs_header<A: Address, T: Selection<A>>(tables: &T, service: &Service) -> bool {
    let target = tables.target(tables.slot(service.first_slot));
    target.is_some_and(|target| target.proxy_version().is_some())
}

/// Returns true if a client should connect to the proxy even if a server is available. A socket
/// cannot change its server after `connect()`, so only the proxy can try another one. If the proxy
/// does not run, the caller must continue with [`connect`].
#[inline(always)]
pub fn prefers_proxy<A: Address, T: Selection<A>>(tables: &T, service: &Service) -> bool {
    service.options.contains(Options::PROXY_LOCAL_CLIENTS)
        && !service.is_direct_only()
        && has_server_or_queue(tables, service)
}

/// Returns false if the proxy could only reset a client. Its `connect()` must fail instead, so that a
/// test of the port fails, and the client can try another address before it sends a request.
#[inline(always)]
pub fn has_server_or_queue<A: Address, T: Selection<A>>(tables: &T, service: &Service) -> bool {
    service.options.contains(Options::QUEUE)
        || tables
            .target(tables.slot(service.first_slot))
            .is_some_and(|target| target.is_installed())
}

/// The network namespaces in which the agent can reset a socket.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResetScope(u64);

impl ResetScope {
    /// All namespaces.
    pub const ALL: Self = Self(0);
    /// No namespace.
    pub const NONE: Self = Self(u64::MAX);

    /// Returns the scope that only has the namespace with this cookie.
    #[must_use]
    pub const fn only(namespace: u64) -> Self {
        Self(namespace)
    }

    /// Returns true if a socket in this `namespace` may connect directly to a server. Any other socket
    /// would stay with a former leader, so it must connect to the proxy, or be refused.
    #[inline(always)]
    pub fn contains(self, namespace: impl FnOnce() -> u64) -> bool {
        self.0 == Self::ALL.0 || self.0 == namespace()
    }

    /// Returns the value for the kernel program's variable.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 8] {
        self.0.to_ne_bytes()
    }
}

/// Logs a connection that got no server with `verdict`, and returns its final verdict.
#[inline(always)]
pub fn refuse<A: Address, T: Sockets<A> + Tables<A>>(
    tables: &T,
    syn: &Segment<A>,
    verdict: &Verdict,
) -> Verdict {
    let verdict = Verdict::for_service(verdict.refusal, verdict.service);
    log_refused_connect(tables, &syn.key, &verdict);
    verdict
}

/// Selects a target that is not in `tried`, and counts the connection as open until [`release`].
///
/// # Errors
/// The reason why the connection gets no target.
#[inline(always)]
pub fn admit<A: Address, T: Sockets<A>>(
    tables: &T,
    cookie: SocketCookie,
    syn: &Segment<A>,
    service: &Service,
    tried: &TriedServers,
    now: Tick,
) -> Result<TargetId, Reason> {
    check_turn(tables, syn, service, tried, now)?;
    let mut selecting = *syn;
    selecting.key.source = identity(&syn.key, service, || tables.host_address());
    let choice = select_free_target(tables, &selecting, service, tried, now)?;
    match open(tables, cookie, syn, service, &choice, now) {
        Reason::Opened => {}
        reason => return Err(reason),
    }
    update_affinity(tables, selecting.key.source, service, &choice, now);
    Ok(choice.version.target)
}

/// Only selects a target that is not in `tried`, for a request on a connection that is already open.
///
/// # Errors
/// The reason why the request gets no target.
pub fn select<A: Address, T: Sockets<A>>(
    tables: &T,
    syn: &Segment<A>,
    service: &Service,
    tried: &TriedServers,
    now: Tick,
) -> Result<TargetId, Reason> {
    let mut selecting = *syn;
    selecting.key.source = identity(&syn.key, service, || tables.host_address());
    let choice = select_free_target(tables, &selecting, service, tried, now)?;
    update_affinity(tables, selecting.key.source, service, &choice, now);
    Ok(choice.version.target)
}

#[inline(always)]
fn update_affinity<A: Address, T: Selection<A>>(
    tables: &T,
    client: A,
    service: &Service,
    choice: &Choice,
    now: Tick,
) {
    if service.affinity_timeout != 0 {
        cold_path();
        let affinity = Affinity {
            target: choice.version.target,
            generation: choice.version.generation,
            last_used: now,
        };
        tables.set_affinity(&SourceKey::new(client, service.id), &affinity);
    }
}

/// Returns the target that [`admit`] would select for a new connection, for `lb trace`.
///
/// # Errors
/// The reason why the connection would get no target.
pub fn predict<A: Address, T: Selection<A>>(
    tables: &T,
    syn: &Segment<A>,
    service: &Service,
    host_address: Option<A>,
    now: Tick,
) -> Result<TargetId, Reason> {
    let (tried, mut selecting) = (TriedServers::default(), *syn);
    check_turn(tables, syn, service, &tried, now)?;
    selecting.key.source = identity(&syn.key, service, || host_address);
    let choice = select_free_target(tables, &selecting, service, &tried, now)?;
    Ok(choice.version.target)
}

/// Checks the rules, the limits and the lease, and that a new connection does not overtake those in the queue.
#[inline(always)]
fn check_turn<A: Address, T: Selection<A>>(
    tables: &T,
    syn: &Segment<A>,
    service: &Service,
    tried: &TriedServers,
    now: Tick,
) -> Result<(), Reason> {
    check_limits(tables, syn, service, tried)?;
    if tables.lacks_agent(service.id) {
        cold_path();
        return Err(Reason::NoAgent);
    }
    match must_join_queue(tables, service, tried, now) {
        true => Err(Reason::ServiceFull),
        false => Ok(()),
    }
}

/// Returns the client address by which a target is selected. The VIP and the loopback address are
/// the same on every host, so with `source-hash`, the clients of all hosts would get one server.
#[inline(always)]
fn identity<A: Address>(
    key: &FlowKey<A>,
    service: &Service,
    host_address: impl FnOnce() -> Option<A>,
) -> A {
    if service.algorithm() == Algorithm::SourceHash
        && (key.source == key.destination || key.source.is_loopback())
        && let Some(address) = host_address()
    {
        return address;
    }
    key.source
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
    // The service had no server when `needs_header` was called.
    if target.proxy_version().is_some() && !cookie.is_of_proxy() {
        return Reason::NoTarget;
    }
    let previous = connection_count::count_opened(tables, service.id, id, client);
    let exceeded = match exceeded_limit(tables, Some(service), &target, previous) {
        None => siblings::exceeded_limit(tables, service, (id, &target), client),
        own => own,
    };
    let reason = match exceeded {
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
                // agent finds this socket, or the change of the target is visible here. The atomic
                // operation that ends the insertion is the full barrier for this.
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
pub fn release<A: Address, T: Sockets<A> + Tables<A>>(tables: &T, cookie: SocketCookie) {
    // The proxy knows more about its connections, and logs them itself.
    if let Some((steered, target)) = release_unlogged(tables, cookie)
        && !cookie.is_of_proxy()
    {
        let key = connection_key(steered.client, cookie, target.vip, target.vip_port);
        log_closed_socket(tables, &key, &steered, &target);
    }
}

/// Like [`release`], without the connection log. Returns the removed entry and its target.
#[inline(always)]
pub fn release_unlogged<A: Address, T: Sockets<A>>(
    tables: &T,
    cookie: SocketCookie,
) -> Option<(SteeredSocket<A>, T::TargetEntry)> {
    let steered = tables.socket(cookie)?;
    cold_path();
    // The connection may end on one CPU while the process closes the socket on another one. Only
    // the CPU that removes the entry counts the connection as closed.
    if !tables.remove_socket(cookie) {
        return None;
    }
    let target = tables.target(steered.target)?;
    connection_count::count_closed(tables, target.service, steered.target, steered.client);
    Some((steered, target))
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
