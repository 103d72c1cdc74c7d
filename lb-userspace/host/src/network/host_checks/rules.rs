//! Reports the rules of the host that the kernel path would bypass.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use lb_api::Concern;
use lb_config::{Config, Firewall, Hook};
use lb_engine::Event;
use lb_engine::host_rules::{
    AttachedNic, Finding, HostRules, OwnerRules, ServiceFindings, Side, Table, Treatment,
    describe_findings,
};
use rustix::thread::{CapabilitySet, capabilities};
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::firewall::Ruleset;
use super::{CHECK_INTERVAL, ipsec};
use crate::network::default_interfaces;
use crate::network::next_hops::{route_to_client, routed_marks};
use crate::network::nics::{Coverage, NicUpdates, Nics};

/// Plain text can leave the host for this long after a new policy.
const IPSEC_INTERVAL: Duration = Duration::from_millis(500);

/// The pause after a read of the firewall is this many times as long as the read took. This limits the
/// CPU time, because there may be thousands of rules.
const FIREWALL_PAUSE_FACTOR: u32 = 200;

/// The longest pause between two reads of the firewall, as after a program that has hung.
const FIREWALL_PAUSE_MAX: Duration = Duration::from_secs(600);

/// How long a start waits for the first read of the firewall. Until that has ended, local clients
/// connect directly and cannot wait for a server.
const FIRST_READ_WAIT: Duration = Duration::from_secs(3);

/// The state of the hook in `connect()` at the start of the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectHook {
    /// No program of this host can be sent directly to a server.
    Absent,
    /// The tables are empty.
    New,
    /// The tables of the previous agent say what it has found in the firewall.
    Adopted,
}

/// Sends the rules to `events` after each change. Returns those for the first plan, which include the
/// IPsec policies.
pub fn watch_rules(
    config: &Config,
    hook: ConnectHook,
    nics: NicUpdates,
    events: mpsc::Sender<Event>,
) -> Arc<HostRules> {
    let interfaces = config.interfaces.clone();
    // Without a program on a NIC, all connections are sockets of the host, so only the rules for owners
    // matter.
    let has_nics = !interfaces.is_empty() && config.hook != Hook::None;
    let is_obeyed = has_nics && config.firewall != Firewall::Bypass;
    let mut firewall = match hook {
        _ if !is_obeyed && !may_read_firewall() => watch::channel(Some(Ruleset::default())).1,
        ConnectHook::Absent | ConnectHook::Adopted => watch_firewall(Duration::ZERO),
        ConnectHook::New => watch_firewall(FIRST_READ_WAIT),
    };
    let read_policies = move || match has_nics {
        true => ipsec::read_policies(),
        false => Ok(Table::default()),
    };
    let collect = move |policies: &io::Result<Table>, firewall: Option<&Ruleset>| {
        let (nics, ignored) = (nics.borrow(), Ruleset::default());
        let obeyed = if is_obeyed { firewall } else { Some(&ignored) };
        let mut rules = combine(policies, obeyed, &nics, &interfaces);
        rules.owners = firewall.map(|firewall| OwnerRules {
            tables: Arc::clone(&firewall.owner_tables),
            can_connect_directly: hook != ConnectHook::Absent,
        });
        if firewall.is_some_and(|firewall| !firewall.owner_tables.is_empty()) {
            rules.nics = attached_nics(&nics, &interfaces);
        }
        Arc::new(rules)
    };
    let mut policies = read_policies();
    let first = collect(&policies, firewall.borrow().as_ref());
    tokio::spawn(async move {
        let mut reported = None;
        while !events.is_closed() {
            let rules = collect(&policies, firewall.borrow().as_ref());
            if reported.as_ref() != Some(&rules) {
                reported = Some(Arc::clone(&rules));
                // This only fails if the main loop has ended.
                let _ = events.send(Event::HostRules { rules }).await;
            }
            tokio::select! {
                Ok(()) = firewall.changed() => {}
                () = sleep(IPSEC_INTERVAL) => {}
            }
            policies = read_policies().or(policies);
        }
    });
    first
}

fn may_read_firewall() -> bool {
    capabilities(None).is_ok_and(|own| own.effective.contains(CapabilitySet::NET_ADMIN))
}

/// Reads the firewall from time to time, in a task of its own, because a program that hangs must not
/// delay the policies. Blocks until the first read has ended, at most for the time of `wait`.
fn watch_firewall(wait: Duration) -> watch::Receiver<Option<Ruleset>> {
    let (sender, receiver) = watch::channel(None::<Ruleset>);
    let (has_read, first_read) = std::sync::mpsc::sync_channel(1);
    let read = move || {
        let start = Instant::now();
        let previous = sender.borrow().clone().unwrap_or_default();
        sender.send(Some(previous.read_again())).ok()?;
        // After the first read, nothing waits for this.
        let _ = has_read.try_send(());
        Some(start.elapsed())
    };
    let mut reading = spawn_blocking(read.clone());
    tokio::spawn(async move {
        // `None` means that the receiver is gone.
        while let Some(duration) = reading.await.unwrap_or(Some(Duration::ZERO)) {
            let pause = duration * FIREWALL_PAUSE_FACTOR;
            sleep(pause.clamp(CHECK_INTERVAL, FIREWALL_PAUSE_MAX)).await;
            reading = spawn_blocking(read.clone());
        }
    });
    // After a timeout, the rules arrive as an event.
    let _ = first_read.recv_timeout(wait);
    receiver
}

fn combine(
    policies: &io::Result<Table>,
    firewall: Option<&Ruleset>,
    nics: &Nics,
    interfaces: &[String],
) -> HostRules {
    let mut rules = HostRules {
        is_loaded: policies.is_ok() && firewall.is_some(),
        ..HostRules::default()
    };
    if let Some(firewall) = firewall {
        rules.firewall = Arc::clone(&firewall.tables);
        rules.counts_connections = firewall.counts_connections;
        rules.failures.clone_from(&firewall.failures);
    }
    match policies {
        Ok(policies) => rules.ipsec.clone_from(policies),
        Err(error) => rules.failures.push(format!(
            "the kernel does not list the IPsec policies ({})",
            error.kind()
        )),
    }
    // Without rules, a new address need not cause an event.
    if !rules.is_empty() {
        rules.nics = attached_nics(nics, interfaces);
    }
    rules
}

fn attached_nics(nics: &Nics, interfaces: &[String]) -> BTreeMap<u32, AttachedNic> {
    let mut attached = BTreeMap::new();
    for (&index, nic) in &nics.0 {
        if nics.coverage(index, interfaces) != Coverage::None {
            let name = nic.name.clone();
            let addresses = nic.addresses.iter().copied().collect();
            attached.insert(index, AttachedNic { name, addresses });
        }
    }
    attached
}

/// Returns the warnings about rules that an agent with `config` would have. Runs programs, and waits
/// for them.
pub async fn predict_rule_concerns(config: &Config, nics: &Nics) -> Vec<Concern> {
    let mut config = config.clone();
    if config.needs_default_interfaces() {
        config.interfaces = default_interfaces::select(&config, nics).await;
        config.has_default_interfaces = true;
    }
    if nics.named(&config.interfaces).next().is_none() {
        return Vec::new();
    }
    let firewall = (config.firewall != Firewall::Bypass).then(Ruleset::read);
    let rules = combine(
        &ipsec::read_policies(),
        firewall.as_ref(),
        nics,
        &config.interfaces,
    );
    let is_incomplete = !rules.failures.is_empty();
    let mut services = Vec::new();
    for service in config
        .services
        .values()
        .filter(|service| !service.mode.is_proxy())
    {
        let mut findings = rules.find(Side::Clients(service.listen));
        let pool = config
            .pools
            .get(&service.pool)
            .filter(|_| !rules.is_empty() || is_incomplete);
        for server in pool.into_iter().flat_map(|pool| &pool.servers) {
            let server = service.server_address(server.address);
            if let Some(side) = predict_side(server, &config, nics).await {
                let (mut found, marks) = (rules.find(side), routed_marks(server.ip()).await);
                HostRules::add_mark_route(&mut found, &marks, is_incomplete);
                findings.extend(found);
            }
        }
        let moves = |it: &Finding| it.treatment(&config, service) == Treatment::ProxyService;
        let is_proxied = findings.iter().any(moves);
        // The proxy is only worth a warning if it costs the replication.
        if !is_proxied || config.peers.is_some() {
            services.push(ServiceFindings {
                service,
                is_proxied,
                findings,
            });
        }
    }
    describe_findings(&config, &rules, &services)
}

/// Returns how the kernel path would connect to a server, or `None` if no such packet leaves the host.
async fn predict_side(server: SocketAddr, config: &Config, nics: &Nics) -> Option<Side> {
    let route = route_to_client(server.ip()).await?;
    let (index, nic) = nics
        .named(&config.interfaces)
        .find(|&(index, _)| index == route.nic)?;
    let configured = config.snat.addresses.iter().copied();
    let own = nic.addresses.iter().map(IpNet::addr);
    let mut sources = configured.chain(route.source).chain(own);
    let source = sources.find(|source| source.is_ipv4() == server.is_ipv4())?;
    Some(Side::Server {
        server,
        source,
        nic: index,
    })
}
