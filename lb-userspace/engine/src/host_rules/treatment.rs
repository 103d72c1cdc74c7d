//! Decides what happens to the connections for which a rule of the host was found.

use lb_config::{Config, Mode, RULES_MAX, Service};

use super::{Finding, RuleKind};

/// What happens to the new connections of a [`Finding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Treatment {
    /// They are sockets of the host on each path, so the rule applies by itself.
    Unneeded,
    /// They stay in the kernel path, because the rule may not apply.
    Doubt,
    /// The clients of the finding's networks take the proxy.
    ProxyNetworks,
    /// All new connections of the service take the proxy.
    ProxyService,
    /// They are refused, because the kernel path would send them in plain text.
    Refuse,
    /// They stay in the kernel path, because the file does not allow the proxy.
    Bypass,
}

impl Finding {
    /// Returns what happens to the affected connections of `service`.
    pub fn treatment(&self, config: &Config, service: &Service) -> Treatment {
        // Exposed data cannot be taken back, so a doubt is enough for the proxy.
        let protects_data = self.kind.protects_data();
        if !self.applies && !protects_data {
            Treatment::Doubt
        } else if self.clients.is_some() && may_proxy_networks(config) {
            Treatment::ProxyNetworks
        } else if self.clients.is_none() && config.may_take_proxy(service) {
            Treatment::ProxyService
        } else if service.listen.ip().is_loopback() {
            Treatment::Unneeded
        } else if protects_data && may_proxy_to_protect(config, service) {
            Treatment::ProxyService
        } else if self.kind == RuleKind::Ipsec && self.applies && self.fits_access_rules(config) {
            Treatment::Refuse
        } else {
            Treatment::Bypass
        }
    }

    /// Returns true if the table of access rules has room to deny the affected clients in each service.
    fn fits_access_rules(&self, config: &Config) -> bool {
        self.clients.as_ref().is_none_or(|networks| {
            let services = config.services.values();
            let rules = services.map(|service| service.rules.prefixes.len() + networks.len());
            config.private_clients.len() + rules.sum::<usize>() <= RULES_MAX
        })
    }
}

/// Returns true if the proxy may take all new connections of a service for a rule that protects their
/// data. If the file has a list of interfaces, the proxy then only accepts the clients behind them.
pub(crate) fn may_proxy_to_protect(config: &Config, service: &Service) -> bool {
    let has_fallback = service.mode == Mode::Nat && config.has_fallback(service);
    config.may_take_proxy(service) || has_fallback && !config.interfaces.is_empty()
}

/// Returns true if the proxy may take the clients of single networks. That holds for all services, so
/// each must allow it.
fn may_proxy_networks(config: &Config) -> bool {
    let mut services = config.services.values();
    services.all(|service| service.mode.is_proxy() || config.has_fallback(service))
}
