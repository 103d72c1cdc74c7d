//! The proxy's side of the hook in `connect()`: tells the hook where the proxy listens, finds out
//! what a client wanted, and counts its connection in the kernel's tables.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, Ordering};

use aya::maps::{Array, HashMap, MapData, MapError};
use lb_common::tables::flow::{FlowKey, Tick};
use lb_common::tables::layout::bytes_of;
use lb_common::tables::proxy::{Host, Origin, ProxyRequest};
use lb_common::tables::socket::SocketCookie;
use lb_common::tables::target::TargetId;
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::{Ipv4, Ipv6, Port};
use parking_lot::Mutex;
use tracing::warn;

use super::{PROXY_PROGRAM, SocketTable};
use crate::clock;
use crate::load::{Current, Datapath, OpenError};
use crate::tables::{Family, mapped_address};

/// How long local clients join the listen queue after a stop, in ticks. It covers a restart on a busy
/// host. If no agent starts, later clients go directly to the servers.
const RESTART_TICKS: u32 = 10_000;

/// The maps and programs that the proxy shares with the hook.
pub struct ProxyHook {
    current: Current,
    sockets: SocketTable,
    origins: Mutex<HashMap<MapData, FlowKey<Ipv6>, Origin>>,
    host_v4: Mutex<Array<MapData, Host<Ipv4>>>,
    host_v6: Mutex<Array<MapData, Host<Ipv6>>>,
    namespace: u64,
    steers: bool,
    steers_containers: bool,
    has_successor: AtomicBool,
}

impl ProxyHook {
    /// Opens the maps of `datapath`. Returns `None` if the proxy gets no clients of the kernel's services.
    ///
    /// # Errors
    /// A map does not exist or has another type.
    pub fn open(datapath: &Datapath) -> Result<Option<Self>, OpenError> {
        let current = datapath.current();
        if current.get().program(PROXY_PROGRAM).is_none() {
            return Ok(None);
        }
        Ok(Some(Self {
            current,
            sockets: SocketTable::open(datapath)?,
            origins: Mutex::new(datapath.reopen_typed_map("ORIGINS")?),
            host_v4: Mutex::new(datapath.reopen_typed_map("HOST_V4")?),
            host_v6: Mutex::new(datapath.reopen_typed_map("HOST_V6")?),
            // With 0, all clients use the host's address, which also works from this namespace.
            namespace: namespace_cookie().unwrap_or_default(),
            has_successor: AtomicBool::default(),
            steers: datapath.cgroup.is_some(),
            steers_containers: (datapath.cgroup.as_ref())
                .is_some_and(|cgroup| !cgroup.host_network_only),
        }))
    }

    /// Returns true if processes of this host are steered in `connect()`.
    pub const fn steers(&self) -> bool {
        self.steers
    }

    /// Returns true if clients can be in other network namespaces.
    pub const fn steers_containers(&self) -> bool {
        self.steers_containers
    }

    /// Sets [`Host::has_successor`] for the next announcements.
    pub fn set_has_successor(&self, has_successor: bool) {
        self.has_successor.store(has_successor, Ordering::Relaxed);
    }

    /// Stores the `addresses` of this host and the proxy's `listeners`, at most one of each family.
    /// The listeners are valid for [`Host::VALID_TICKS`].
    ///
    /// # Errors
    /// A map cannot be written.
    pub fn announce(&self, addresses: &[IpAddr], listeners: &[SocketAddr]) -> Result<(), MapError> {
        self.store(addresses, listeners, Host::<Ipv4>::VALID_TICKS)
    }

    /// Like [`Self::announce`], for listeners that the service manager keeps for the next agent. They
    /// are valid for about 10 s.
    ///
    /// # Errors
    /// A map cannot be written.
    pub fn announce_for_restart(
        &self,
        addresses: &[IpAddr],
        listeners: &[SocketAddr],
    ) -> Result<(), MapError> {
        self.store(addresses, listeners, RESTART_TICKS)
    }

    fn store(
        &self,
        addresses: &[IpAddr],
        listeners: &[SocketAddr],
        valid_ticks: u32,
    ) -> Result<(), MapError> {
        let valid_until = Tick(clock::now().0.wrapping_add(valid_ticks));
        let v4 = self.host(addresses, listeners, valid_until);
        self.host_v4.lock().set(0, &v4, 0)?;
        let v6 = self.host(addresses, listeners, valid_until);
        self.host_v6.lock().set(0, &v6, 0)
    }

    fn host<A: Family>(
        &self,
        addresses: &[IpAddr],
        listeners: &[SocketAddr],
        valid_until: Tick,
    ) -> Host<A> {
        let listener = listeners
            .iter()
            .find(|listener| A::from_ip(listener.ip()).is_some());
        Host {
            namespace: [self.namespace as u32, (self.namespace >> 32) as u32],
            address: addresses
                .iter()
                .copied()
                .find_map(A::from_ip)
                .unwrap_or_default(),
            valid_until,
            port: Port::new(listener.map_or(0, SocketAddr::port)),
            has_successor: self.has_successor.load(Ordering::Relaxed).into(),
        }
    }

    /// Returns what a client of the proxy has asked for, or `None` if the hook has not sent it.
    pub fn take_origin(&self, client: SocketAddr) -> Option<Origin> {
        let key = Origin::key_for(mapped_address(client.ip()), Port::new(client.port()));
        let mut origins = self.origins.lock();
        let origin = origins.get(&key, 0).ok()?;
        origins.remove(&key).ok().map(|()| origin)
    }

    /// Runs the policy. After [`Reason::Opened`], the connection counts until [`Self::release`].
    ///
    /// # Errors
    /// The program cannot be run.
    pub fn admit(&self, request: &ProxyRequest) -> io::Result<(Reason, TargetId)> {
        let code = self.current.get().run(PROXY_PROGRAM, bytes_of(request))?;
        ProxyRequest::from_return_code(code).ok_or_else(|| io::Error::other("no verdict"))
    }

    /// Counts a connection as closed.
    pub fn release(&self, cookie: SocketCookie) {
        if let Err(error) = self.sockets.release(cookie) {
            warn!(%error, "cannot count a connection of the proxy as closed");
        }
    }

    /// Counts the connections of the previous agent's proxy as closed, except those that are `kept`.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn release_all_except(&self, kept: impl Iterator<Item = SocketCookie>) -> io::Result<()> {
        let kept: BTreeSet<SocketCookie> = kept.collect();
        let cookies = self
            .sockets
            .entries()?
            .into_iter()
            .map(|entry| entry.cookie);
        let mut ended = cookies.filter(|cookie| cookie.is_of_proxy() && !kept.contains(cookie));
        ended.try_for_each(|cookie| self.sockets.release(cookie))
    }
}

/// Returns the kernel's ID of this network namespace.
pub(super) fn namespace_cookie() -> Option<u64> {
    let socket = UnixDatagram::unbound().ok()?;
    let (mut cookie, mut length) = (0_u64, size_of::<u64>() as libc::socklen_t);
    // SAFETY: the kernel writes at most `length` bytes to `cookie`, and both outlive the call.
    let result = unsafe {
        let value = (&raw mut cookie).cast();
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_NETNS_COOKIE,
            value,
            &raw mut length,
        )
    };
    (result == 0).then_some(cookie)
}
