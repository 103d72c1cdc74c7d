//! The one place where the main loop meets its data paths: the kernel program, unless the hook is
//! `none`, and the proxy. Both get each plan, and each uses its own part of it.

use std::collections::BTreeSet;
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Instant;

use lb_api::{Concern, DrainingTarget, PeerStatus};
use lb_common::tables::service::ServiceId;
use lb_config::{Config, Hook, OnStop, Service, Vips};
use lb_engine::balancer::StateFile;
use lb_engine::host_rules::HostRules;
use lb_engine::{Agent, Event, KernelTables, NicVips, Notice, Op, PathProbe};
use lb_host::network::host_checks::{ConnectHook, MissedClients, watch_rules};
use lb_host::network::interface::Interface;
use lb_host::network::nics::NicUpdates;
use lb_host::network::vips::{VipManager, may_add_vips};
use lb_host::process::host_events::HostEvents;
use lb_host::process::log::with_causes;
use lb_host::process::state_files::StateFiles;
use lb_kernel::firewall::{Detours, ListenerFilter};
use lb_kernel::load::{Datapath, Needs};
use lb_kernel::quiet::{QuietCloser, QuietOrders};
use lb_kernel::sockets::ProxyHook;
use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::agent::abandoned::AbandonedPaths;
use crate::agent::attach::save_names;
use crate::agent::kernel_path::{KernelPath, open_tables};
use crate::agent::run::{RunError, io_error};
use crate::operator::connection_log::ConnectionLog;
use crate::operator::history::History;
use crate::operator::trace::Tracer;
use crate::paths::{ConnectionQueue, PathReader};
use crate::peers::{OwnHost, PeerLink, PeerRequest};
use lb_proxy::{Inheritance, Proxy};

/// What the data paths need from the rest of the agent.
pub(super) struct Surroundings<'a> {
    pub(super) config: &'a Config,
    pub(super) events: &'a mpsc::Sender<Event>,
    pub(super) history: &'a History,
    pub(super) host_events: &'a HostEvents,
    pub(super) nics: &'a NicUpdates,
}

/// Something that a data path needs the main loop for.
pub(super) enum PathRequest {
    /// Connections wait for a server in exactly these services.
    Waiting(BTreeSet<SocketAddr>),
    /// A question of the replication to the other balancer.
    Peer(PeerRequest),
    /// The queue has something for the history.
    Notice(Notice),
}

/// The data paths, with their VIPs, queue and connection log.
pub(crate) struct DataPaths {
    pub(super) kernel: Option<KernelPath>,
    proxy: Proxy,
    /// The TLS of the services in the active configuration.
    pub(super) tls: lb_tls::Services,
    /// `None` if the agent may not add addresses.
    vips: Option<VipManager>,
    files: StateFiles,
    queue: ConnectionQueue,
    queue_notices: mpsc::UnboundedReceiver<Notice>,
    pub(super) connection_log: ConnectionLog,
    pub(super) reader: Arc<PathReader>,
    pub(super) tracer: Arc<Tracer>,
    missed_clients: MissedClients,
    nics: NicUpdates,
    pub(super) host_events: HostEvents,
    pub(super) abandoned: AbandonedPaths,
}

impl DataPaths {
    /// Starts the data paths without changing the host. Also returns what they have adopted from a
    /// previous agent, and the rules of the host.
    pub(super) fn start(
        datapath: Option<Datapath>,
        files: StateFiles,
        tls: lb_tls::Services,
        surroundings: &Surroundings<'_>,
    ) -> Result<(Self, KernelTables, Arc<HostRules>), RunError> {
        let &Surroundings {
            config,
            events,
            host_events,
            nics,
            ..
        } = surroundings;
        let opened = datapath
            .as_ref()
            .map(|datapath| open_tables(datapath, config));
        let (tables, in_kernel) = opened.transpose()?.unzip();
        let in_kernel = in_kernel.unwrap_or_else(|| KernelTables {
            service_room: ServiceId::CAPACITY,
            ..KernelTables::default()
        });
        let (inheritance, mut installed) = (Inheritance::take(), in_kernel.clone());
        inheritance.add_to(&mut installed);
        let hook = datapath
            .as_ref()
            .map(ProxyHook::open)
            .transpose()?
            .flatten();
        let filter = datapath.as_ref().map(ListenerFilter::open).transpose()?;
        let detours = datapath.as_ref().map(Detours::open).transpose()?;
        let programs = (hook, filter.flatten(), detours.flatten());
        let proxy = Proxy::start(installed.clone(), inheritance, programs, events.clone());
        let (mut proxy, clients) = proxy.map_err(io_error("start the proxy"))?;
        proxy.prepare(config).map_err(RunError::Listen)?;

        let vip_interfaces = match &datapath {
            Some(datapath) => Some(datapath.vip_interfaces()),
            None => Interface::all_named(&config.interfaces).ok(),
        };
        let vips =
            vip_interfaces.filter(|nics| datapath.is_some() || !nics.is_empty() && may_add_vips());
        let vips = vips.map(|nics| VipManager::start(nics, host_events.clone()));
        let vips = vips.transpose().map_err(io_error("announce the VIPs"))?;
        let missed_clients = MissedClients::default();
        let tracer = Tracer::new(
            datapath.as_ref().map(Datapath::current),
            proxy.reader(),
            nics.clone(),
            missed_clients.clone(),
        );

        let start = |parts| KernelPath::start(parts, &in_kernel, proxy.reader(), surroundings);
        let (kernel, handles) = datapath.zip(tables).map(start).transpose()?.unzip();
        let rules = match &handles {
            Some(handles) => Arc::clone(&handles.rules),
            None => watch_rules(config, ConnectHook::Absent, nics.clone(), events.clone()),
        };
        let (queue_maps, log_maps, kernel_reader) = match handles {
            Some(handles) => (Some(handles.queue), Some(handles.log), Some(handles.reader)),
            None => (None, None, None),
        };
        let (notices, queue_notices) = mpsc::unbounded_channel();
        // The queue has its own thread, and must not report that it has resumed while the main
        // thread is still reporting the new leader.
        let report = move |notice: &Notice| drop(notices.send(notice.clone()));
        let queue = ConnectionQueue::start(queue_maps, clients, config, report);
        let queue = queue.map_err(io_error("start the thread for waiting connections"))?;
        let reader = Arc::new(PathReader {
            kernel: kernel_reader,
            proxy: proxy.reader(),
            queues: queue.reader(),
        });
        let connection_log = ConnectionLog::start(log_maps, &reader, config);
        let paths = Self {
            kernel,
            proxy,
            tls,
            vips,
            files,
            queue,
            queue_notices,
            connection_log: connection_log.map_err(io_error("start the connection log"))?,
            reader,
            tracer: Arc::new(tracer),
            missed_clients,
            nics: nics.clone(),
            host_events: host_events.clone(),
            abandoned: AbandonedPaths::default(),
        };
        Ok((paths, installed, rules))
    }

    /// Makes the changes on the host that the first plan of `agent` needs.
    pub(super) async fn activate(&mut self, agent: &Agent) -> Result<(), RunError> {
        let config = agent.config();
        // An inherited listener keeps the previous agent's filter and its networks until the new filter
        // has them. Otherwise, clients with an IPsec policy would take the kernel path.
        self.update_proxied_networks(agent);
        self.configure_proxy(config);
        if let Some(kernel) = &mut self.kernel {
            kernel.check_host(config, self.nics.clone(), self.missed_clients.clone());
        }
        // Only a message depends on this file.
        let _ = self.files.save(
            StateFile::ProxyOnly,
            self.kernel.is_none().then(String::new),
        );
        let names = self.kernel.as_ref().map(|kernel| kernel.datapath.names());
        let names = names.as_ref().unwrap_or(&config.interfaces);
        if self.vips.is_some() {
            save_names(&self.files, names);
        } else {
            // Another agent may get the NICs of the previous one.
            let _ = self.files.save(StateFile::VipInterfaces, None);
        }
        if let Some((vips, manager)) = agent.wanted_vips().zip(self.vips.as_ref()) {
            let added = manager.add_missing(vips).await;
            added.map_err(io_error("add the VIPs to the interface"))?;
        }
        Ok(())
    }

    /// Undoes [`Self::activate`] after a failed start.
    pub(super) async fn deactivate(mut self) {
        if let Some(kernel) = &mut self.kernel {
            kernel.stop_host_checks().await;
        }
        if let Some(vips) = self.vips {
            vips.remove_added().await;
        }
    }

    /// Describes the start for the history, after the words "lb VERSION".
    pub(super) fn describe_start(&self) -> String {
        let Some(KernelPath { datapath, .. }) = &self.kernel else {
            return "runs all services in the proxy".to_owned();
        };
        let interfaces = datapath.describe_interfaces();
        match datapath.adopted {
            true => format!("on {interfaces} adopted the existing data path"),
            false => format!("on {interfaces} attached a new data path"),
        }
    }

    /// Logs that clients are served.
    pub(super) fn log_start(&self) {
        match &self.kernel {
            Some(KernelPath { datapath, .. }) => info!(
                interface = datapath.describe_interfaces(),
                hook = (!datapath.interfaces.is_empty()).then(|| display(datapath.hook)),
                adopted = datapath.adopted,
                "the data path is up"
            ),
            None => info!(hook = %Hook::None, "the data path is up"),
        }
    }

    /// Prepares the data paths for `config`: gives the kernel the programs and maps that it needs,
    /// and checks that the proxy can listen. The inner error is a reason to reject `config`.
    pub(super) async fn prepare(
        &mut self,
        config: &Config,
    ) -> Result<Result<(), String>, RunError> {
        if let Some(kernel) = &mut self.kernel {
            let (needs, events) = (Needs::of_config(config), &self.host_events);
            match kernel.datapath.load_extension(needs, config, events) {
                Ok(extension) => kernel.extend(extension, events).await?,
                Err(error) => return Ok(Err(with_causes(&error))),
            }
        }
        Ok(self.proxy.prepare(config))
    }

    /// Applies a new configuration, before its plan.
    pub(super) fn configure(&self, config: &Config) {
        self.connection_log.configure(config);
        self.queue.configure(config);
        self.configure_proxy(config);
        if let Some(kernel) = &self.kernel {
            kernel.configure(config);
        }
    }

    fn configure_proxy(&self, config: &Config) {
        self.tls.set_servers(config);
        self.proxy.configure(config, &self.tls);
    }

    /// Applies the rest of the configuration of `agent`, after its plan.
    pub(super) fn finish_configuration(&mut self, agent: &Agent) -> Result<(), RunError> {
        self.link_siblings(agent)?;
        self.proxy.listen(agent.config());
        self.kernel
            .as_mut()
            .map_or(Ok(()), |kernel| kernel.set_timeouts(agent))
    }

    /// Lets the listeners of each wildcard share their limits.
    fn link_siblings(&mut self, agent: &Agent) -> Result<(), RunError> {
        let new = agent.siblings();
        let old = self.proxy.replace_siblings(new.clone());
        if let Some(kernel) = &mut self.kernel {
            for index in old
                .keys()
                .chain(new.keys())
                .filter(|it| old.get(it) != new.get(it))
            {
                kernel
                    .tables
                    .set_siblings(*index, new.get(index).copied().unwrap_or_default())?;
            }
        }
        Ok(())
    }

    /// Applies a plan of `agent`.
    pub(super) async fn apply(&mut self, plan: &[Op], agent: &Agent) -> Result<(), RunError> {
        let reset_targets = plan.iter().filter_map(|op| match op {
            Op::ResetConnections { id } => Some(*id),
            _ => None,
        });
        let causes = reset_targets.clone().map(|id| (id, agent.reset_cause(id)));
        self.connection_log.record_reset_causes(causes);
        let moved = self.proxy.prepare_plan(plan);
        let policy = self.reader.proxy.policy();
        if self.reader.proxy.http().is_started() {
            for id in reset_targets.clone() {
                policy.set_time_after_reset(id, agent.time_after_reset(id));
            }
        }
        if policy.with_installed(|old| plan.iter().any(|op| old.changes_ids(op))) {
            self.link_siblings(agent)?;
        }
        if let Some(kernel) = &mut self.kernel {
            kernel
                .apply(plan, reset_targets.collect(), agent, &self.host_events)
                .await?;
        }
        self.proxy.apply(plan);
        self.proxy.update_requests(agent);
        for &listen in &moved {
            info!(%listen, "the proxy serves the new connections; `lb status` says why");
            // The clients repeat their SYNs, which then reach the listener.
            self.queue.abandon_packets(listen);
        }
        if !moved.is_empty() {
            self.proxy.detach_unneeded_filters();
            if let Some(kernel) = &self.kernel {
                kernel.proxy_takeover.report();
            }
        }
        Ok(())
    }

    /// Replaces the orders to close connections.
    pub(super) fn set_quiet_orders(&self, orders: QuietOrders) {
        self.proxy.set_quiet_orders(&orders);
        if let Some(kernel) = &self.kernel {
            kernel.flow_sweeper.set_drains(&orders);
            kernel.quiet_closer.set_orders(orders);
        }
    }

    /// Returns a handle for the tasks that ask the servers. It does not keep the thread alive.
    pub(super) fn quiet_closer(&self) -> Weak<QuietCloser> {
        let closer = |kernel: &KernelPath| Arc::downgrade(&kernel.quiet_closer);
        self.kernel.as_ref().map(closer).unwrap_or_default()
    }

    /// Removes the packets that wait for a service, without an answer to their clients.
    pub(super) fn abandon_waiting_packets(&self, service: SocketAddr) {
        self.queue.abandon_packets(service);
    }

    pub(super) fn reset_proxied(&self, address: IpAddr) {
        let connections = self.reader.proxy.reset_at(address);
        if connections > 0 {
            warn!(%address, connections, "reset the proxy's connections, because their VIP has left this host");
        }
    }

    /// Executes [`Action::ProbePaths`](lb_engine::Action::ProbePaths).
    pub(super) fn probe_paths(
        &mut self,
        probes: Vec<PathProbe>,
        config: &Config,
    ) -> Result<(), RunError> {
        match &mut self.kernel {
            Some(kernel) => kernel.probe_paths(probes, config),
            None => Ok(()),
        }
    }

    pub(super) async fn set_vips(&self, vips: &NicVips) {
        if let Some(manager) = &self.vips {
            manager.update(vips).await;
        }
    }

    /// Waits for the next request. Nothing is lost if the call is cancelled.
    pub(super) async fn next_request(&mut self) -> PathRequest {
        let peer = self.kernel.as_mut().and_then(|kernel| kernel.peer.as_mut());
        tokio::select! {
            Some(services) = self.queue.wait_for_change() => PathRequest::Waiting(services),
            Some(notice) = self.queue_notices.recv() => PathRequest::Notice(notice),
            Some(request) = async { peer?.next_request().await } => PathRequest::Peer(request),
            else => pending().await,
        }
    }

    /// Must be called on each tick of the engine.
    pub(super) async fn tick(&mut self, agent: &Agent) -> Result<(), RunError> {
        self.proxy.update_requests(agent);
        let Some(kernel) = &mut self.kernel else {
            return Ok(());
        };
        if agent.may_renew_lease(Instant::now()) {
            kernel.renew_lease(agent, &self.host_events)?;
        }
        kernel.reattach(&self.nics, &self.host_events).await
    }

    /// Must be called once a second. Returns the connection counts for the engine, unless the sweeps
    /// of the kernel's tables report them.
    pub(super) fn refresh(&mut self, agent: &Agent) -> Option<Event> {
        let config = agent.config();
        self.update_proxied_networks(agent);
        if let Some(kernel) = &mut self.kernel {
            // A server that was already unused becomes DOWN without a plan.
            kernel.abort_handshakes(agent);
            if let Some(cleaner) = &kernel.conntrack_cleaner {
                cleaner.set_urgent(agent.host_rules().may_count_connections());
            }
            kernel.avoid_host_ports(agent, &self.nics.borrow());
            let detours = self.reader.proxy.detours();
            kernel.blocked_clients.log(&self.nics.borrow(), detours);
        }
        self.proxy.refresh(config);
        if self.peers().is_some_and(PeerLink::has_failed) {
            self.reload_peers(config);
        }
        self.kernel.is_none().then(|| {
            let open = self.reader.proxy.policy().open_connections();
            Event::ConnectionsCounted {
                open: open.into_iter().collect(),
            }
        })
    }

    fn update_proxied_networks(&self, agent: &Agent) {
        if let Some(gate) = self.kernel.as_ref().and_then(|it| it.gate.as_ref()) {
            gate.set_proxied_networks(agent.proxied_networks());
        }
    }

    /// Returns the counters of the targets that may not answer their clients, if there are any.
    pub(super) fn read_established(&self, agent: &Agent) -> Option<Event> {
        let counts = self
            .reader
            .established_connections(agent.last_suspect_target()?)
            .ok()?;
        Some(Event::Established { counts })
    }

    /// Returns the reasons why clients cannot reach this host, one sentence each.
    pub(super) fn problems(&self, config: &Config) -> Vec<String> {
        let mut problems = match &self.vips {
            Some(vips) => vips.problems(),
            None => self.missing_vips(config, |_| true),
        };
        // The hook in `connect()` does not steer these services, so they need their address.
        if self.vips.is_some() && config.serves_only_local_clients() {
            problems.extend(self.missing_vips(config, |service| service.mode.is_proxy()));
        }
        problems.extend(self.proxy.problems());
        problems
    }

    /// Returns true if one of the [`Self::problems`] is about the link or the VIPs.
    pub(super) fn has_vip_problem(&self) -> bool {
        self.vips.iter().any(|vips| !vips.problems().is_empty())
    }

    /// Returns a problem for each VIP that the host lacks and the agent may not add.
    fn missing_vips(&self, config: &Config, needs_address: fn(&Service) -> bool) -> Vec<String> {
        let services = config
            .services
            .values()
            .filter(|service| config.vips == Vips::Managed && needs_address(service));
        let vips: BTreeSet<_> = services.filter_map(Service::vip).collect();
        let nics = self.nics.borrow();
        let missing = vips
            .into_iter()
            .filter(|&vip| !vip.is_loopback() && !nics.has_address(vip));
        let describe = |vip| {
            format!(
                "this host does not have the address {vip}, and lb cannot add it; listen on an \
                 address of this host, or give lb an interface, CAP_NET_ADMIN and CAP_NET_RAW"
            )
        };
        missing.map(describe).collect()
    }

    /// Returns other messages about this host.
    pub(super) fn concerns(&self, config: &Config) -> Vec<Concern> {
        let concerns =
            |kernel: &KernelPath| kernel.concerns(&self.nics.borrow(), self.reader.proxy.detours());
        let mut concerns = self.kernel.as_ref().map(concerns).unwrap_or_default();
        concerns.extend(self.abandoned.concerns());
        concerns.extend(self.proxy.local_concerns(config));
        concerns
    }

    /// Returns the targets that were reset, and may still have connections of local clients.
    pub(super) fn resetting(&self, agent: &Agent) -> Vec<DrainingTarget> {
        let describe =
            |kernel: &KernelPath| agent.describe_resets(&kernel.socket_resets.unfinished());
        self.kernel.as_ref().map(describe).unwrap_or_default()
    }

    /// Returns the state of the replication to the other balancer, if there is one.
    pub(super) fn peer_status(&self) -> Vec<PeerStatus> {
        self.peers().map(PeerLink::status).unwrap_or_default()
    }

    /// Updates the ways to the other balancers. An error is only logged: NAT works without them.
    pub(super) fn update_peer_ways(&mut self, agent: &Agent) {
        let Some(peers) = self.kernel.as_mut().and_then(|kernel| kernel.peer.as_mut()) else {
            return;
        };
        let nics = Arc::clone(&self.nics.borrow());
        let own = OwnHost {
            targets: &agent.installed().targets,
            nics: &nics,
            interfaces: &agent.config().interfaces,
        };
        if let Err(error) = peers.update_ways(own) {
            warn!(%error, "cannot store the ways to the other balancers");
        }
    }

    /// Applies `[peers]`, and reads the key again.
    pub(super) fn reload_peers(&mut self, config: &Config) {
        if let Some(KernelPath {
            peer: Some(peer),
            datapath,
            ..
        }) = &mut self.kernel
        {
            peer.restart_if_outdated(config, datapath);
        }
    }

    /// Returns the links to the other balancers, if there is `[peers]`.
    pub(super) fn peers(&self) -> Option<&PeerLink> {
        self.kernel.as_ref()?.peer.as_ref()
    }

    /// Detaches the data paths and removes the VIPs, or leaves both for the next agent.
    pub(super) async fn stop(self, on_stop: OnStop) {
        self.proxy.stop(on_stop == OnStop::Leave);
        if on_stop == OnStop::Leave {
            return;
        }
        // Detach the program before the VIPs are removed. In between, the host's own TCP stack
        // answers packets of open connections with a RST.
        if let Some(kernel) = self.kernel {
            kernel.detach().await;
        }
        if let Some(vips) = self.vips {
            vips.remove_all().await;
        }
        // If the file stays, `lb detach` finds no VIPs on its NICs.
        let _ = self.files.save(StateFile::VipInterfaces, None);
    }
}
