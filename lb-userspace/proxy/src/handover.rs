//! Hands the proxy's listeners and connections to the next agent, through the service manager.
//!
//! [`State`] is stored data: the agent of a later release reads it after an upgrade. It also has the
//! proxied services with their targets, because no pinned map has them.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use lb_common::tables::packed::Packing;
use lb_common::tables::service::ServiceId;
use lb_common::tables::socket::SocketCookie;
use lb_common::tables::target::TargetId;
use lb_common::tables::verdict::Reason;
use lb_config::Mode;
use lb_engine::{KernelTables, NextHop, ServiceEntry, Settings, TargetEntry};
use lb_host::process::descriptor_store;
use lb_http::{Addresses, Tunnel};
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use super::Listeners;
use super::connection::{Client, Connection, Parts, Progress, Server};
use super::policy::{Assignment, Lease, Policy};
use super::sockets::set_options;
use super::stream::Stream;
use super::tables::now_us;

/// The description of the descriptors. They follow in this order: the listeners, for each
/// connection the client's socket and, if it has one, the server's, and the local listeners.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct State {
    services: Vec<SavedService>,
    targets: Vec<SavedTarget>,
    listeners: Vec<SocketAddr>,
    connections: Vec<SavedConnection>,
    /// Releases up to 0.6.0 lack this and the counts.
    #[serde(default)]
    local_listeners: Vec<SocketAddr>,
    #[serde(default)]
    counts: SavedCounts,
}

/// The proxy's counters. They are added to those of the kernel, which survive a restart. Without them,
/// the sum would drop, which Prometheus takes for a reset to zero.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct SavedCounts {
    verdicts: Vec<SavedVerdicts>,
    targets: Vec<SavedTargetCounts>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct SavedVerdicts {
    service: u16,
    /// `None` for a removed service, whose verdicts are still part of the totals.
    listen: Option<SocketAddr>,
    reason: u8,
    count: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct SavedTargetCounts {
    id: u32,
    listen: SocketAddr,
    server: SocketAddr,
    counts: Vec<u64>,
}

impl SavedCounts {
    fn of(policy: &Policy) -> Self {
        let mut saved = Self::default();
        let verdicts = policy.verdicts.lock().clone();
        let tables = policy.tables();
        let listeners = listeners_by_id(&tables.installed);
        for ((service, reason), count) in verdicts {
            saved.verdicts.push(SavedVerdicts {
                service: service.0,
                listen: listeners.get(&service).copied(),
                reason: reason as u8,
                count,
            });
        }
        let mut sums = HashMap::<_, [u64; 7]>::new();
        tables.for_each_counters(|id, counters| {
            let sums = sums.entry(id).or_default();
            for (sum, count) in sums.iter_mut().zip(counters.stored()) {
                *sum += count.load(Ordering::Relaxed);
            }
        });
        for (id, counts) in sums {
            let Some(target) = tables.installed.targets.get(&id) else {
                continue;
            };
            saved.targets.push(SavedTargetCounts {
                id: id.0,
                listen: target.listen,
                server: target.server,
                counts: counts.into(),
            });
        }
        saved
    }

    /// Restores the counters whose IDs still have the same meaning.
    fn restore(&self, policy: &Policy) {
        let listeners = listeners_by_id(&policy.tables().installed);
        for saved in &self.verdicts {
            let service = ServiceId(saved.service);
            if listeners.get(&service).copied() == saved.listen
                && let Some(reason) = Reason::from_number(saved.reason)
            {
                let mut verdicts = policy.verdicts.lock();
                verdicts.insert((service, reason), saved.count);
            }
        }
        let tables = policy.tables();
        for saved in &self.targets {
            let id = TargetId(saved.id);
            let installed = tables.installed.targets.get(&id);
            let addresses = installed.map(|target| (target.listen, target.server));
            if addresses != Some((saved.listen, saved.server)) {
                continue;
            }
            let state = tables.use_state(id);
            for (counter, &count) in state.counters.stored().into_iter().zip(&saved.counts) {
                counter.store(count, Ordering::Relaxed);
            }
        }
    }
}

fn listeners_by_id(installed: &KernelTables) -> HashMap<ServiceId, SocketAddr> {
    let services = installed.services.iter();
    services
        .map(|(&listen, service)| (service.id, listen))
        .collect()
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct SavedService {
    listen: SocketAddr,
    id: u16,
    first_slot: u32,
    is_single: bool,
    /// The targets that get new connections.
    serving: Vec<u32>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct SavedTarget {
    id: u32,
    service: u16,
    listen: SocketAddr,
    server: SocketAddr,
    accepts: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Addresses")]
struct SavedAddresses {
    client: SocketAddr,
    source: IpAddr,
    listen: SocketAddr,
    destination: SocketAddr,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct SavedConnection {
    #[serde(with = "SavedAddresses")]
    request: Addresses,
    needs_header: bool,
    is_counted: bool,
    accepted_us: u64,
    server: Option<SavedServer>,
    /// Bytes from the client, and from the server.
    bytes: [u64; 2],
    /// The part of them that was not forwarded yet, in Base64.
    pending: [String; 2],
    /// Releases up to 0.4.0 lack this.
    #[serde(default)]
    progress: Progress,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct SavedServer {
    cookie: u64,
    target: u32,
    address: SocketAddr,
    source: SocketAddr,
    handshake_us: u32,
}

/// A connection between two agents. If it is dropped, both ends get a RST: a FIN would look like the
/// regular end of the data.
pub(super) struct KeptConnection {
    saved: SavedConnection,
    client: OwnedFd,
    server: Option<OwnedFd>,
    lease: Option<Lease>,
}

impl KeptConnection {
    pub(super) fn keep((parts, progress): (Parts, Progress)) -> io::Result<Self> {
        let Parts {
            client,
            streams: [mut to_server, mut to_client],
            ..
        } = parts;
        let (mut saved_server, mut server) = (None, None);
        if let Some(Server {
            socket,
            lease,
            handshake: Some((source, handshake_us)),
        }) = parts.server
        {
            server = socket;
            if lease.assignment.is_stale() {
                return Err(io::Error::other("its server's connections were reset"));
            }
            saved_server = Some(SavedServer {
                cookie: lease.cookie.0,
                target: lease.assignment.target.0,
                address: lease.assignment.server,
                source,
                handshake_us,
            });
            // The kernel's tables must go on counting the connection.
            std::mem::forget(lease);
        }
        let pending = [to_server.take_pending()?, to_client.take_pending()?];
        let saved = SavedConnection {
            request: client.request,
            needs_header: client.needs_header,
            is_counted: client.is_counted,
            accepted_us: client.accepted_us,
            server: saved_server,
            progress,
            bytes: [to_server.bytes, to_client.bytes],
            pending: pending.map(|bytes| BASE64_STANDARD.encode(bytes)),
        };
        Ok(Self {
            saved,
            client: client.socket,
            server,
            lease: None,
        })
    }

    /// Returns a connection of the mode `http` that is between two requests.
    pub(super) fn of_http(client: lb_http::Client) -> Self {
        let saved = SavedConnection {
            request: client.addresses,
            needs_header: client.needs_header,
            is_counted: client.is_counted,
            accepted_us: now_us(),
            server: None,
            bytes: [client.pending.len() as u64, 0],
            pending: [BASE64_STANDARD.encode(client.pending), String::new()],
            progress: Progress::default(),
        };
        Self {
            saved,
            client: client.socket,
            server: None,
            lease: None,
        }
    }

    /// Returns an upgraded connection, unless the target of its `request` is gone or was reset.
    pub(super) fn of_tunnel(
        tunnel: Tunnel,
        request: &Assignment,
        policy: &Arc<Policy>,
    ) -> Option<Self> {
        let mut kept = Self::of_http(tunnel.client);
        let (cookie, &Assignment { target, server, .. }) = (policy.new_cookie(), request);
        kept.lease = Some(policy.adopt(&kept.saved.request, cookie, (target, server))?);
        let source = SocketAddr::try_from(rustix::net::getsockname(&tunnel.server).ok()?).ok()?;
        kept.saved.server = Some(SavedServer {
            cookie: cookie.0,
            target: target.0,
            address: server,
            source,
            handshake_us: 1,
        });
        kept.saved.bytes[1] = tunnel.from_server.len() as u64;
        kept.saved.pending[1] = BASE64_STANDARD.encode(tunnel.from_server);
        kept.server = Some(tunnel.server);
        (!request.is_stale()).then_some(kept)
    }

    /// Returns the connection, with the socket options of this release.
    pub(super) fn resume(self) -> io::Result<Connection> {
        let saved = self.saved;
        let stream = |index: usize| {
            let pending = BASE64_STANDARD.decode(&saved.pending[index]);
            io::Result::Ok(Stream::resume(
                pending.map_err(io::Error::other)?,
                saved.bytes[index],
            ))
        };
        let streams = [stream(0)?, stream(1)?];
        self.server
            .iter()
            .chain([&self.client])
            .try_for_each(set_options)?;
        let server = saved.server.zip(self.lease).map(|(saved, lease)| Server {
            lease,
            socket: self.server,
            handshake: Some((saved.source, saved.handshake_us)),
        });
        let client = Client {
            socket: self.client,
            request: saved.request,
            needs_header: saved.needs_header,
            is_counted: saved.is_counted,
            accepted_us: saved.accepted_us,
        };
        Ok(Connection::new(client, server, streams).with_progress(saved.progress))
    }

    /// Returns the ID under which the connection is counted, if it has a server.
    pub(super) fn cookie(&self) -> Option<SocketCookie> {
        self.lease.as_ref().map(|lease| lease.cookie)
    }
}

/// Gives everything to the service manager.
pub(super) fn save(
    policy: &Policy,
    listeners: &Listeners,
    local_listeners: &Listeners,
    mut connections: Vec<KeptConnection>,
) -> io::Result<()> {
    let mut state = State::of(&policy.tables().installed);
    state.counts = SavedCounts::of(policy);
    state.listeners = listeners.keys().copied().collect();
    let listeners = listeners
        .values()
        .map(|listener| listener.try_clone().map(OwnedFd::from));
    let mut descriptors = listeners.collect::<io::Result<Vec<_>>>()?;
    // Waiting clients join the next queue in the same order.
    connections.sort_by_key(|connection| connection.saved.accepted_us);
    for connection in connections {
        state.connections.push(connection.saved);
        descriptors.push(connection.client);
        descriptors.extend(connection.server);
    }
    // These come last, so that an earlier release closes them.
    for (&address, listener) in local_listeners {
        state.local_listeners.push(address);
        descriptors.push(listener.try_clone()?.into());
    }
    descriptor_store::store(&serde_json::to_vec(&state)?, &descriptors)
}

/// What the previous agent has left.
#[derive(Default)]
pub struct Inheritance {
    state: State,
    pub(super) listeners: Listeners,
    pub(super) local_listeners: Listeners,
    connections: Vec<KeptConnection>,
}

impl Inheritance {
    /// Returns the addresses of the listeners that [`Self::take`] would return.
    ///
    /// # Errors
    /// The service manager's descriptors cannot be read.
    pub fn peek_listeners() -> io::Result<Vec<SocketAddr>> {
        let Some(description) = descriptor_store::peek_description()? else {
            return Ok(Vec::new());
        };
        Ok(serde_json::from_slice::<State>(&description)?.listeners)
    }

    /// Takes the descriptors from the service manager. If that fails, the connections are reset.
    pub fn take() -> Self {
        let inheritance = descriptor_store::take().and_then(|stored| match stored {
            Some((state, descriptors)) => Self::new(serde_json::from_slice(&state)?, descriptors),
            None => Ok(Self::default()),
        });
        inheritance.unwrap_or_else(|error| {
            warn!(%error, "cannot take over the proxy's connections from the previous agent");
            Self::default()
        })
    }

    fn new(mut state: State, descriptors: Vec<OwnedFd>) -> io::Result<Self> {
        let mut descriptors = descriptors.into_iter();
        let mut next = || descriptors.next().ok_or(io::ErrorKind::UnexpectedEof);
        let mut listeners = Listeners::new();
        for &listen in &state.listeners {
            listeners.insert(listen, Arc::new(next()?.into()));
        }
        let mut connections = Vec::new();
        for saved in state.connections.drain(..) {
            connections.push(KeptConnection {
                client: next()?,
                server: saved.server.map(|_| next()).transpose()?,
                saved,
                lease: None,
            });
        }
        let mut local_listeners = Listeners::new();
        for &address in &state.local_listeners {
            local_listeners.insert(address, Arc::new(next()?.into()));
        }
        Ok(Self {
            state,
            listeners,
            local_listeners,
            connections,
        })
    }

    /// Adds the proxied services and their targets to the tables that the engine adopts.
    pub fn add_to(&self, installed: &mut KernelTables) {
        self.state.add_to(installed);
    }

    /// Restores the counters, and counts the connections in the tables. Returns the connections whose
    /// target still exists.
    pub(super) fn adopt(self, policy: &Arc<Policy>) -> Vec<KeptConnection> {
        self.state.counts.restore(policy);
        let mut connections = self.connections;
        let total = connections.len();
        connections.retain_mut(|connection| {
            let Some(server) = connection.saved.server else {
                return true;
            };
            let (cookie, target) = (SocketCookie(server.cookie), TargetId(server.target));
            let request = &connection.saved.request;
            connection.lease = policy.adopt(request, cookie, (target, server.address));
            connection.lease.is_some()
        });
        if total > 0 {
            let (kept, reset) = (connections.len(), total - connections.len());
            info!(
                kept,
                reset, "took over the proxy's connections from the previous agent"
            );
        }
        connections
    }
}

impl State {
    fn of(installed: &KernelTables) -> Self {
        let services = installed.services.iter();
        let services = services.filter(|(_, service)| service.settings.is_proxied);
        let services = services.map(|(&listen, service)| SavedService {
            listen,
            id: service.id.0,
            first_slot: service.first_slot,
            is_single: service.members == 0,
            serving: installed.selectable(listen).iter().map(|id| id.0).collect(),
        });
        let targets = installed.targets.iter();
        let targets = targets.filter(|(_, target)| target.mode == Mode::Proxy);
        let targets = targets.map(|(id, target)| SavedTarget {
            id: id.0,
            service: target.service.0,
            listen: target.listen,
            server: target.server,
            accepts: target.accepts,
        });
        Self {
            services: services.collect(),
            targets: targets.collect(),
            ..Self::default()
        }
    }

    /// The engine only learns from these entries which servers are in use. Its first plan writes the
    /// settings, the weights and the real tables, before the proxy accepts a connection.
    fn add_to(&self, installed: &mut KernelTables) {
        let is_taken = |target: &SavedTarget| installed.targets.contains_key(&TargetId(target.id));
        let conflicts = |service: &SavedService| {
            let mut others = installed.services.iter();
            u32::from(service.id) >= installed.service_room
                || installed.slots.contains_key(&service.first_slot)
                || others
                    .any(|(&listen, other)| listen == service.listen || other.id.0 == service.id)
        };
        // Another agent has changed the kernel's tables in between.
        if self.targets.iter().any(is_taken) || self.services.iter().any(conflicts) {
            return;
        }
        for target in &self.targets {
            let entry = TargetEntry {
                service: ServiceId(target.service),
                listen: target.listen,
                server: target.server,
                mode: Mode::Proxy,
                send_proxy: None,
                weight: 1,
                max_connections: None,
                accepts: target.accepts,
                next_hop: NextHop::PROXY,
            };
            installed.targets.insert(TargetId(target.id), entry);
        }
        for service in &self.services {
            let serving: Vec<TargetId> = service.serving.iter().copied().map(TargetId).collect();
            let (table, members) = match service.is_single {
                true => (
                    vec![serving.first().copied().unwrap_or_default()],
                    Vec::new(),
                ),
                false => (serving.clone(), serving),
            };
            let entry = ServiceEntry {
                id: ServiceId(service.id),
                first_slot: service.first_slot,
                slots: table.len() as u32,
                members: members.len() as u32,
                packing: Packing::NONE,
                settings: Settings {
                    is_proxied: true,
                    ..Settings::default()
                },
            };
            installed.services.insert(service.listen, entry);
            let range = Arc::new([table, members].concat());
            installed.slots.insert(service.first_slot, range);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first format, as a release has written it.
    const STORED: &str = r#"{
        "services": [{"listen": "127.0.0.1:5000", "id": 1, "first_slot": 7, "is_single": true, "serving": [3]}],
        "targets": [{"id": 3, "service": 1, "listen": "127.0.0.1:5000", "server": "[::1]:5432", "accepts": true}],
        "listeners": [],
        "connections": [{
            "request": {"client": "127.0.0.1:40000", "source": "127.0.0.1", "listen": "127.0.0.1:5000", "destination": "127.0.0.1:5000"},
            "needs_header": false, "is_counted": true, "accepted_us": 5,
            "server": {"cookie": 9223372036854775809, "target": 3, "address": "[::1]:5432", "source": "[::1]:40002", "handshake_us": 80},
            "bytes": [4, 0], "pending": ["cGluZw==", ""]
        }]
    }"#;

    fn inherit() -> Inheritance {
        let (client, server) = std::os::unix::net::UnixStream::pair().unwrap();
        let state = serde_json::from_str(STORED).unwrap();
        Inheritance::new(state, vec![client.into(), server.into()]).unwrap()
    }

    #[test]
    fn the_stored_format_gives_back_the_leader_and_counts_its_connection() {
        let (inheritance, mut installed) = (inherit(), KernelTables::default());
        inheritance.add_to(&mut installed);
        let listen = "127.0.0.1:5000".parse().unwrap();
        assert_eq!(installed.single_target(listen), Some(TargetId(3)));
        assert_eq!(State::of(&installed), inheritance.state);
        let policy = Arc::new(Policy::new(installed, None));
        let connections = inheritance.adopt(&policy);
        assert_eq!(policy.open_connections(), [(TargetId(3), 1)]);
        drop(connections);
        assert_eq!(policy.open_connections(), []);
    }

    #[test]
    fn a_connection_is_not_given_to_another_server_with_the_same_id() {
        let (inheritance, mut installed) = (inherit(), KernelTables::default());
        inheritance.add_to(&mut installed);
        let target = installed.targets.get_mut(&TargetId(3)).unwrap();
        target.server.set_port(5433);
        let policy = Arc::new(Policy::new(installed, None));
        assert!(inheritance.adopt(&policy).is_empty());
    }
}
