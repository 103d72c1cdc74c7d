//! Reads the counters and connections of both data paths, from any thread.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lb_api::{Status, TableStats, UnconfirmedResets};
use lb_common::tables::counters::Traffic;
use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;
use lb_common::tables::verdict::Reason;
use lb_config::{Config, Hook, Limits};
use lb_kernel::counters::{Counters, Counts, at_index};
use lb_kernel::denied;
use lb_kernel::events::ReceivedEvents;
use lb_kernel::flows::{
    ClosedFlows, Connection, ConnectionFilter, ConnectionList, FlowSweeper, Sweep,
};
use lb_kernel::load::{Datapath, OpenError};
use lb_kernel::queue::QueueReader;
use lb_kernel::sockets::SocketTable;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use lb_proxy::ProxyReader;

/// If no server answers any client for this time, a network problem is reported. A failed server is
/// usually DOWN sooner.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// Replaces [`SILENCE_MAX`] for an interface that is known to lose packets.
const LOSSY_SILENCE_MAX: Duration = Duration::from_secs(2);

/// How long the status mentions a TLS handshake at a port in the mode `http`.
const TLS_NOTE_TIME: Duration = Duration::from_mins(5);

/// Reads the state of the kernel program.
pub struct KernelReader {
    interface: String,
    cgroup: Option<String>,
    hook: Hook,
    lossy_interface: Option<String>,
    flows_max: u64,
    pending_max: u64,
    counters: Counters,
    closed: Arc<ClosedFlows>,
    /// Number of events that the kernel program reported before this agent started.
    events_before_start: u64,
    /// The events that this agent has received from the kernel program.
    events_received: Arc<ReceivedEvents>,
    /// The highest number of dropped events that was reported so far.
    max_events_dropped: AtomicU64,
    sockets: SocketTable,
    flow_sweeper: Arc<FlowSweeper>,
    last_sweep: Arc<Mutex<Arc<Sweep>>>,
}

impl KernelReader {
    /// Opens the counters of `datapath`. `events_received` counts the events that the agent receives
    /// from the kernel program, and `last_sweep` is the last result of `flow_sweeper`.
    ///
    /// # Errors
    /// A BPF map with counters is missing.
    pub fn open(
        datapath: &Datapath,
        events_received: Arc<ReceivedEvents>,
        flow_sweeper: Arc<FlowSweeper>,
        last_sweep: Arc<Mutex<Arc<Sweep>>>,
        closed: Arc<ClosedFlows>,
    ) -> Result<Self, OpenError> {
        let counters = Counters::open(datapath)?;
        let names = datapath.interfaces.iter().map(|i| i.name.as_str());
        Ok(Self {
            interface: names.collect::<Vec<_>>().join(", "),
            cgroup: datapath.cgroup.as_ref().map(|cgroup| cgroup.path.clone()),
            hook: datapath.hook,
            lossy_interface: datapath.lossy_interface.clone(),
            flows_max: datapath.flows_max.into(),
            pending_max: datapath.pending_max.into(),
            events_before_start: counters.event_count().unwrap_or_default(),
            counters,
            closed,
            events_received,
            max_events_dropped: AtomicU64::new(0),
            sockets: SocketTable::open(datapath)?,
            flow_sweeper,
            last_sweep,
        })
    }

    fn last_sweep(&self) -> Arc<Sweep> {
        Arc::clone(&self.last_sweep.lock())
    }

    /// Returns a problem if clients' packets are forwarded, but no server answers them.
    fn missing_answers(&self) -> Option<String> {
        let silence = self.last_sweep().unanswered_for;
        match &self.lossy_interface {
            Some(name) if silence >= LOSSY_SILENCE_MAX => Some(format!(
                "packets arrive, but {name} loses those that lb sends with hook = \"xdp-native\"; \
                 set hook = \"auto\", and restart lb"
            )),
            None if silence >= SILENCE_MAX => Some(
                "packets of clients are forwarded, but no server answers them; check that the \
                 servers accept connections from the source address of lb, or set hook = \"tc\""
                    .to_owned(),
            ),
            _ => None,
        }
    }

    /// Returns the usage of the connection tables.
    fn table(&self) -> TableStats {
        let sweep = self.last_sweep();
        TableStats {
            flows: sweep.flows,
            flows_max: self.flows_max,
            pending: sweep.pending,
            pending_max: self.pending_max,
            used_percent: sweep.used_percent,
            sweep_us: u64::try_from(sweep.cost.cpu.as_micros()).unwrap_or(u64::MAX),
            refuses: sweep.rejects_new,
        }
    }

    /// Returns the number of events that the kernel reported but this agent did not receive.
    fn events_dropped(&self) -> io::Result<u64> {
        // Read the kernel's counter before `events_received`. In the opposite order, an event that
        // arrives in between would be counted as dropped.
        let sent = self.counters.event_count().map_err(io::Error::other)?;
        let received = self.events_received.count.load(Ordering::Relaxed);
        let dropped = sent.saturating_sub(self.events_before_start + received);
        // Events that arrive between the two reads make the difference too small. The result is a
        // counter, so never return less than before.
        let before = &self.max_events_dropped;
        Ok(dropped.max(before.fetch_max(dropped, Ordering::Relaxed)))
    }
}

/// Reads the state of all data paths.
pub struct PathReader {
    /// `None` with `hook = "none"`.
    pub kernel: Option<KernelReader>,
    /// The proxy.
    pub proxy: ProxyReader,
    /// The waiting connections.
    pub queues: QueueReader,
}

impl PathReader {
    /// Returns the result of `read`, or the default if there is no kernel program.
    fn in_kernel<T: Default>(
        &self,
        read: impl FnOnce(&KernelReader) -> io::Result<T>,
    ) -> io::Result<T> {
        self.kernel.as_ref().map_or_else(|| Ok(T::default()), read)
    }

    /// Adds what the data paths know to `status`.
    pub fn describe(&self, status: &mut Status, config: &Config) {
        let kernel = self.kernel.as_ref();
        status.interface = kernel.map_or_else(String::new, |kernel| kernel.interface.clone());
        status.cgroup = kernel.and_then(|kernel| kernel.cgroup.clone());
        status.hook = kernel.map_or(Hook::None, |kernel| kernel.hook);
        status
            .problems
            .extend(kernel.and_then(KernelReader::missing_answers));
        status.table_full = self.table(&config.limits).refuses;
        status.proxied = self.proxy.connection_count();
        status.proxied_at_vips = self.proxy.connections_at_vips();
        status.host_concerns.extend(self.queues.concern());
        status.host_concerns.extend(self.proxy.concern());
        let mut denials = self.proxy.policy().last_denial.get();
        denials.extend(kernel.map_or_default(|kernel| kernel.events_received.last_denial.get()));
        status
            .host_concerns
            .extend(denied::describe(denials, config));
        for (service, client) in self.proxy.http().tls_clients(TLS_NOTE_TIME) {
            let note = status.tls_note(&service, client);
            status.host_concerns.extend(note);
        }
    }

    /// Returns the open connections of the clients, if the service at `listen` is in the mode `http`.
    pub fn http_clients(&self, listen: SocketAddr) -> Option<u64> {
        let is_http = self.proxy.http().has_service(listen);
        is_http.then(|| self.proxy.policy().service_connections(listen).into())
    }

    /// Returns the usage of the connection tables. A connection of the proxy counts as two flows.
    pub fn table(&self, limits: &Limits) -> TableStats {
        let mut table = self
            .kernel
            .as_ref()
            .map(KernelReader::table)
            .unwrap_or_default();
        let open = u64::from(self.proxy.policy().load(TargetId::NONE));
        let capacity = u64::from(limits.connections);
        table.flows += 2 * open;
        table.used_percent = table.used_percent.max(open * 100 / capacity.max(1));
        table.refuses |= open >= capacity;
        if self.kernel.is_none() {
            table.flows_max = 2 * capacity;
        }
        table
    }

    /// Returns the number of events that the kernel reported but this agent did not receive.
    ///
    /// # Errors
    /// The counters cannot be read.
    pub fn events_dropped(&self) -> io::Result<u64> {
        self.in_kernel(KernelReader::events_dropped)
    }

    /// Returns the resets that an end has not confirmed, since the start of the agent.
    pub fn unconfirmed_resets(&self) -> UnconfirmedResets {
        let sweep = self.kernel.as_ref().map(KernelReader::last_sweep);
        sweep.unwrap_or_default().unconfirmed_resets
    }

    /// Returns the packets and bytes that got a verdict with this `reason`. A verdict of the proxy
    /// counts as a packet without bytes.
    ///
    /// # Errors
    /// The counters cannot be read.
    pub fn verdict(&self, reason: Reason) -> io::Result<Traffic> {
        let read =
            |kernel: &KernelReader| kernel.counters.verdict(reason).map_err(io::Error::other);
        let mut traffic = self.in_kernel(read)?;
        traffic.packets += self.proxy.policy().verdicts(reason);
        Ok(traffic)
    }

    /// Reads each service's counters for these `reasons`, and each target's counters. `service` and
    /// `target` are the highest IDs to read.
    ///
    /// # Errors
    /// The counters cannot be read.
    pub fn counts(
        &self,
        service: ServiceId,
        reasons: &[Reason],
        target: TargetId,
    ) -> io::Result<Counts> {
        let mut counts = self.in_kernel(|kernel| {
            let mut counts = kernel.counters.read(service, reasons, target)?;
            kernel.closed.subtract_from(&mut counts.open);
            Ok(counts)
        })?;
        self.proxy.policy().add_counts(&mut counts);
        Ok(counts)
    }

    /// Returns the number of open connections of each target up to `last`, indexed by target ID.
    ///
    /// # Errors
    /// The counters cannot be read.
    pub fn open_connections(&self, last: TargetId) -> io::Result<Vec<u64>> {
        let mut open = self.in_kernel(|kernel| {
            let mut open = kernel.counters.open_connections(last)?;
            kernel.closed.subtract_from(&mut open);
            Ok(open)
        })?;
        for (id, count) in self.proxy.policy().open_connections() {
            *at_index(&mut open, id.0) += count;
        }
        Ok(open)
    }

    /// Returns how many connections each target up to `last` has established, indexed by target ID.
    ///
    /// # Errors
    /// The counters cannot be read.
    pub fn established_connections(&self, last: TargetId) -> io::Result<Vec<u64>> {
        let mut established = self.in_kernel(|kernel| kernel.counters.connections(last))?;
        let mut proxied = Counts::default();
        self.proxy.policy().add_counts(&mut proxied);
        for (id, counters) in (0..).zip(proxied.targets) {
            *at_index(&mut established, id) += counters.established;
        }
        Ok(established)
    }

    /// Lists the connections that match `filter`. This can take a while.
    ///
    /// # Errors
    /// A table cannot be read.
    pub async fn list(self: Arc<Self>, filter: ConnectionFilter) -> io::Result<ConnectionList> {
        let mut listed = match &self.kernel {
            Some(kernel) => kernel.flow_sweeper.list(filter.clone()).await?,
            None => ConnectionList::default(),
        };
        let add_sockets = move || {
            listed.add_local(
                self.in_kernel(|kernel| kernel.sockets.connections())?,
                &filter,
            );
            listed.add_local(self.proxy.connections(), &filter);
            Ok(listed)
        };
        spawn_blocking(add_sockets).await?
    }

    /// Resets the open connections that match `filter` at both ends, and returns them.
    ///
    /// # Errors
    /// A table cannot be read.
    pub async fn reset_matching(
        self: Arc<Self>,
        filter: ConnectionFilter,
    ) -> io::Result<Vec<Connection>> {
        let mut connections = match &self.kernel {
            Some(kernel) => kernel.flow_sweeper.reset_matching(filter.clone()).await?,
            None => Vec::new(),
        };
        let add_sockets = move || {
            connections.extend(self.in_kernel(|kernel| kernel.sockets.reset_matching(&filter))?);
            connections.extend(self.proxy.reset_matching(&filter));
            Ok(connections)
        };
        spawn_blocking(add_sockets).await?
    }
}
