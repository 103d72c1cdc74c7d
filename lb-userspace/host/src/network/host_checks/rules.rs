//! Reports the rules of the host that the kernel path would bypass.

use std::time::{Duration, Instant};

use lb_api::Concern;
use lb_config::{Config, Firewall, Mode};
use lb_engine::{Event, HostRule};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::{CHECK_INTERVAL, FIREWALL_PAUSE_FACTOR, firewall, ipsec, packet_rules};
use crate::network::nics::Nics;

/// Plain text can leave the host for this long after a new policy.
const IPSEC_INTERVAL: Duration = Duration::from_millis(500);

fn read_firewall(interfaces: &[String]) -> Vec<HostRule> {
    let texts = firewall::list_rules();
    texts
        .iter()
        .flat_map(|text| packet_rules::parse(text, interfaces))
        .collect()
}

/// Sends the rules to `events` after each change. The IPsec policies are sent before this returns, so
/// that the engine has them before the first route.
pub fn watch_rules(config: &Config, events: mpsc::Sender<Event>) {
    let (interfaces, reads_firewall) = (
        config.interfaces.clone(),
        config.firewall != Some(Firewall::Bypass),
    );
    // Without a NIC, all connections are sockets of the host.
    if interfaces.is_empty() {
        return drop(events.try_send(Event::HostRules { rules: Vec::new() }));
    }
    let mut policies = ipsec::read_policies().unwrap_or_default();
    if !policies.is_empty() {
        // If the channel is full, the task sends them.
        let _ = events.try_send(Event::HostRules {
            rules: policies.clone(),
        });
    }
    tokio::spawn(async move {
        let (mut reported, mut of_firewall) = (None, (!reads_firewall).then(Vec::new));
        let (mut search, mut due) = (None, Instant::now());
        while !events.is_closed() {
            if reads_firewall && search.is_none() && due <= Instant::now() {
                let (interfaces, start) = (interfaces.clone(), Instant::now());
                search = Some(spawn_blocking(move || {
                    (read_firewall(&interfaces), start.elapsed())
                }));
            }
            // A command that hangs must not delay the policies.
            tokio::select! {
                Some(found) = async { Some(search.as_mut()?.await) } => {
                    let (rules, took) = found.unwrap_or_default();
                    (search, of_firewall) = (None, Some(rules));
                    due = Instant::now() + CHECK_INTERVAL.max(took * FIREWALL_PAUSE_FACTOR);
                }
                () = tokio::time::sleep(IPSEC_INTERVAL) => {}
            }
            policies = ipsec::read_policies().unwrap_or(policies);
            let rules =
                Vec::from_iter(policies.iter().chain(of_firewall.iter().flatten()).cloned());
            if reported.as_ref() != Some(&rules) && (of_firewall.is_some() || !rules.is_empty()) {
                reported = Some(rules.clone());
                // This only fails if the main loop has ended.
                let _ = events.send(Event::HostRules { rules }).await;
            }
        }
    });
}

/// Returns a warning for each service that would bypass a rule.
pub(super) fn predict(config: &Config, nics: &Nics) -> Vec<Concern> {
    let mut config = config.clone();
    if config.needs_default_interfaces() {
        let cards = nics.0.values().filter(|nic| nic.is_ethernet);
        config.interfaces = cards.map(|nic| nic.name.clone()).collect();
        config.has_default_interfaces = true;
    }
    let mut rules = ipsec::read_policies().unwrap_or_default();
    if config.firewall != Some(Firewall::Bypass) {
        rules.extend(read_firewall(&config.interfaces));
    }
    let sources = Vec::from_iter(
        nics.named(&config.interfaces)
            .flat_map(|(_, nic)| &nic.addresses),
    );
    let services = config
        .services
        .values()
        .filter(|it| it.mode != Mode::Proxy && !sources.is_empty());
    let mut concerns = Vec::from_iter(services.filter_map(|service| {
        let servers = &config.pools.get(&service.pool)?.servers;
        let applies = |rule: &&HostRule| {
            let mut servers = servers.iter().map(|it| service.server_address(it.address));
            rule.applies_to_clients(service.listen)
                || servers.any(|server| {
                    sources
                        .iter()
                        .any(|it| rule.applies_to_server(server, it.addr()))
                })
        };
        let mut bypassed = rules
            .iter()
            .filter(|it| !it.is_certain || !config.may_take_proxy(service));
        Some(
            bypassed
                .find(applies)?
                .warning(service.name.without_address().as_str()),
        )
    }));
    concerns.dedup();
    concerns
}
