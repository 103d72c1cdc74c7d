//! What this crate needs from the proxy.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::time::{Duration, Instant};

use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;
use lb_common::tables::verdict::Reason;
use lb_engine::ClientFailure;
use lb_engine::retry::Refusal;
use tokio::sync::oneshot;

use super::{Record, RequestCounters};
use crate::decision::NoServer;

/// The ends of a client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The client.
    pub client: SocketAddr,
    /// The address to which rules and limits apply.
    pub source: IpAddr,
    /// The address and port of the service.
    pub listen: SocketAddr,
    /// The address that the client has connected to.
    pub destination: SocketAddr,
}

/// The connection of a client, between two requests. If it is dropped, the client gets a RST.
pub struct Client {
    /// A nonblocking socket.
    pub socket: OwnedFd,
    /// Its ends.
    pub addresses: Addresses,
    /// The address of this host at which it is connected, if that can move to a peer.
    pub vip: Option<IpAddr>,
    /// The bytes of the next request that were already read.
    pub pending: Vec<u8>,
    /// True until the header of the PROXY protocol was read.
    pub needs_header: bool,
    /// True if the connection has counted against the client's rate limit.
    pub is_counted: bool,
}

/// A connection after an upgrade or CONNECT.
pub struct Tunnel {
    /// The client, with the bytes for the server.
    pub client: Client,
    /// The socket of the server.
    pub server: OwnedFd,
    /// The bytes for the client.
    pub from_server: Vec<u8>,
}

/// Which servers a request may get.
#[derive(Clone, Copy, Debug)]
pub struct Choice<'a> {
    /// The address under which the tables have them.
    pub targets: SocketAddr,
    /// The servers that it has tried.
    pub tried: &'a [SocketAddr],
    /// The server that it should get, if that accepts requests.
    pub preferred: Option<SocketAddr>,
}

/// A request that has a server.
#[derive(Clone, Copy, Debug)]
pub struct OpenRequest {
    /// The service of the target.
    pub service: ServiceId,
    /// The target.
    pub target: TargetId,
    /// The address of the server.
    pub server: SocketAddr,
    /// The address and port that the server sees. `None` until it has accepted a connection.
    pub source: Option<SocketAddr>,
    /// When the request has arrived.
    pub started: Instant,
}

/// The selection, the queue and the limits.
pub trait Balancer: Send + Sync {
    /// Applies the rules and limits for connections. The connection counts until the result is dropped.
    ///
    /// # Errors
    /// The rule or limit that rejects it.
    fn admit(&self, client: &Addresses, is_counted: bool) -> Result<Box<dyn Send>, Refusal>;
    /// Counts and logs a connection that was not admitted.
    fn reject(&self, client: &Addresses, reason: Reason);
    /// Lets a socket send its RST although its address has left this host.
    fn prepare_reset(&self, socket: BorrowedFd<'_>);
    /// Reserves a file descriptor for a connection to a server, until the result is dropped. `None` if none
    /// is left.
    fn reserve_descriptor(&self) -> Option<Box<dyn Send>>;
    /// Selects a server for a request.
    ///
    /// # Errors
    /// Why there is none.
    fn select(&self, client: &Addresses, choice: Choice<'_>) -> Result<Box<dyn Lease>, NoServer>;
    /// Waits in the queue for one of the `targets`. `reason` is why there is none now.
    fn wait(&self, client: &Addresses, targets: SocketAddr, reason: Reason) -> Wait;
    /// The result ends when a check of the target that starts after this call has had its effect, or when
    /// the target gets no more requests.
    fn await_check(&self, target: TargetId) -> oneshot::Receiver<()>;
    /// Returns true if [`Self::log`] has an effect.
    fn is_logging(&self) -> bool;
    /// Logs a request that has ended.
    fn log(&self, record: Record);
}

/// A place in the queue.
type Wait = Pin<Box<dyn Future<Output = Result<Box<dyn Lease>, Reason>>>>;

/// A request counts as open at its server until its lease is dropped.
pub trait Lease: Send {
    /// Returns the service of the target, the target, and the address of its server.
    fn target(&self) -> (ServiceId, TargetId, SocketAddr);
    /// Returns how long the request may go on, if the connections of the target were reset.
    fn time_after_reset(&self) -> Option<Duration>;
    /// Returns true if the server is DOWN.
    fn is_down(&self) -> bool;
    /// Returns the counters of the target.
    fn counters(&self) -> &RequestCounters;
    /// Counts that the request has a connection. A new one has had this `handshake`.
    fn count_connected(&self, handshake: Option<Duration>);
    /// Counts bytes to the server, and from it.
    fn count_bytes(&self, bytes: [u64; 2]);
    /// Counts a request that has ended because of a reset of its target.
    fn count_cut_off(&self);
    /// Reports a failure to the engine.
    fn report(&self, failure: ClientFailure);
    /// Continues an upgraded connection as one of the proxy.
    fn relay(self: Box<Self>, tunnel: Tunnel);
}
