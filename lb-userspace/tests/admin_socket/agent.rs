//! A scripted agent, which serves the real admin API but gives fixed responses.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Duration;

use lb_api::{
    AcceptRequest, AcceptResponse, AgentEvent, Change, ChangeResponse, CheckStats, CheckStatus,
    ClientFlows, EventFilter, EventKind, Events, FlowFilter, FlowStatus, Flows, LoadStats,
    OverrideStatus, PauseResponse, PoolStatus, ReloadResponse, ResetResponse, Role, ServerState,
    ServerStatus, ServiceState, ServiceStats, ServiceStatus, Stats, Status, TableStats,
    TargetStats, TargetStatus, VerdictStats,
};
use lb_config::{Algorithm, Hook, Mode, Route, ServiceName};
use lb_shell::operator::admin::{self, Query, QueryError, Socket};
use lb_shell::operator::snapshot::Snapshot;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

/// An agent that only has an admin API. It stops when it is dropped.
pub struct Agent {
    directory: TempDir,
    runtime: Runtime,
}

impl Agent {
    /// Starts an agent that calls `answer` for each query.
    pub fn start(answer: fn(Query)) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), answer)
    }

    /// Starts an agent like [`start`](Self::start), but in the directory of an earlier agent.
    pub fn start_in(directory: TempDir, answer: fn(Query)) -> Self {
        Self::run(directory, move |mut queries| async move {
            while let Some(query) = queries.recv().await {
                answer(query);
            }
        })
    }

    /// Stops the agent and returns its directory so that the next agent can use it.
    pub fn stop(self) -> TempDir {
        drop(self.runtime);
        self.directory
    }

    /// Starts an agent that runs `answer` as its main loop, with the channel of incoming queries.
    pub fn start_loop<F>(answer: impl FnOnce(mpsc::Receiver<Query>) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        Self::run(tempfile::tempdir().unwrap(), answer)
    }

    fn run<F>(directory: TempDir, answer: impl FnOnce(mpsc::Receiver<Query>) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let runtime = Runtime::new().unwrap();
        let (sender, queries) = admin::query_channel();
        let socket = {
            let _runtime_guard = runtime.enter();
            Socket::bind(&directory.path().join("lb.sock")).unwrap()
        };
        runtime.spawn(admin::serve(socket, sender));
        runtime.spawn(answer(queries));
        Self { directory, runtime }
    }

    /// Returns the path of the admin socket.
    pub fn socket(&self) -> PathBuf {
        self.directory.path().join("lb.sock")
    }

    /// Runs `lb` with the admin socket of this agent.
    pub fn lb(&self, arguments: &[&str]) -> Output {
        lb(&self.socket(), arguments)
    }

    /// Sends a request and returns the status line and body of the response.
    pub fn raw(&self, request_line: &str) -> (String, String) {
        let mut stream = UnixStream::connect(self.socket()).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        write!(
            stream,
            "{request_line} HTTP/1.1\r\nHost: lb\r\nConnection: close\r\n\r\n"
        )
        .unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head.lines().next().unwrap().to_owned(), body.to_owned())
    }
}

/// Runs `lb` with the admin socket `socket`.
pub fn lb(socket: &Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_lb"))
        .args(arguments)
        .env("LB_SOCKET", socket)
        .output()
        .unwrap()
}

/// Answers like an agent with two services.
pub fn answer(query: Query) {
    match query {
        Query::ResetServer(_, reply) => drop(reply.send(Ok(()))),
        Query::Status(answer) => drop(answer.send(Ok(status()))),
        Query::Stats(answer) => drop(answer.send(Ok(stats()))),
        Query::Snapshot(answer) => drop(answer.send(Ok(snapshot()))),
        Query::Flows(filter, answer) => drop(answer.send(flows(&filter))),
        Query::Events(filter, answer) => drop(answer.send(Ok(events(&filter)))),
        Query::Trace(query, answer) => drop(answer.send(crate::trace::trace_response(&query))),
        Query::Reload(answer) => drop(answer.send(Ok(RELOADED))),
        Query::Change(request, answer) => drop(answer.send(Ok(change_response(&request.change)))),
        Query::Forget(request, reply) => drop(reply.send(Ok(request))),
        Query::Accept(accept, answer) => drop(answer.send(accept_response(accept))),
        Query::Pause(request, answer) => drop(answer.send(pause_response(request.service))),
        Query::Reset(request, answer) => drop(answer.send(Ok(reset_response(request.client)))),
        Query::Sessions(_, answer) => drop(answer.send(Ok(lb_api::OpenWork::default()))),
        Query::Rebalance(_, answer) => {
            let servers = Vec::new();
            drop(answer.send(Ok(lb_api::RebalanceResponse {
                servers,
                problem: None,
            })));
        }
        Query::Resume(request, answer) => drop(answer.send(pause_response(request.service))),
    }
}

/// Returns the snapshot with status and counters.
fn snapshot() -> Snapshot {
    Snapshot {
        status: Arc::new(status()),
        stats: Arc::new(stats()),
        times: Arc::default(),
    }
}

/// Returns the response to a change. The response repeats the change as JSON, so that tests can see
/// what the agent has received.
pub fn change_response(change: &Change) -> ChangeResponse {
    let (pool, server) = ("kv".into(), "n1".into());
    let what = Some(serde_json::to_string(change).unwrap());
    ChangeResponse {
        servers: vec![OverrideStatus {
            pool,
            server,
            what,
            configured_weight: None,
        }],
        peers: Vec::new(),
    }
}

/// Returns the response to `lb accept`: every server except n2 is accepted as the leader of term 1.
pub fn accept_response(accept: AcceptRequest) -> Result<AcceptResponse, QueryError> {
    let AcceptRequest { pool, server, .. } = accept;
    if server.as_str() == "n2" {
        let why = "lb: not accepted: n1 leads in term 7, and its claim is valid";
        return Err(QueryError::Invalid(why.into()));
    }
    let term = Some(1);
    Ok(AcceptResponse {
        pool,
        server,
        term,
        peers: Vec::new(),
    })
}

/// Returns the response to `lb pause` and `lb resume`. It lists `service` as changed only if that
/// is kv-write.
fn pause_response(service: ServiceName) -> Result<PauseResponse, QueryError> {
    let services = [service].into_iter();
    let services = services.filter(|service| service.as_str() == "kv-write");
    Ok(PauseResponse {
        services: services.collect(),
        held: Vec::new(),
        peers: Vec::new(),
    })
}

/// The response to `lb reload`.
pub const RELOADED: ReloadResponse = ReloadResponse {
    services: 2,
    pools: 1,
    servers: 3,
};

fn socket_address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

/// Returns the response to `lb status`.
pub fn status() -> Status {
    let serving = vec![TargetStatus {
        id: 1,
        server: "n1".into(),
        address: socket_address("10.0.0.11:8081"),
        connections: 3,
        is_silent: false,
    }];
    Status {
        config_file: None,
        has_haproxy_admin: false,
        version: "0.2.0".into(),
        interface: "eth0".into(),
        cgroup: None,
        hook: Hook::XdpNative,
        pid: 4242,
        uptime_ms: 12_000_000,
        services: vec![
            service(
                "kv-read",
                8081,
                Route::Replicas,
                ServiceState::NoTarget,
                vec![],
            ),
            service(
                "kv-write",
                8080,
                Route::Leader,
                ServiceState::Serving,
                serving,
            ),
        ],
        pools: vec![PoolStatus {
            members: None,
            note: None,
            members_problem: None,
            pods_problem: None,
            knowledge: None,
            has_outdated_file: false,
            may_speak_http: false,
            missing_voters: Vec::new(),
            read_note: None,
            last_leader: None,
            is_blind: false,
            writes_stop_in_ms: None,
            loses_writes_in_switchover: false,
            advice: Default::default(),
            name: "kv".into(),
            leader: Some("n1".into()),
            term: Some(7),
            leader_since_ms: Some(125_000),
            has_roles: true,
            checks: CheckStats::default(),
            leader_changes: 2,
            without_leader_ms: 340,
            problem: Some("no replica is UP".into()),
            servers: vec![
                server(1, ServerState::Up, Role::Leader, check("L7OK", "")),
                server(
                    2,
                    ServerState::Down,
                    Role::Unknown,
                    check("L7STS", "503 \u{1b}[2J"),
                ),
                server(3, ServerState::Down, Role::Unknown, None),
            ],
        }],
        draining: vec![],
        resetting: vec![],
        moving: vec![],
        fates: vec![],
        overrides: vec![],
        log_trouble: None,
        reload_error: None,
        uses_last_valid_file: false,
        connection_log: None,
        delay_ms: 0,
        problems: vec![],
        proxied_at_vips: 0,
        proxied: 0,
        table_full: false,
        host_concerns: vec![],
        peer: None,
        peers: Vec::new(),
        standing: None,
        tls: lb_api::TlsStatus::default(),
        concerns: vec![],
    }
}

fn service(
    name: &str,
    port: u16,
    route: Route,
    state: ServiceState,
    targets: Vec<TargetStatus>,
) -> ServiceStatus {
    ServiceStatus {
        queues_only_if_full: false,
        connections: targets.iter().map(|target| target.connections).sum(),
        is_imbalanced: false,
        queue: None,
        max_connections: None,
        since_ms: 65_000,
        name: name.into(),
        listen: SocketAddr::new([10, 0, 0, 100].into(), port),
        route,
        algorithm: Algorithm::Maglev,
        mode: Mode::Nat,
        pool: "kv".into(),
        state,
        resumes_in_ms: None,
        paused_with: None,
        reads: None,
        last_minute: None,
        open_writes: None,
        requests: None,
        targets,
    }
}

fn server(number: u8, state: ServerState, role: Role, check: Option<CheckStatus>) -> ServerStatus {
    ServerStatus {
        name: format!("n{number}").into(),
        address: socket_address(&format!("10.0.0.1{number}:8081")),
        host: None,
        check_address: socket_address(&format!("10.0.0.1{number}:10001")),
        weight: 1,
        backup: false,
        warmth: 100,
        max_connections: Some(500),
        state,
        role,
        term: (role == Role::Leader).then_some(7),
        check,
        first_failure: None,
        since_ms: 125_000,
        changes: 1,
        failed_checks: 0,
        lag: None,
        lagging: false,
        unreachable: None,
        refusal: None,
        is_full: false,
        rejects_login: false,
        is_disconnected: false,
        broken_paths: Vec::new(),
        is_removed: false,
        is_rising: false,
        certificate: None,
        agent: None,
        why: vec![
            "checks: UP".to_owned().into(),
            "role: it reports \u{7}".to_owned().into(),
        ],
    }
}

fn check(code: &str, detail: &str) -> Option<CheckStatus> {
    Some(CheckStatus {
        cause: None,
        http_status: None,
        only_service_port_fails: false,
        code: code.into(),
        detail: detail.into(),
        took_ms: 2,
        ago_ms: 40,
    })
}

/// Returns the response to `lb stats`.
pub fn stats() -> Stats {
    let verdict = |action: &str, reason: &str, packets| VerdictStats {
        reason: reason.into(),
        action: action.into(),
        packets,
        bytes: packets * 60,
    };
    Stats {
        verdicts: vec![
            verdict("transmit", "established", 12_345_678),
            verdict("pass", "not-ours", 99),
            verdict("drop", "bad-checksum", 0),
        ],
        services: vec![ServiceStats {
            service: "kv-write".into(),
            listen: socket_address("10.0.0.100:8080"),
            connections: 20_000,
            refused: 6,
            refusals: [("no_target".into(), 4), ("denied".into(), 2)].into(),
            redispatched: 0,
            open: None,
            requests: None,
            load: LoadStats {
                open_max: 2,
                rate: 7,
                rate_max: 90,
            },
        }],
        targets: vec![TargetStats {
            service: "kv-write".into(),
            server: "n1".into(),
            id: 1,
            open: 3,
            connections: 20_000,
            packets_in: 140_000,
            bytes_in: 9_800_000,
            packets_out: 120_000,
            bytes_out: 88_800_000,
            refused: 1,
            cut_off: 0,
            resets: 3,
            requests: None,
            load: LoadStats {
                open_max: 5,
                rate: 7,
                rate_max: 90,
            },
        }],
        table: TableStats {
            flows: 6,
            flows_max: 262_144,
            pending: 4,
            pending_max: 32_768,
            used_percent: 0,
            sweep_us: 120,
            refuses: false,
        },
        connection_log: None,
        events_dropped: 0,
        unconfirmed_resets: Default::default(),
    }
}

/// Returns events about a leader change and a reload.
pub fn events(filter: &EventFilter) -> Events {
    let event = |id, bad, kind, pool: Option<&str>, text: &str| AgentEvent {
        id,
        at_ms: 1_766_035_175_000 + id,
        bad,
        pool: pool.map(Into::into),
        ..AgentEvent::new(kind, text.to_owned())
    };
    let leader_lost = "pool kv: n1 no longer leads, no new leader: it \u{1b}[2Jis DOWN";
    let leader_found = "pool kv: n2 leads, term 8, after 340ms without a leader";
    let events = [
        event(7, true, EventKind::Leader, Some("kv"), leader_lost),
        event(8, false, EventKind::Leader, Some("kv"), leader_found),
        event(9, false, EventKind::Configuration, None, "reloaded"),
    ];
    let matches_filter = |event: &AgentEvent| {
        event.id > filter.after.unwrap_or(0)
            && (filter.pool.is_none() || filter.pool == event.pool)
            && event.at_ms >= filter.since_ms.unwrap_or(0)
    };
    Events {
        events: events.into_iter().filter(matches_filter).collect(),
    }
}

/// Returns the response to the reset of a client's connection.
fn reset_response(client: SocketAddr) -> ResetResponse {
    let flows = flows(&FlowFilter::default()).unwrap().flows;
    let connections = flows.into_iter().filter(|flow| flow.client == client);
    ResetResponse {
        connections: connections.collect(),
    }
}

/// Returns up to 250 connections, limited by the filter.
pub fn flows(filter: &FlowFilter) -> Result<Flows, QueryError> {
    if let Some(service) = filter
        .service
        .as_ref()
        .filter(|name| name.as_str() != "kv-write")
    {
        return Err(QueryError::NotFound(format!(
            "no service is named \"{service}\""
        )));
    }
    let flow = |port| FlowStatus {
        service: "kv-write".into(),
        client: SocketAddr::new([192, 0, 2, 7].into(), port),
        vip: socket_address("10.0.0.100:8080"),
        snat: Some(SocketAddr::new([10, 0, 0, 5].into(), port)),
        server: Some(socket_address("10.0.0.11:8081")),
        server_name: Some("n1".into()),
        state: "established".into(),
        idle_ms: 1500,
    };
    let shown: Vec<FlowStatus> = (20_001..20_251).take(filter.limit()).map(flow).collect();
    Ok(Flows {
        truncated: shown.len() < 250,
        flows: shown,
        total: 250,
        further_streams: 0,
        clients: vec![ClientFlows {
            client: [192, 0, 2, 7].into(),
            connections: 250,
        }],
    })
}
