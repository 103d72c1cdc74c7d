//! Checks whether the packets of a client arrive on a NIC that lb is attached to. The kernel's dry
//! run assumes that they do.

use std::net::IpAddr;

use lb_api::{Trace, TraceOutcome, TraceStep};
use lb_host::network::host_checks::{MissedClients, describe_fix};
use lb_host::network::next_hops::ClientRoute;
use lb_host::network::nics::{Coverage, Nics};

/// What the agent knows about the host's NICs.
pub(super) struct Host<'a> {
    pub(super) nics: &'a Nics,
    /// The NICs that lb is attached to.
    pub(super) interfaces: &'a [String],
    /// The configured cgroup. Its programs are served in `connect()`.
    pub(super) cgroup: Option<&'a str>,
    pub(super) obeys_firewall: bool,
    /// True if the proxy serves the clients behind other NICs.
    pub(super) has_fallback: bool,
    pub(super) missed_clients: &'a MissedClients,
}

/// Changes the result of a `trace` if the host's `route` to its client uses a NIC without the hook.
pub(super) fn apply_arrival(trace: &mut Trace, route: ClientRoute, host: &Host<'_>) {
    let Some(nic) = host.nics.0.get(&route.nic).filter(|nic| !nic.is_loopback) else {
        return;
    };
    if host.interfaces.is_empty() || host.has_hook(route.nic) {
        return;
    }
    let (name, client) = (&nic.name, trace.client.ip());
    let step = |step: &str, found| TraceStep {
        step: step.to_owned(),
        found,
    };
    if host.has_fallback {
        let found = format!("the host's route to {client} uses {name}, where the proxy steps in");
        trace.steps.push(step("client", found));
        return;
    }
    // Behind a router, the packets of a client can take another way than the packets to the client.
    let is_neighbour = !route.has_gateway && !host.has_hook_in_network_of(client);
    if !is_neighbour && !host.missed_clients.includes(name) {
        let found = format!(
            "the host's route to {client} uses {name}, where lb does not run; this result only \
             applies if the client's packets arrive at {}",
            host.interfaces.join(" or ")
        );
        trace.steps.push(step("client", found));
        return;
    }
    trace.steps.retain(|step| step.step == "service");
    trace.steps.extend([
        step("client", format!("{client} is behind {name}")),
        step(
            "fix",
            describe_fix(nic, host.interfaces, host.obeys_firewall),
        ),
    ]);
    trace.steps.extend(host.cgroup.map(|cgroup| {
        let found = format!("programs in {cgroup} need no fix: lb serves them in connect()");
        step("cgroup", found)
    }));
    trace.outcome = TraceOutcome::Passed;
    trace.conclusion =
        format!("passed to the network stack: its packets arrive at {name}, where lb does not run");
    (trace.reason, trace.server, trace.attempts) = (None, None, 0);
    trace.shares.clear();
}

/// Changes the result of a `trace` for a client on another host, and a service on loopback.
pub(super) fn apply_loopback(trace: &mut Trace) {
    trace.steps.retain(|step| step.step == "service");
    trace.steps.push(TraceStep {
        step: "fix".to_owned(),
        found: format!(
            "write listen = \"*:{}\", or an address of this host",
            trace.listen.port()
        ),
    });
    trace.outcome = TraceOutcome::Passed;
    trace.conclusion = format!(
        "not reached: only programs on this host can connect to {}",
        trace.listen
    );
    (trace.reason, trace.server, trace.attempts) = (None, None, 0);
    trace.shares.clear();
}

impl Host<'_> {
    fn has_hook(&self, nic: u32) -> bool {
        self.nics.coverage(nic, self.interfaces) != Coverage::None
    }

    fn has_hook_in_network_of(&self, client: IpAddr) -> bool {
        self.nics.0.iter().any(|(&index, nic)| {
            let mut networks = nic.addresses.iter();
            networks.any(|network| network.contains(&client)) && self.has_hook(index)
        })
    }
}
