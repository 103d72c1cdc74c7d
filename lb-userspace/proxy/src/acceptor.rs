//! Accepts new connections, and gives each to the thread with the fewest connections.
//!
//! Only the first thread accepts, so a new connection wakes at most two threads. Pooled connections
//! last for hours, so the count spreads them better than a race between the threads would.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use lb_http::Addresses;
use lb_kernel::firewall::ListenerFilter;
use lb_kernel::tables::canonical_socket_address;
use rustix::event::epoll::{self, EventFlags};
use tracing::{debug, warn};

use super::connection::{Client, Connection};
use super::event_loop::{EventLoop, Token};
use super::sockets::{Probes, accept, accept_another, reset_options, set_options};
use super::tables::now_us;
use super::worker::Command;
use super::{Listening, Shared};

/// Pause after `accept` has failed, for example because no file descriptor is free. The clients wait
/// in the listen queue meanwhile.
const PAUSE_US: u64 = 50_000;

/// After this many connections of a listener, the open connections get their turn.
const ACCEPTS_PER_TURN: usize = 64;

/// The listeners of a thread.
#[derive(Default)]
pub(super) struct Acceptor {
    listeners: BTreeMap<u32, (Listening, Arc<TcpListener>)>,
    last_number: u32,
    /// The listeners that may have connections.
    ready: Vec<u32>,
    paused_until_us: u64,
}

impl Acceptor {
    /// Accepts from exactly these listeners.
    pub(super) fn listen(
        &mut self,
        mut wanted: BTreeMap<Listening, Arc<TcpListener>>,
        epoll: &OwnedFd,
    ) {
        self.listeners.retain(|_, (key, listener)| {
            let stays = wanted
                .get(key)
                .is_some_and(|new| Arc::ptr_eq(new, listener));
            match stays {
                true => drop(wanted.remove(key)),
                false => drop(epoll::delete(epoll, listener)),
            }
            stays
        });
        for (key, listener) in wanted {
            // The listener may be from an earlier release or another mode.
            reset_options(&listener);
            self.last_number += 1;
            match epoll::add(
                epoll,
                &listener,
                Token::Listener(self.last_number).encode(),
                EventFlags::IN | EventFlags::ET,
            ) {
                Ok(()) => drop(self.listeners.insert(self.last_number, (key, listener))),
                Err(error) => warn!(%error, "a thread of the proxy cannot accept connections"),
            }
        }
    }

    /// Notes the event of a listener.
    pub(super) fn note(&mut self, number: u32) {
        if !self.ready.contains(&number) {
            self.ready.push(number);
        }
    }

    /// Accepts the waiting connections. Returns when this has to be called again without an event.
    pub(super) fn accept(&mut self, event_loop: &mut EventLoop) -> u64 {
        let now_us = event_loop.context.now_us;
        self.ready.retain(|number| {
            let Some((key, listener)) = self.listeners.get(number) else {
                return false;
            };
            let attempts = if now_us < self.paused_until_us {
                0
            } else {
                ACCEPTS_PER_TURN
            };
            for attempt in 0..attempts {
                let accept = if attempt == 0 { accept } else { accept_another };
                match accept(listener) {
                    Ok((socket, address)) => {
                        if let Some(client) =
                            identify(&event_loop.context.shared, *key, socket, address)
                        {
                            distribute(client, event_loop);
                        }
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock => return false,
                    Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                    // The listener was shut down, and is about to be removed.
                    Err(error) if error.kind() == ErrorKind::InvalidInput => return false,
                    Err(error) => {
                        debug!(%error, "the proxy cannot accept a connection");
                        self.paused_until_us = now_us + PAUSE_US;
                        break;
                    }
                }
            }
            true
        });
        if self.ready.is_empty() {
            u64::MAX
        } else {
            self.paused_until_us
        }
    }
}

/// Returns a listener from which the first thread for HTTP accepts.
pub(super) fn for_http(
    shared: &Arc<Shared>,
    key: Listening,
    socket: Arc<TcpListener>,
) -> lb_http::Listener {
    let _ = set_options(&socket);
    Probes::HTTP.set(&socket);
    // The connections that are already in the listen queue have inherited the previous options.
    let has_old_clients = AtomicBool::new(true);
    let has_accepted = AtomicBool::new(false);
    let (shared, listener) = (Arc::clone(shared), Arc::clone(&socket));
    let accept = move || {
        let accepted = match has_accepted.load(Relaxed) {
            true => accept_another(&listener),
            false => accept(&listener),
        };
        has_accepted.store(accepted.is_ok(), Relaxed);
        let (socket, address) = accepted.inspect_err(|error| {
            if error.kind() == ErrorKind::WouldBlock {
                has_old_clients.store(false, Relaxed);
            }
        })?;
        if has_old_clients.load(Relaxed) {
            Probes::HTTP.set(&socket);
        }
        let Some(client) = identify(&shared, key, socket, address) else {
            return Ok(None);
        };
        if !shared.has_room() {
            shared.http.make_room(client.request.listen);
            client.reject(&shared);
        } else if shared.is_http(&client) {
            return Ok(Some(shared.to_http(client, Vec::new())));
        } else {
            // A reload has just changed the mode.
            reset_options(&client.socket);
            shared.mailboxes[0].connections().fetch_add(1, Relaxed);
            shared.mailboxes[0].send(Command::Serve(client));
        }
        Ok(None)
    };
    lb_http::Listener {
        socket,
        accept: Arc::new(accept),
    }
}

/// If the proxy has used its share of the file descriptors, the connection is rejected.
fn distribute(client: Client, event_loop: &mut EventLoop) {
    let shared = &event_loop.context.shared;
    if !shared.has_room() {
        return client.reject(shared);
    }
    if shared.is_http(&client) {
        return shared.serve_http(client, Vec::new());
    }
    // Of equal ones, this is the first: the own thread.
    let mailboxes = shared.mailboxes.iter().enumerate();
    let Some((index, mailbox)) = mailboxes.min_by_key(|(_, it)| it.connections().load(Relaxed))
    else {
        return;
    };
    // It is counted here, so that it counts for the next connection of a burst.
    mailbox.connections().fetch_add(1, Relaxed);
    match index {
        0 => event_loop.add(Connection::new(client, None, Default::default())),
        _ => mailbox.send(Command::Serve(client)),
    }
}

/// Finds the service that a new connection is for.
fn identify(
    shared: &Shared,
    key: Listening,
    socket: OwnedFd,
    client: SocketAddr,
) -> Option<Client> {
    let (source, listen, destination, is_counted, needs_header) = match key {
        Listening::Service(bound) => {
            let settings = shared.settings();
            let mut destination = bound;
            if bound.ip().is_unspecified() {
                destination.set_ip(
                    SocketAddr::try_from(rustix::net::getsockname(&socket).ok()?)
                        .ok()?
                        .ip(),
                );
            }
            let listen = settings.listener_for(bound, destination);
            if let Some(detours) = &shared.detours {
                let (service, is_detour) = (settings.of(listen), !shared.policy.is_proxied(listen));
                if is_detour {
                    detours.count(client, destination, service.proxies_local_clients);
                }
                // The inherited filter would cost time, and keep the maps of this agent.
                if is_detour || service.keeps_filter {
                    ListenerFilter::detach(&socket);
                }
            }
            let needs_header = settings.expects_header(listen, client.ip());
            (client.ip(), listen, destination, false, needs_header)
        }
        Listening::LocalClients { .. } => {
            // Anyone can connect to this port, but only the hook knows a service for a client.
            let origin = shared.policy.hook.as_ref()?.take_origin(client)?;
            let key = origin.key;
            let source = canonical_socket_address(key.source, key.source_port).ip();
            let listen = canonical_socket_address(key.destination, key.destination_port);
            (source, listen, listen, origin.is_counted != 0, false)
        }
    };
    Some(Client {
        socket,
        request: Addresses {
            client: SocketAddr::new(client.ip(), client.port()),
            source,
            listen,
            destination,
        },
        needs_header,
        is_counted,
        accepted_us: now_us(),
    })
}
