//! Finds out which system runs on a host, by running the health check of each system.
//!
//! Only the given hosts and the members that they name are contacted. A password is only sent to a
//! server whose system is known.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use lb_checks::probe::inspect::{Inspector, probe_port};
use lb_config::toml_text::format_sections;
use lb_config::{Config, Endpoint, Origin, Pool, System};
use lb_engine::{CheckReport, Outcome};
use lb_host::network::resolver::SystemResolver;
use toml::{Table, Value, toml};

use super::file::{
    ServerLine, asks_another_program, certificate_keys, check_keys, check_type, login_keys,
};
use super::reach::Reach;
use super::target::{AccessOptions, GivenHost, Target};
use super::{members, ports, variants};
use crate::cli::grants;

/// Time for each connection and each check.
const TIMEOUT: Duration = Duration::from_secs(3);

/// What is known about a cluster.
#[derive(Debug)]
pub(super) struct Cluster<'a> {
    pub system: &'static System,
    pub access: &'a AccessOptions,
    /// Whether the check port uses TLS. `None` if the protocol negotiates that.
    pub tls: Option<bool>,
    /// The address of the server that has answered.
    pub examined: SocketAddr,
    pub approach: Approach,
    pub servers: Vec<ServerLine>,
    /// Those of `servers` that have an address.
    pub resolved: Vec<Resolved>,
    /// Those of `servers` that the command line names.
    pub given: Vec<ServerLine>,
    /// The hosts on the command line that belong to another cluster.
    pub strangers: Vec<ServerLine>,
    /// Why a file with these servers might send writes to a wrong one.
    pub doubt: Option<String>,
    /// The IP addresses of the servers, in any order. `None` if a name cannot be resolved.
    pub addresses: Vec<Option<IpAddr>>,
    pub reach: Reach,
    /// A port for the write service that leaves the servers' ports alone.
    pub write_port: u16,
    /// True if the servers are from the list in the system's `discover`.
    pub has_list: bool,
    /// True if the server cannot say now whether it has an optional list.
    pub may_have_list: bool,
    /// The name that the servers report for their cluster.
    pub name: Option<String>,
    /// The value of `discover`, if it is not the system's.
    pub discover: Option<Value>,
    /// True if the server rejects the checks with the given login.
    pub needs_login: bool,
    /// True if the login is only for the question for the sessions, because the checks need none.
    pub has_session_login: bool,
    /// Why the server does not say which sessions are idle.
    pub session_problem: Option<grants::SessionProblem>,
    /// True if the server's certificate cannot be verified.
    pub needs_ca: bool,
    /// Why a configuration would not work, and what is needed.
    pub obstacle: Option<String>,
    /// Sentences for the operator.
    pub findings: Vec<String>,
}

/// A server with its address.
#[derive(Clone, Debug)]
pub(super) struct Resolved {
    pub line: ServerLine,
    pub address: SocketAddr,
    /// True if the system has answered there. Any other server has to be recognized before it gets
    /// the login.
    pub is_identified: bool,
}

impl Resolved {
    /// Returns a server that has not answered yet.
    pub const fn new(line: ServerLine, address: SocketAddr) -> Self {
        Self {
            line,
            address,
            is_identified: false,
        }
    }

    /// Returns the addresses for clients and for checks.
    pub fn addresses(&self) -> [SocketAddr; 2] {
        let check_port = self.line.check_port.unwrap_or(self.address.port());
        [self.address, SocketAddr::new(self.address.ip(), check_port)]
    }

    /// Looks up the server's address. As for `listen = "*"`, IPv4 is preferred.
    pub async fn look_up(line: ServerLine, resolver: &SystemResolver) -> Result<Self, String> {
        let address = match &line.address {
            Endpoint::Address(address) => *address,
            Endpoint::Host(host) => {
                let answer = resolver.look_up(host).await;
                let answer =
                    answer.map_err(|why| format!("cannot resolve {}: {why}", host.name()))?;
                let addresses = answer.addresses.into_iter();
                let best = addresses.min_by_key(|address| (address.ip().is_loopback(), *address));
                best.ok_or_else(|| format!("{} has no address", host.name()))?
            }
        };
        Ok(Self::new(line, address))
    }

    /// Returns the servers that have an address.
    pub async fn look_up_all(lines: &[ServerLine], resolver: &SystemResolver) -> Vec<Self> {
        let lookups = lines
            .iter()
            .map(|line| Self::look_up(line.clone(), resolver));
        join_all(lookups).await.into_iter().flatten().collect()
    }
}

/// How the servers of a cluster are asked.
#[derive(Clone, Debug)]
pub(super) struct Approach {
    pub system: &'static System,
    /// The keys that replace those of the system.
    pub keys: Table,
}

impl Approach {
    /// Returns an approach without a password or token, which accepts any certificate.
    fn anonymous(system: &'static System, tls: Option<bool>, access: &AccessOptions) -> Self {
        let mut check = check_keys(system, tls, &AccessOptions::default());
        if tls == Some(true) {
            let mut keys = certificate_keys(access);
            keys.extend(toml! { verify = false });
            check.insert("tls".to_owned(), keys.into());
        }
        let mut keys = Table::from_iter([("check".to_owned(), check.into())]);
        keys.extend(
            access
                .role
                .clone()
                .map(|role| ("role".to_owned(), role.into())),
        );
        Self { system, keys }
    }

    /// Returns the approach of the agent.
    fn with_access(system: &'static System, tls: Option<bool>, access: &AccessOptions) -> Self {
        let check = check_keys(system, tls, access);
        let role = access.role.clone().unwrap_or_default();
        let keys = [
            ("check", check),
            ("login", login_keys(system, access)),
            ("role", role),
        ]
        .into_iter();
        let keys = keys.filter(|(_, table)| !table.is_empty());
        let keys = keys
            .map(|(key, table)| (key.to_owned(), table.into()))
            .collect();
        Self { system, keys }
    }

    /// Returns a pool that only has `server`.
    pub fn pool(&self, server: &Resolved) -> Result<Pool, String> {
        let mut keys = self.keys.clone();
        if self.keys.get("system").is_none() {
            keys.insert("system".to_owned(), self.system.name.as_str().into());
        }
        keys.retain(|key, value| key != "system" || value.is_str());
        keys.insert("server".to_owned(), server.address.to_string().into());
        let check = keys.entry("check").or_insert(Table::new().into());
        if let Value::Table(check) = check {
            let timeout = humantime::format_duration(TIMEOUT).to_string();
            check.extend(toml! { service_port = false timeout = timeout });
            check.extend(
                server
                    .line
                    .check_port
                    .map(|port| ("port".to_owned(), i64::from(port).into())),
            );
        }
        // This file is never applied. The cgroup allows loopback addresses.
        let listen = if server.address.is_ipv4() {
            "192.0.2.1:1"
        } else {
            "[2001:db8::1]:1"
        };
        let file = toml! {
            cgroup = "/"
            pool.db = keys
            service.any = { listen = listen, pool = "db", route = "any" }
        };
        let mut config = Config::parse(&format_sections("", &file)).map_err(|problems| {
            let messages: Vec<String> = problems
                .into_iter()
                .map(|problem| problem.message)
                .collect();
            messages.join("; ")
        })?;
        let mut pool = config.pools.remove("db").ok_or("no pool")?;
        if let Endpoint::Host(host) = &server.line.address {
            // The certificate must have this name.
            pool.servers[0].host = Some(host.clone());
        }
        if !server.is_identified {
            pool.servers[0].origin = Origin::Discovered;
        }
        Ok(pool)
    }

    /// Returns an inspector for `server`.
    pub fn inspector(&self, server: &Resolved) -> Result<Inspector, String> {
        let pool = self.pool(server)?;
        Ok(Inspector::new(&pool, &pool.servers[0]))
    }
}

/// A system that answers on a host.
struct Found {
    system: &'static System,
    tls: Option<bool>,
    server: Resolved,
    /// The result of a check without credentials.
    report: CheckReport,
}

/// Examines the first host that runs a known system.
///
/// # Errors
/// Lines that say what was tried.
pub(super) async fn examine<'a>(
    target: &'a Target,
    resolver: &SystemResolver,
) -> Result<Cluster<'a>, Vec<String>> {
    let mut tried = Vec::new();
    for host in &target.hosts {
        let (found, failures) = detect(target, host, resolver).await;
        let mut found = found.into_iter();
        let Some(best) = found.next() else {
            tried.push(match target.system {
                Some(system) => format!("lb: {} does not answer on {}:", system.name, host.name),
                None => format!("lb: found no known system on {}; tried:", host.name),
            });
            tried.extend(failures.iter().map(|failure| format!("  {failure}")));
            continue;
        };
        let mut cluster = describe(best, target, resolver)
            .await
            .map_err(|why| vec![format!("lb: {why}")])?;
        cluster.findings.extend(found.map(|Found { system, .. }| {
            format!(
                "{} also answers: `lb init {}://{}` selects it.",
                system.title, system.name, host.name
            )
        }));
        return Ok(cluster);
    }
    if target.system.is_none() {
        tried.push(
            "For another port, write HOST:PORT. If you know the system, write SYSTEM://HOST."
                .to_owned(),
        );
    }
    if target
        .system
        .is_none_or(|system| system.init.generalizes.is_some())
    {
        tried.push("For your own service, name the page on which the nodes show their role: `lb init raft://HOST:PORT,HOST:PORT/PATH`. If it has another port, add --check-port PORT.".to_owned());
    }
    Err(tried)
}

/// Returns the systems that answer on `host`, the most likely one first, and the failures of the
/// others.
async fn detect(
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
        if http.is_some() && !check_type(system).starts_with("http") {
            continue;
        }
        match identify(system, server, target, http).await {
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
        systems.retain(|system| is_default(system) || system.init.generalizes.is_some() && !is_api);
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

/// Runs the check of `system`, with and without TLS. If the operator has named the system, any
/// answer is enough. Once the port has answered HTTP, `http` says whether it uses TLS.
async fn identify(
    system: &'static System,
    server: Resolved,
    target: &Target,
    http: &mut Option<bool>,
) -> Result<Found, String> {
    let is_named = target.system.is_some();
    let variants: &[_] = match check_type(system) {
        "postgresql" | "mysql" => &[None],
        "https" => &[Some(true), Some(false)],
        _ if target.access.wants_tls() => &[Some(true), Some(false)],
        _ => &[Some(false), Some(true)],
    };
    let is_http = check_type(system).starts_with("http");
    let is_default_port = [system.port(), system.check_port(), system.init.tls_port]
        .contains(&server.line.check_port.or(Some(server.address.port())));
    let mut failures = Vec::new();
    let is_generic = system.init.generalizes.is_some();
    // Servers answer a request without TLS with status 400.
    let has_answered =
        |report: &CheckReport| report.role.is_some() && report.http_status != Some(400);
    for &tls in variants {
        if http.is_some() && *http != tls {
            continue;
        }
        let approach = Approach::anonymous(system, tls, &target.access);
        let report = approach.inspector(&server)?.check().await;
        if is_http && has_answered(&report) {
            *http = tls;
        }
        let is_system = match report.outcome {
            // If followers answer 403 or 404, the search continues until it reaches the leader.
            _ if target.path.is_some() => match report.http_status {
                Some(403) => target.access.has_secret(),
                Some(404) => false,
                _ => has_answered(&report),
            },
            outcome if is_generic && outcome.passed() => {
                !members::leads(&report) || !variants::answers_any_path(&approach, &server).await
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
                    || members::entries(&approach, &server).await.is_ok()
            }
            // A replica that lags fails its check, and so does the leader of a standby cluster.
            _ if report.http_status == Some(503) => members::entries(&approach, &server)
                .await
                .is_ok_and(|list| !list.is_empty()),
            _ if is_http => needs_login(&report) && (is_named || is_default_port),
            Outcome::UnexpectedStatus | Outcome::UnexpectedContent => check_type(system) != "tcp",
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
        };
        if is_system {
            return Ok(found);
        }
        failures.push(found);
    }
    match failures
        .iter()
        .position(|found| has_answered(&found.report))
    {
        Some(index) if is_named && !is_generic => Ok(failures.swap_remove(index)),
        index => Err(failures.swap_remove(index.unwrap_or(0)).report.detail),
    }
}

/// Returns true if the server wants another login.
pub(super) fn needs_login(report: &CheckReport) -> bool {
    matches!(
        report.outcome,
        Outcome::LoginRejected | Outcome::LoginRequired
    ) || matches!(report.http_status, Some(401 | 403))
}

/// Checks the server as the agent would, and finds the other members.
async fn describe<'a>(
    found: Found,
    target: &'a Target,
    resolver: &SystemResolver,
) -> Result<Cluster<'a>, String> {
    let Found {
        mut system,
        tls,
        mut server,
        mut report,
    } = found;
    let lacks_tls = tls == Some(false) && target.access.wants_tls();
    let mut obstacle = lacks_tls.then(|| "it does not use TLS; enable TLS on the server, name its port for TLS, or remove the options for TLS".to_owned());
    let mut approach = match lacks_tls {
        true => Approach::anonymous(system, tls, &target.access),
        false => Approach::with_access(system, tls, &target.access),
    };
    // The password of the database must not go to the API of its cluster manager.
    let has_session_login =
        asks_another_program(system) && !needs_login(&report) && target.access.token_file.is_none();
    if has_session_login && let Some(Value::Table(mut login)) = approach.keys.remove("login") {
        login.insert("allow_cleartext".to_owned(), false.into());
        approach
            .keys
            .insert("sessions".to_owned(), toml! { login = login }.into());
    }
    if tls == Some(true) || !approach.keys.is_empty() {
        report = approach.inspector(&server)?.check().await;
    }
    let mut given = &target.hosts[..];
    if matches!(
        report.outcome,
        Outcome::UnexpectedContent | Outcome::LoginRejected
    ) {
        // Sentinels often have no password, unlike their servers.
        let asker = match report.outcome {
            Outcome::LoginRejected => Approach::anonymous(system, tls, &target.access),
            _ => approach.clone(),
        };
        match variants::monitored_leader(&asker, &server, resolver).await {
            Ok(Some(leader)) => {
                let inspector = approach.inspector(&leader)?;
                report = inspector.check().await;
                // Only the monitor knows the successor of a dead leader, so it is asked again.
                let is_silent = report.outcome.code().is_connect_failure();
                if inspector.withholds_login() || is_silent {
                    let (monitor, leader) = (server.line.address, leader.line.address);
                    let why = report.detail;
                    return Err(format!("cannot use {leader}, which {monitor} names: {why}"));
                }
                (server, given) = (leader, &[]);
            }
            Ok(None) => {}
            Err(why) => obstacle = Some(why),
        }
    }
    let mut hint = None;
    if report.role.is_some() {
        obstacle = obstacle.or(variants::why_unsupported(&approach, &server).await);
        match variants::hidden_system(&approach, &server).await {
            Some(variant) if target.system.is_none() => {
                (system, report) = variant;
                approach.system = system;
            }
            Some((variant, _)) if variant.name != system.name => {
                hint = Some(format!(
                    "It runs {}: for that, write {}://.",
                    variant.title, variant.name
                ));
            }
            _ => {}
        }
    }
    let needs_ca = report.outcome == Outcome::TlsFailed;
    if needs_ca {
        approach = Approach::anonymous(system, tls, &target.access);
    }
    let can_ask = obstacle.is_none() && !needs_ca && !needs_login(&report);
    let mut may_have_list = false;
    if can_ask {
        may_have_list = members::is_list_unavailable(&approach, &server).await;
        members::add_optional_list(&mut approach, &server, target.access.common_check_port()).await;
        use_only_port(&approach, &mut server, given).await?;
    }
    let session_problem = match can_ask {
        true => grants::find_problem(&approach.pool(&server)?, server.address).await,
        false => None,
    };
    let identity = approach.pool(&server).ok().and_then(|pool| pool.identity);
    let identity = identity.filter(|it| it.cluster_name.is_some());
    let name = identity.zip(report.identity.cluster.as_ref());
    let mut cluster = Cluster {
        name: name.map(|(check, cluster)| check.name_in(cluster).to_owned()),
        has_session_login,
        session_problem,
        system,
        access: &target.access,
        tls,
        examined: server.address,
        approach: approach.clone(),
        servers: Vec::new(),
        resolved: Vec::new(),
        write_port: ports::WRITE_PORT,
        may_have_list,
        given: Vec::new(),
        strangers: Vec::new(),
        doubt: None,
        addresses: Vec::new(),
        has_list: false,
        discover: None,
        reach: Reach::default(),
        needs_login: needs_login(&report) || system.init.needs_login && needs_ca,
        needs_ca,
        obstacle: obstacle.map(|why| format!("cannot use {}: {why}", server.line.address)),
        findings: vec![format!(
            "Found {} on {}: {}.",
            system.title,
            server.line.address.host(),
            members::summarize(&report)
        )],
    };
    cluster.findings.extend(hint);
    if cluster.needs_login
        && system.init.monitor.is_some()
        && !given.is_empty()
        && system.port() != Some(server.address.port())
    {
        cluster.findings.push("If this port belongs to a Sentinel, the result is wrong: add --password-file, and try again.".to_owned());
    }
    if needs_ca && target.access.has_secret() {
        cluster.findings.push(
            "The login is not sent to a server whose certificate cannot be verified: correct \
             --ca-file or --server-name."
                .to_owned(),
        );
    }
    members::find(
        &mut cluster,
        &approach,
        (server, &report),
        (given, resolver),
    )
    .await?;
    // The monitor can select each of these servers, so all of them count as named.
    if given.is_empty() {
        cluster.given.clone_from(&cluster.servers);
    }
    Ok(cluster)
}

/// Sends the clients to the given port, too, if it has answered `/primary` and nothing speaks for the
/// system's default: that port is closed, and no member list names one.
async fn use_only_port(
    approach: &Approach,
    server: &mut Resolved,
    given: &[GivenHost],
) -> Result<(), String> {
    let (system, check_port) = (approach.system, server.line.check_port);
    let leader_path = system
        .pool_default(&["role", "leader"])
        .and_then(Value::as_str);
    if let Some(port) = check_port.filter(|_| check_port != system.check_port())
        && leader_path == Some("/primary")
        && given.iter().any(|host| host.port == check_port)
        && probe_port(server.address, TIMEOUT).await.is_err()
        && members::entries(approach, server)
            .await
            .unwrap_or_default()
            .is_empty()
    {
        server.address.set_port(port);
        server.line.address = Endpoint::parse(&server.line.address.host(), Some(port))?;
    }
    Ok(())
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
