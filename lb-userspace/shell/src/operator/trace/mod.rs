//! Finds out what would happen to a new connection: `GET /v1/trace`.
//!
//! `dry_run` runs the policy for a SYN that is not sent, in the `kernel` or in the proxy. `explain` describes the
//! result, with the names and states that the agent knows. This does not run in the agent's main
//! loop.

mod arrival;
mod dry_run;
mod explain;
mod kernel;

use std::net::SocketAddr;
use std::sync::Arc;

use dry_run::{Distribution, DryRun, TraceResult};
use explain::KernelAnswer;
use kernel::Program;
use lb_api::{Status, Trace, TraceClient, TraceQuery, TraceStep};
use lb_common::tables::timeouts::Timeouts;
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_host::network::host_checks::MissedClients;
use lb_host::network::next_hops::route_to_client;
use lb_host::network::nics::NicUpdates;
use lb_kernel::load::Current;
use lb_kernel::tables::{Family, kernel_timeouts};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::operator::admin::QueryError;
use crate::operator::agent_view::AgentView;
use lb_proxy::ProxyReader;

/// Runs the kernel's trace programs. They are loaded for the first request, and stay loaded.
pub(crate) struct Tracer {
    proxy: ProxyReader,
    /// `None` without a kernel program.
    programs: Option<Mutex<Programs>>,
    nics: NicUpdates,
    missed_clients: MissedClients,
}

struct Programs {
    current: Current,
    v4: Option<Program<Ipv4>>,
    v6: Option<Program<Ipv6>>,
}

impl Tracer {
    /// Creates a tracer for the data path. Loads nothing yet.
    pub(crate) fn new(
        current: Option<Current>,
        proxy: ProxyReader,
        nics: NicUpdates,
        missed_clients: MissedClients,
    ) -> Self {
        let programs = current.map(|current| {
            let (v4, v6) = (None, None);
            Mutex::new(Programs { current, v4, v6 })
        });
        Self {
            proxy,
            programs,
            nics,
            missed_clients,
        }
    }

    /// Answers `query` with the kernel's decision and the agent's state in `view`. Can take a
    /// second, because the first call loads the program. Must be called on a blocking thread of the
    /// runtime.
    ///
    /// # Errors
    /// The service does not exist, or the client and the service have different address families.
    pub(crate) fn answer(&self, query: &TraceQuery, view: &AgentView) -> Result<Trace, QueryError> {
        let status = view.status();
        let listen = find_listener(query, &status)?;
        let mut trace = self.trace(query.client, listen, &status, view)?;
        let client = query.client.address;
        // The processes of a cgroup may have addresses of their own, as containers do.
        let has_cgroup = view.agent.config().cgroup.cgroup().is_some();
        let is_local = client.is_loopback() || has_cgroup || self.nics.borrow().has_address(client);
        if listen.ip().is_loopback() && !is_local {
            arrival::apply_loopback(&mut trace);
        }
        Ok(trace)
    }

    fn trace(
        &self,
        client: TraceClient,
        listen: SocketAddr,
        status: &Status,
        view: &AgentView,
    ) -> Result<Trace, QueryError> {
        let policy = self.proxy.policy();
        let Some(programs) = self
            .programs
            .as_ref()
            .filter(|_| !policy.is_proxied(listen))
        else {
            let answer = match listen {
                SocketAddr::V4(_) => DryRun::<Ipv4>::trace(policy, client, listen),
                SocketAddr::V6(_) => DryRun::<Ipv6>::trace(policy, client, listen),
            };
            return Ok(explain::build_trace(
                client,
                listen,
                &answer_for(answer),
                status,
            ));
        };
        let has_loopback = status.interface.split(", ").any(|name| name == "lo");
        let nics = Arc::clone(&self.nics.borrow());
        let kernel_answer = if nics.has_address(client.address) && !has_loopback {
            KernelAnswer::HostAddress
        } else {
            let timeouts = kernel_timeouts(&view.agent.config().timeouts);
            answer_for(programs.lock().run(client, listen, timeouts))
        };
        let mut trace = explain::build_trace(client, listen, &kernel_answer, status);
        explain::apply_full_table(&mut trace, &view.table());
        let config = view.agent.config();
        if config.obeys_firewall() && !nics.has_address(client.address) {
            trace.steps.push(TraceStep {
                step: "firewall".to_owned(),
                found: "not checked: the host's firewall must allow this client, too".to_owned(),
            });
        }
        if let Some(route) = Handle::current().block_on(route_to_client(client.address)) {
            let host = arrival::Host {
                nics: &nics,
                interfaces: &config.interfaces,
                cgroup: config.cgroup.cgroup(),
                obeys_firewall: config.obeys_firewall(),
                has_fallback: (config.services.values())
                    .any(|it| it.listen == listen && config.serves_other_interfaces(it)),
                missed_clients: &self.missed_clients,
            };
            arrival::apply_arrival(&mut trace, route, &host);
        }
        Ok(trace)
    }
}

impl Programs {
    /// Runs the trace program of the address family.
    fn run(
        &mut self,
        client: TraceClient,
        listen: SocketAddr,
        timeouts: Timeouts,
    ) -> anyhow::Result<(TraceResult, Distribution)> {
        let Self { current, v4, v6 } = self;
        if current.take_change() {
            (*v4, *v6) = (None, None);
        }
        match listen {
            SocketAddr::V4(_) => load_once(v4, current, timeouts)?.trace(client, listen),
            SocketAddr::V6(_) => load_once(v6, current, timeouts)?.trace(client, listen),
        }
    }
}

fn answer_for(result: anyhow::Result<(TraceResult, Distribution)>) -> KernelAnswer {
    match result {
        Ok((result, shares)) => KernelAnswer::Traced(Box::new(result), shares),
        Err(error) => KernelAnswer::Failed(format!("{error:#}")),
    }
}

fn load_once<'a, A: Family>(
    program: &'a mut Option<Program<A>>,
    current: &Current,
    timeouts: Timeouts,
) -> anyhow::Result<&'a Program<A>> {
    let program = match program {
        Some(program) => program,
        None => program.insert(Program::load(current)?),
    };
    program.set_timeouts(timeouts)?;
    Ok(program)
}

/// Returns the address and port of the service in a query.
fn find_listener(query: &TraceQuery, status: &Status) -> Result<SocketAddr, QueryError> {
    let TraceQuery { client, service } = query;
    let named_service = status
        .services
        .iter()
        .find(|status| status.name.as_str() == service);
    let listen = match (named_service, service.parse::<SocketAddr>()) {
        (Some(service), _) => service.listen,
        (None, Ok(listen)) => listen,
        (None, Err(_)) => {
            let names: Vec<&str> = status
                .services
                .iter()
                .map(|service| service.name.as_str())
                .collect();
            let service: String = service.escape_default().collect();
            let names = names.join(", ");
            return Err(QueryError::Invalid(format!(
                "lb: no service is named \"{service}\"; there are: {names}; you can also use \
                 ADDRESS:PORT"
            )));
        }
    };
    if listen.is_ipv4() != client.address.is_ipv4() {
        let (client, family) = (
            client.address,
            if listen.is_ipv4() { "IPv4" } else { "IPv6" },
        );
        return Err(QueryError::Invalid(format!(
            "lb: {client} cannot connect to {listen}, which is an {family} address"
        )));
    }
    Ok(listen)
}
