//! Keeps the programs of this host away from the proxy while the firewall tests the owner of their
//! connections, and reports the services for which that is not possible.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use lb_api::{Concern, Urgency};
use lb_config::{LocalClients, LocalPath, Service};

use crate::agent::Agent;
use crate::host_rules::{Destination, LOOPBACK_NIC, OwnerFinding, OwnerRules, list};

/// The results of searches in the present rules. Each plan and each status needs them.
pub(super) type OwnerFindings = Arc<Mutex<BTreeMap<Destination, Option<OwnerFinding>>>>;

/// What a rule for owners means for the local clients of a service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Consequence {
    /// They connect directly, or are refused.
    Direct,
    /// They connect to a listener of the proxy at the service's address.
    BypassAtListener,
    /// The hook sends them to the proxy, for the header of the PROXY protocol.
    BypassForHeader,
    /// The file asks for direct connections, and lets the clients wait in the proxy.
    BypassInQueue,
    /// The hook only knows the addresses in the tables, but others lead to the listener, too.
    BypassAtOtherAddress,
}

impl Agent {
    /// Returns true if the local clients of a service must not use the proxy, not even to wait.
    pub(super) fn is_direct_only(&self, service: &Service) -> bool {
        if service.local_clients.is_some() || service.mode.is_proxy() || self.sends_header(service)
        {
            return false;
        }
        let Some(rules) = &self.paths.rules().owners else {
            // The previous agent has read the firewall. Without one, any rule may exist.
            let installed = self.installed.services.get(&service.listen);
            return installed.is_none_or(|entry| entry.settings.is_direct_only);
        };
        self.find_reason_for_direct(rules, service).is_some()
    }

    fn sends_header(&self, service: &Service) -> bool {
        let pool = self.config.pools.get(&service.pool);
        pool.is_some_and(|pool| pool.send_proxy.is_some())
    }

    /// Returns a rule that the proxy would bypass, or that may keep a client from reaching the proxy.
    fn find_reason_for_direct(
        &self,
        rules: &OwnerRules,
        service: &Service,
    ) -> Option<OwnerFinding> {
        let proxy = match service.listen {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        };
        self.find_for_servers(rules, service)
            .or_else(|| self.find_owner_rule(rules, || on_this_host(proxy, None)))
    }

    fn find_for_servers(&self, rules: &OwnerRules, service: &Service) -> Option<OwnerFinding> {
        let nic_to = |server: IpAddr| {
            // Without an interface, the next hops are placeholders.
            let next_hop = self.paths.next_hop(server);
            let next_hop = next_hop.filter(|_| !self.config.serves_only_local_clients());
            if server.is_loopback() || next_hop.is_some_and(|it| it.local) {
                return Some(LOOPBACK_NIC.to_owned());
            }
            let nic = self.paths.rules().nics.get(&next_hop?.hop.ifindex)?;
            Some(nic.name.clone())
        };
        let mut members = self.pools.get(&service.pool)?.members.iter();
        members.find_map(|member| {
            let server = service.server_address(member.server.address);
            self.find_owner_rule(rules, || Destination {
                address: server.ip(),
                port: Some(server.port()),
                nic: nic_to(server.ip()),
            })
        })
    }

    fn find_owner_rule(
        &self,
        rules: &OwnerRules,
        destination: impl FnOnce() -> Destination,
    ) -> Option<OwnerFinding> {
        if rules.tables.is_empty() {
            return None;
        }
        // The views of other threads share the results, so the search runs without the lock.
        let findings = &self.paths.owner_findings;
        let cache = || findings.lock().unwrap_or_else(PoisonError::into_inner);
        let destination = destination();
        if let Some(finding) = cache().get(&destination) {
            return finding.clone();
        }
        let finding = rules.find(&destination);
        cache().insert(destination, finding.clone());
        finding
    }

    fn consequence(
        &self,
        rules: &OwnerRules,
        service: &Service,
    ) -> Option<(Consequence, OwnerFinding)> {
        if service.local_clients == Some(LocalPath::Proxy) {
            return None;
        }
        let is_unsteered = !rules.can_connect_directly && self.serves_unsteered_clients(service);
        let consequence = if self.present_mode(service).is_proxy() || is_unsteered {
            self.lacks_own_rule(rules, service.listen)
                .then_some(Consequence::BypassAtListener)?
        } else if !rules.can_connect_directly {
            return None;
        } else if self.sends_header(service) {
            Consequence::BypassForHeader
        } else if service.local_clients.is_some() {
            let can_wait = !service.queue_timeout.is_zero() || service.pause.is_some();
            can_wait.then_some(Consequence::BypassInQueue)?
        } else {
            let finding = self.find_reason_for_direct(rules, service)?;
            return Some((Consequence::Direct, finding));
        };
        Some((consequence, self.find_for_servers(rules, service)?))
    }

    /// Returns the consequence for the clients that reach a listener on loopback at an address that
    /// the hook does not know: 0.0.0.0, or 127.0.0.2 with a wildcard.
    fn consequence_at_other_address(
        &self,
        rules: &OwnerRules,
        service: &Service,
    ) -> Option<(Consequence, OwnerFinding)> {
        let mut listen = service.listen;
        if service.is_wildcard && listen.ip() == Ipv4Addr::LOCALHOST {
            listen.set_ip(Ipv4Addr::new(127, 0, 0, 2).into());
        }
        let is_open = listen.ip().is_loopback()
            && rules.can_connect_directly
            && service.local_clients != Some(LocalPath::Proxy)
            && !self.present_mode(service).is_proxy()
            && self.serves_unsteered_clients(service)
            && self.lacks_own_rule(rules, listen);
        let consequence = is_open.then_some(Consequence::BypassAtOtherAddress)?;
        Some((consequence, self.find_for_servers(rules, service)?))
    }

    /// Returns true if the proxy steps in for a local client that the hook has left unchanged.
    fn serves_unsteered_clients(&self, service: &Service) -> bool {
        self.config.cgroup == LocalClients::SameNetwork && self.config.has_fallback(service)
    }

    /// Returns true unless a rule for owners certainly covers a listener. The firewall sees the
    /// listener's address if the hook has not changed it.
    fn lacks_own_rule(&self, rules: &OwnerRules, listen: SocketAddr) -> bool {
        let rule = self.find_owner_rule(rules, || on_this_host(listen.ip(), Some(listen.port())));
        rule.is_none_or(|it| !it.applies)
    }

    /// Returns one message for each consequence that rules for owners have.
    pub fn owner_concerns(&self) -> Vec<Concern> {
        let rules = self.paths.rules().owners.as_ref();
        let Some(rules) = rules.filter(|rules| !rules.tables.is_empty()) else {
            return Vec::new();
        };
        let mut found: BTreeMap<_, (BTreeSet<_>, BTreeSet<_>)> = BTreeMap::new();
        for service in self.config.listening_services() {
            let consequences = self.consequence(rules, service).into_iter();
            let at_other_address = self.consequence_at_other_address(rules, service);
            for (consequence, finding) in consequences.chain(at_other_address) {
                let (services, places) = found.entry(consequence).or_default();
                services.insert(service.name.without_address().to_string());
                places.insert(finding.place);
            }
        }
        let found = found.iter();
        found
            .map(|(it, (services, places))| it.describe(&list(services), &list(places)))
            .collect()
    }
}

fn on_this_host(address: IpAddr, port: Option<u16>) -> Destination {
    Destination {
        address,
        port,
        nic: Some(LOOPBACK_NIC.to_owned()),
    }
}

impl Consequence {
    fn describe(self, services: &str, places: &str) -> Concern {
        let bypass = |when: &str| {
            format!(
                "Programs on this host bypass a firewall rule for users or cgroups {when} \
                 {services}, because the proxy connects to the servers for them."
            )
        };
        let (urgency, what, fix) = match self {
            Self::Direct => (
                Urgency::Note,
                format!(
                    "Programs on this host connect directly to the servers of {services}, and do \
                     not wait for one, because a firewall rule tests their user or cgroup."
                ),
                "If the rule need not apply to them, set `local_clients = \"proxy\"`.",
            ),
            Self::BypassAtListener => (
                Urgency::Soon,
                bypass("if they use"),
                "Add such a rule for the service's port, or set `local_clients = \"proxy\"` to \
                 accept that.",
            ),
            Self::BypassForHeader => (
                Urgency::Soon,
                bypass("if they use"),
                "`send_proxy` needs the proxy. Set `mode = \"proxy\"` and add such a rule for the \
                 service's port, or set `local_clients = \"proxy\"` to accept that.",
            ),
            Self::BypassInQueue => (
                Urgency::Soon,
                bypass("if they have to wait for"),
                "Remove `local_clients` from the service, so that they are refused instead.",
            ),
            Self::BypassAtOtherAddress => (
                Urgency::Soon,
                bypass("if they use an address such as 0.0.0.0 or 127.0.0.2 for"),
                "Add such a rule for the service's port, or set `proxy_fallback = false` to \
                 refuse these connections.",
            ),
        };
        Concern {
            urgency,
            what,
            mend: format!("See {places}. {fix}"),
            manual: "reference/local-clients.md#firewall-rules-for-users".to_owned(),
        }
    }
}
