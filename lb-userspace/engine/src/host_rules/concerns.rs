//! The messages about the host's rules, for `lb status` and `lb check --host`.

use std::collections::BTreeSet;
use std::fmt::Display;

use ipnet::IpNet;
use lb_api::{Concern, Urgency};
use lb_config::{Config, Service};

use super::{Finding, HostRules, RuleKind, Treatment};

const USE_THE_PROXY: &str = "set `mode = \"proxy\"` in the service";
/// What the proxy costs a pair.
pub(crate) const NOT_REPLICATED: &str =
    "Connections in the proxy are not replicated, so they end when another balancer takes over.";

const AFTER_POLICY: &str = "IPsec may only be restarting, so the kernel path waits until a new \
    connection of this host has reached the server.";

/// A message names at most this many services or networks.
const NAMES_MAX: usize = 3;

/// A service whose configured mode uses the kernel path.
#[derive(Debug)]
pub struct ServiceFindings<'a> {
    /// The service.
    pub service: &'a Service,
    /// True if all its new connections take the proxy.
    pub is_proxied: bool,
    /// The findings for its clients and for all its servers.
    pub findings: Vec<Finding>,
}

impl ServiceFindings<'_> {
    fn name(&self) -> String {
        self.service.name.without_address().to_string()
    }
}

/// Returns why services take the proxy, and which rules they bypass or may bypass.
pub fn describe_findings(
    config: &Config,
    rules: &HostRules,
    services: &[ServiceFindings<'_>],
) -> Vec<Concern> {
    let mut concerns = Vec::new();
    let mut doubts = Vec::new();
    let mut proxied_networks: BTreeSet<&IpNet> = BTreeSet::new();
    for entry in services {
        if entry.is_proxied {
            concerns.push(describe_proxy(config, entry));
            continue;
        }
        let (mut bypassed, mut refused) = (Vec::new(), Vec::new());
        for finding in &entry.findings {
            match finding.treatment(config, entry.service) {
                Treatment::Doubt => doubts.push((entry.name(), finding)),
                Treatment::ProxyNetworks => {
                    proxied_networks.extend(finding.clients.as_deref().unwrap_or_default());
                }
                // The service is not proxied, so it does not use that server now.
                Treatment::ProxyService | Treatment::Unneeded => {}
                Treatment::Refuse => refused.push(finding),
                Treatment::Bypass if finding.is_removed => {}
                Treatment::Bypass => bypassed.push(finding),
            }
        }
        let worst = bypassed
            .into_iter()
            .min_by_key(|finding| (finding.kind, !finding.applies));
        concerns.extend(worst.map(|finding| describe_bypass(&entry.name(), finding)));
        let widest = refused.into_iter().min_by_key(|it| it.clients.is_some());
        concerns.extend(widest.map(|finding| describe_refusal(&entry.name(), finding)));
    }
    concerns.extend(describe_doubts(&doubts));
    if config.peers.is_some() && !proxied_networks.is_empty() {
        concerns.push(Concern {
            // These networks may have no clients.
            urgency: Urgency::Note,
            what: format!(
                "The proxy serves the clients in {}, because a rule of this host applies to them.",
                list(&proxied_networks)
            ),
            mend: NOT_REPLICATED.to_owned(),
            manual: "reference/host-rules.md#if-a-rule-applies".to_owned(),
        });
    }
    if !rules.failures.is_empty() && !services.is_empty() {
        concerns.push(Concern {
            urgency: Urgency::Note,
            what: format!(
                "lb cannot read all rules of this host: {}.",
                rules.failures.join("; ")
            ),
            mend: format!(
                "Connections may bypass a rule for SNAT, the MSS, SYNPROXY or a mark. If one must \
                 apply to them, {USE_THE_PROXY}."
            ),
            manual: "reference/host-rules.md#how-lb-reads-the-firewall".to_owned(),
        });
    }
    // A wildcard is one service for each address.
    concerns.sort_by(|a, b| (&a.what, a.urgency).cmp(&(&b.what, b.urgency)));
    concerns.dedup_by(|a, b| a.what == b.what);
    concerns
}

fn describe_proxy(config: &Config, entry: &ServiceFindings<'_>) -> Concern {
    let causes = entry
        .findings
        .iter()
        .filter(|finding| finding.treatment(config, entry.service) == Treatment::ProxyService);
    let (cause, advice) = match causes.min_by_key(|it| (it.is_removed, !it.applies)) {
        Some(finding) if finding.is_removed => (
            "an IPsec policy for its servers has been removed".to_owned(),
            AFTER_POLICY.to_owned(),
        ),
        Some(finding) => {
            let verb = if finding.applies {
                "applies"
            } else {
                "may apply"
            };
            (
                format!("{} of this host {verb} to its connections", finding.kind),
                format!("The kernel path would bypass it. {}", locate(finding)),
            )
        }
        None => (
            "a server is behind an interface without the kernel program".to_owned(),
            "Unless that is a tunnel, a restart of lb attaches to it.".to_owned(),
        ),
    };
    let loses_replication = config.peers.is_some() && !entry.service.listen.ip().is_loopback();
    let (urgency, mend) = match loses_replication {
        true => (
            Urgency::Soon,
            format!(
                "{advice} {NOT_REPLICATED} Remove the cause, or {USE_THE_PROXY} to accept that."
            ),
        ),
        false => (Urgency::Note, advice),
    };
    Concern {
        urgency,
        what: format!("The proxy serves {}, because {cause}.", entry.name()),
        mend,
        manual: "guides/modes.md#the-proxy-steps-in".to_owned(),
    }
}

fn describe_bypass(service: &str, finding: &Finding) -> Concern {
    let verb = if finding.applies {
        "bypass"
    } else {
        "may bypass"
    };
    let effect = match finding.kind.is_ipsec() {
        true => ", so they are not encrypted",
        false => "",
    };
    Concern {
        urgency: Urgency::Soon,
        what: format!(
            "The connections of {service} {verb} {} of this host{effect}.",
            finding.kind
        ),
        mend: format!(
            "If it must apply to them, {USE_THE_PROXY}. {}",
            locate(finding)
        ),
        manual: "reference/host-rules.md#if-a-rule-applies".to_owned(),
    }
}

fn describe_refusal(service: &str, finding: &Finding) -> Concern {
    let (urgency, clients) = match &finding.clients {
        None => (Urgency::Now, String::new()),
        // These networks may have no clients.
        Some(networks) => (
            Urgency::Note,
            format!(" from {}", list(&networks.iter().collect())),
        ),
    };
    Concern {
        urgency,
        what: format!(
            "{service} refuses the connections{clients} that an IPsec policy of this host covers."
        ),
        mend: format!(
            "The kernel path would send them in plain text, so {USE_THE_PROXY}. {}",
            locate(finding)
        ),
        manual: "reference/host-rules.md#ipsec".to_owned(),
    }
}

/// Returns one note for all rules that are not understood.
fn describe_doubts(doubts: &[(String, &Finding)]) -> Option<Concern> {
    let (_, first) = doubts.first()?;
    let services = doubts.iter().map(|(service, _)| service).collect();
    let places = doubts.iter().map(|(_, finding)| &finding.place).collect();
    Some(Concern {
        urgency: Urgency::Note,
        what: format!(
            "The connections of {} may bypass {} of this host.",
            list(&services),
            first.kind
        ),
        mend: format!(
            "lb does not understand whether it applies: see {}. If it must apply to them, {USE_THE_PROXY}.",
            list(&places)
        ),
        manual: "reference/host-rules.md#what-lb-understands".to_owned(),
    })
}

fn locate(finding: &Finding) -> String {
    match finding.kind {
        _ if finding.is_removed => format!("The policy has been removed. {AFTER_POLICY}"),
        RuleKind::Ipsec | RuleKind::OptionalIpsec => "See `ip xfrm policy`.".to_owned(),
        _ => format!("See {}.", finding.place),
    }
}

pub(crate) fn list<T: Display>(names: &BTreeSet<T>) -> String {
    let first = names.iter().take(NAMES_MAX).map(ToString::to_string);
    let first = Vec::from_iter(first).join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}
