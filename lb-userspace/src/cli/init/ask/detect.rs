//! Finds out which system runs on a host, by running the health check of each system.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use futures_util::future::join_all;
use lb_checks::probe::inspect::probe_port;
use lb_config::{CheckType, System};
use lb_engine::{CheckReport, Outcome};
use lb_host::network::resolver::SystemResolver;
use lb_tls::is_about_client_certificate;

use super::{leads, list, needs_login, variants};
use crate::cli::init::approach::{Approach, TIMEOUT};
use crate::cli::init::server_line::{Resolved, ServerLine};
use crate::cli::init::target::{GivenHost, Target};

/// A system that answers on a host.
pub(super) struct Found {
    pub system: &'static System,
    pub tls: Option<bool>,
    pub server: Resolved,
    /// The result of a check without credentials.
    pub report: CheckReport,
    /// True if that check has called gRPC's health service.
    pub uses_grpc: bool,
}

/// Why an answer is not that of a system.
struct Mismatch {
    why: String,
    /// True if the port has answered HTTP/1 with HTTP/2.
    is_http2: bool,
    /// True if the port has turned HTTP/1 away at once, as gRPC servers do, with or without TLS.
    may_speak_grpc: bool,
}

impl From<String> for Mismatch {
    fn from(why: String) -> Self {
        Self {
            why,
            is_http2: false,
            may_speak_grpc: false,
        }
    }
}

/// The first host that runs a known system.
pub(super) struct Detected<'a> {
    pub host: &'a GivenHost,
    pub best: Found,
    /// The less likely systems on this host.
    pub others: Vec<&'static System>,
}

/// Tries the hosts in their order.
///
/// # Errors
/// Lines that say what was tried.
pub(super) async fn find_system<'a>(
    target: &'a Target,
    resolver: &SystemResolver,
) -> Result<Detected<'a>, Vec<String>> {
    let mut tried = Vec::new();
    for host in &target.hosts {
        let (found, failures) = on_host(target, host, resolver).await;
        let mut found = found.into_iter();
        if let Some(best) = found.next() {
            let others = found.map(|other| other.system).collect();
            return Ok(Detected { host, best, others });
        }
        tried.push(match target.system {
            _ if target.access.grpc_service.is_some() => {
                format!("lb: gRPC does not answer on {}; tried:", host.name)
            }
            Some(system) if system.is_generic() => {
                format!("lb: found no page with a role on {}; tried:", host.name)
            }
            Some(system) => format!("lb: {} does not answer on {}:", system.name, host.name),
            None => format!("lb: found no known system on {}; tried:", host.name),
        });
        tried.extend(failures.iter().map(|failure| format!("  {failure}")));
    }
    if target.system.is_none() {
        tried.push(
            "For another port, write HOST:PORT. If you know the system, write SYSTEM://HOST."
                .to_owned(),
        );
    }
    if target.access.grpc_service.is_none()
        && target.system.is_none_or(|system| system.is_generic())
    {
        tried.push("For your own service, name the page on which the nodes show their role: `lb init raft://HOST:PORT,HOST:PORT/PATH`. If it has another port, add --check-port PORT. If they have no such page, add one: GET /primary with status 200 on the leader, and 503 on the other nodes.".to_owned());
    }
    Err(tried)
}

/// Returns the systems that answer on `host`, the most likely one first, and the failures of the
/// others.
async fn on_host(
    target: &Target,
    host: &GivenHost,
    resolver: &SystemResolver,
) -> (Vec<Found>, Vec<String>) {
    let wanted = target.system;
    let any_port = host.with_port(host.port.unwrap_or(1)).map(ServerLine::at);
    let ip = match async { Resolved::look_up(any_port?, resolver).await }.await {
        Ok(resolved) => resolved.address.ip(),
        Err(why) => return (Vec::new(), vec![why]),
    };
    let mut attempts = attempts(wanted, host.port, host.check_port);
    if target.access.wants_tls() {
        // A server can have a port with TLS beside one without.
        attempts.sort_by_key(|(system, port, _)| {
            (system.init.rank, system.init.tls_port != Some(*port))
        });
    }
    let attempts = attempts
        .into_iter()
        .map(|(system, port, check_port)| async move {
            let address = SocketAddr::new(ip, port);
            let ports = [
                check_port.or(Some(port)),
                system.init.open_port.filter(|_| wanted.is_none()),
            ];
            for port in ports.into_iter().flatten() {
                let probed = probe_port(SocketAddr::new(ip, port), TIMEOUT).await;
                probed.map_err(|why| format!("{} at port {port}: {why}", system.name))?;
            }
            let line = ServerLine {
                check_port,
                ..ServerLine::at(host.with_port(port)?)
            };
            Ok::<_, String>((system, Resolved::new(line, address)))
        });
    let (mut found, mut failures) = (Vec::<Found>::new(), Vec::new());
    let mut http_ports = BTreeMap::new();
    for attempt in join_all(attempts).await {
        let (system, server) = match attempt {
            Ok(open) => open,
            Err(why) => {
                failures.push(why);
                continue;
            }
        };
        // A server would log the requests of other protocols as errors.
        let port = server.line.check_port.unwrap_or(server.address.port());
        let has_port = |found: &Found| {
            found
                .server
                .line
                .check_port
                .unwrap_or(found.server.address.port())
                == port
        };
        let is_known = |found: &Found| has_port(found) || found.system.name == system.name;
        if found.iter().any(is_known) || host.port.is_some() && !found.is_empty() {
            continue;
        }
        // A web server would let each request of another protocol time out.
        let http = http_ports.entry(port).or_insert(None);
        if http.is_some() && !system.check_type().is_http() {
            continue;
        }
        match identify_or_grpc(system, server, target, http).await {
            Ok(answer) => found.push(answer),
            Err(why) => failures.push(format!("{} at port {port}: {why}", system.name)),
        }
    }
    (found, failures)
}

/// Returns the systems to try, each with the port for clients and a different check port.
fn attempts(
    wanted: Option<&'static System>,
    port: Option<u16>,
    given_check_port: Option<u16>,
) -> Vec<(&'static System, u16, Option<u16>)> {
    let mut systems: Vec<&System> =
        wanted.map_or_else(|| System::all().iter().collect(), |system| vec![system]);
    let is_default = |system: &&System| {
        port.is_some() && [system.port(), system.check_port(), system.init.tls_port].contains(&port)
    };
    if systems.iter().any(is_default) {
        // Any service can use the port of another system, but clients must not go to an API.
        let is_api = systems.iter().any(|system| system.check_port() == port);
        systems.retain(|system| is_default(system) || system.is_generic() && !is_api);
    }
    systems.sort_by_key(|system| system.init.rank);
    if given_check_port.is_some() {
        let attempt =
            |system: &'static System| Some((system, port.or(system.port())?, given_check_port));
        return systems.into_iter().filter_map(attempt).collect();
    }
    let attempts = systems.into_iter().flat_map(|system| {
        let (default, check_port) = (system.port(), system.check_port());
        let for_clients = port.filter(|_| port != check_port).or(default);
        // The given port may also be the check port.
        let for_checks =
            default.filter(|_| port.is_some() && check_port.is_some() && !is_default(&system));
        let with_tls = system.init.tls_port.filter(|_| port.is_none());
        let numbered = for_clients.and_then(|port| system.numbered_check_port(port));
        let attempts = [
            (for_clients.filter(|_| check_port.is_none()), None),
            (
                numbered.or(check_port).and(for_clients),
                numbered.or(check_port),
            ),
            (for_checks, port),
            (with_tls, None),
        ]
        .into_iter();
        attempts.filter_map(move |(port, check_port)| Some((system, port?, check_port)))
    });
    attempts.collect()
}

/// Returns true if a gRPC check with this outcome has got a status of gRPC.
const fn is_grpc_answer(outcome: Outcome) -> bool {
    outcome.passed()
        || outcome.is_rejection()
        || matches!(outcome, Outcome::UnexpectedStatus | Outcome::UnknownService)
}

/// Like [`identify`], but also tries gRPC for a Raft service that does not answer HTTP/1.
async fn identify_or_grpc(
    system: &'static System,
    server: Resolved,
    target: &Target,
    http: &mut Option<bool>,
) -> Result<Found, String> {
    let mismatch = match identify(system, server.clone(), target, http).await {
        Ok(found) => return Ok(found),
        Err(mismatch) => mismatch,
    };
    if !(system.is_generic() && mismatch.may_speak_grpc) {
        return Err(mismatch.why);
    }
    match identify(system, server, &target.with_grpc(), http).await {
        Ok(found) if target.path.is_none() => Ok(found),
        Ok(_) => Err(
            "the port only speaks gRPC over HTTP/2, and has no pages; remove the path, or \
                      add --check-port PORT if another port has it"
                .to_owned(),
        ),
        Err(other) if mismatch.is_http2 => Err(format!(
            "the port only speaks HTTP/2, and does not answer as gRPC does: {}",
            other.why
        )),
        Err(_) => Err(mismatch.why),
    }
}

/// Runs the check of `system`, with and without TLS. If the operator has named the system, any
/// answer is enough. Once the port has answered HTTP, `http` says whether it uses TLS.
async fn identify(
    system: &'static System,
    server: Resolved,
    target: &Target,
    http: &mut Option<bool>,
) -> Result<Found, Mismatch> {
    let (is_named, uses_grpc) = (
        target.system.is_some(),
        target.access.grpc_service.is_some(),
    );
    let variants: &[_] = match system.check_type() {
        CheckType::Postgresql | CheckType::Mysql => &[None],
        CheckType::Https => &[Some(true), Some(false)],
        _ if target.access.wants_tls() => &[Some(true), Some(false)],
        _ => &[Some(false), Some(true)],
    };
    let is_http = system.check_type().is_http();
    let is_default_port = [system.port(), system.check_port(), system.init.tls_port]
        .contains(&server.line.check_port.or(Some(server.address.port())));
    let mut failures = Vec::new();
    let is_generic = system.is_generic();
    // Servers answer a request without TLS with status 400.
    let has_answered =
        |report: &CheckReport| report.role.is_some() && report.http_status != Some(400);
    for &tls in variants {
        if http.is_some() && *http != tls {
            continue;
        }
        let approach = Approach::anonymous(system, tls, target);
        let report = approach.inspector(&server)?.check().await;
        if is_http && has_answered(&report) {
            *http = tls;
        }
        let is_system = match report.outcome {
            outcome if uses_grpc => is_grpc_answer(outcome),
            // If followers answer 403 or 404, the search continues until it reaches the leader.
            _ if target.path.is_some() => match report.http_status {
                Some(403) => target.access.has_secret(),
                Some(404) => false,
                _ => has_answered(&report),
            },
            outcome if is_generic && outcome.passed() => {
                !leads(&report) || !variants::answers_any_path(&approach, &server).await
            }
            _ if is_generic => {
                is_named && (report.http_status == Some(503) || needs_login(&report))
            }
            // Some web servers return status 200 for any path.
            outcome if outcome.passed() && system.init.nodes_on_one_host.is_some() => {
                is_named
                    || server.line.check_port == system.numbered_check_port(server.address.port())
            }
            outcome if outcome.passed() => {
                is_named
                    || !is_http
                    || !system.pool.contains_key("discover")
                    || list::entries(&approach, &server).await.is_ok()
            }
            // A replica that lags fails its check, and so does the leader of a standby cluster.
            _ if report.http_status == Some(503) => list::entries(&approach, &server)
                .await
                .is_ok_and(|list| !list.is_empty()),
            _ if is_http => needs_login(&report) && (is_named || is_default_port),
            Outcome::UnexpectedStatus | Outcome::UnexpectedContent => {
                system.check_type() != CheckType::Tcp
            }
            outcome => outcome.is_rejection(),
        };
        let server = Resolved {
            is_identified: true,
            ..server.clone()
        };
        let found = Found {
            system,
            tls,
            server,
            report,
            uses_grpc,
        };
        if is_system {
            return Ok(found);
        }
        failures.push(found);
    }
    let has = |outcome| failures.iter().any(|found| found.report.outcome == outcome);
    let is_http2 = has(Outcome::OnlyHttp2);
    let is_turned_away = has(Outcome::Closed) || has(Outcome::InvalidAnswer);
    // The attempt without TLS comes first, but says nothing about such a server.
    let rejection = failures
        .iter()
        .position(|it| rejects_certificate(&it.report));
    match failures
        .iter()
        .position(|found| has_answered(&found.report))
    {
        Some(index) if is_named && !is_generic => Ok(failures.swap_remove(index)),
        index => Err(Mismatch {
            why: describe_failure(failures.swap_remove(index.or(rejection).unwrap_or(0))),
            is_http2,
            may_speak_grpc: !uses_grpc && http.is_none() && (is_http2 || is_turned_away),
        }),
    }
}

fn rejects_certificate(report: &CheckReport) -> bool {
    report.outcome == Outcome::TlsFailed && is_about_client_certificate(&report.detail)
}

/// Returns why the answer is not that of the system.
fn describe_failure(found: Found) -> String {
    if rejects_certificate(&found.report) {
        return "it uses TLS, and requires a client certificate that it trusts; give one with \
                --cert-file FILE and --key-file FILE, and its CA with --ca-file FILE"
            .to_owned();
    }
    let detail = found.report.detail;
    match found.report.http_status {
        // The check's advice is for a file.
        _ if found.report.outcome == Outcome::OnlyHttp2 => {
            "the port only speaks HTTP/2, as gRPC does; for your own service, write raft://"
                .to_owned()
        }
        _ if !found.system.is_generic() => detail,
        None if found.report.outcome.passed() => {
            format!("{detail}, but at any other path, too, so that shows no role")
        }
        Some(404) => {
            format!("{detail}; if only the leader has this page, try again after the election")
        }
        Some(403) => format!(
            "{detail}; if the page needs a key, add --token-file FILE, and --token-header NAME if \
             the key has its own header"
        ),
        _ => detail,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(system: Option<&str>, port: Option<u16>) -> Vec<(&'static str, u16, Option<u16>)> {
        let attempts = attempts(system.and_then(System::find), port, None).into_iter();
        attempts
            .map(|(system, port, check_port)| (&*system.name, port, check_port))
            .collect()
    }

    #[test]
    fn a_default_port_selects_its_systems() {
        for system in System::all() {
            assert!(ports(None, None).iter().any(|port| port.0 == system.name));
        }
        assert_eq!(
            ports(None, Some(8501)),
            [("consul", 8501, None), ("raft", 8501, None)]
        );
        let patroni = ("patroni", 5432, Some(8008));
        assert_eq!(
            ports(None, Some(5432)),
            [patroni, ("postgresql", 5432, None), ("raft", 5432, None)]
        );
        assert_eq!(ports(None, Some(8008)), [patroni]);
    }

    #[test]
    fn another_port_is_for_clients_or_for_checks() {
        let expected = [("patroni", 6432, Some(8008)), ("patroni", 5432, Some(6432))];
        assert_eq!(ports(Some("patroni"), Some(6432)), expected);
        assert_eq!(ports(Some("redis"), Some(7000)), [("redis", 7000, None)]);
        assert_eq!(ports(Some("raft"), Some(7000)), [("raft", 7000, None)]);
        assert_eq!(
            ports(Some("raft"), Some(8082)),
            [("raft", 8082, None), ("raft", 8082, Some(10002))]
        );
    }
}
