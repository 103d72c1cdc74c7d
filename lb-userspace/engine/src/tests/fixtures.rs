//! Configurations and events for the engine's tests.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use lb_common::tables::target::Hop;
use lb_config::{
    Algorithm, Check, CheckKind, Config, ConnectionAction, Discover, Hook, Limits, ListRequest,
    LocalClients, LocalPath, Mode, OnIdle, OnStop, Pool, QueueWhen, RejectAction, RoleCheck,
    RoleRequest, Route, Server, Service, ServiceKind, Snat, SourceLimits, Template, Timeouts, Vips,
    Web,
};

use crate::{CheckReport, Event, NextHop, Outcome, Role, RoleReport, WatchReport};

/// Interval of the checks in [`pool`].
pub const INTERVAL: Duration = Duration::from_millis(100);

/// Returns the address of server `n1`, `n2`, ….
pub fn server_address(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 10 + number], 8081))
}

/// Returns the VIP with this port.
pub fn vip(port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 100], port))
}

/// Returns a pool `kv` with three servers that report their roles. `rise` is 2 and `fall` is 3.
pub fn pool() -> Pool {
    let name = |number| format!("n{number}").into();
    let server = |number| Server::new(name(number), server_address(number), Some(10_001), None);
    Pool {
        name: "kv".into(),
        check: Check {
            port: Some(10_001),
            interval: INTERVAL,
            fast_interval: INTERVAL,
            down_interval: INTERVAL,
            timeout: INTERVAL,
            rise: 2,
            fall: 3,
            ..Check::with_defaults(CheckKind::http_get(None))
        },
        role: Some(RoleCheck::from_paths("/primary", "/replica")),
        identity: None,
        slow_start: None,
        send_proxy: None,
        dns_interval: Pool::DNS_INTERVAL,
        dns_answers: lb_config::DnsAnswers::Auto,
        sessions: None,
        discover: None,
        kubernetes: None,
        servers: (1..=3).map(server).collect(),
        advice: Default::default(),
        host_servers: Vec::new(),
    }
}

/// Returns the settings to list the members of the sample cluster.
pub fn discover_config() -> Discover {
    let template = |text| Template::parse(text).unwrap();
    Discover {
        request: ListRequest::Http(RoleRequest {
            path: "/members".into(),
            post: None,
        }),
        interval: Discover::INTERVAL,
        list: vec![Discover::LIST.into()],
        members: lb_config::ListedMembers::All,
        regex: None,
        port: None,
        name: Some(template("n{/id}")),
        address: template("{/api}"),
        check_address: Some(template("{/health}")),
    }
}

/// Returns a service of this pool with default settings.
pub fn service(name: &str, port: u16, route: Route) -> Service {
    Service {
        name: name.into(),
        listen: vip(port),
        kind: ServiceKind::Configured,
        is_wildcard: false,
        replica: None,
        server_port: None,
        pool: "kv".into(),
        route,
        algorithm: Algorithm::Maglev,
        affinity: None,
        failback: true,
        mode: Mode::Nat,
        max_connections: None,
        on_no_target: RejectAction::Reset,
        queue_timeout: Duration::ZERO,
        full_queue_timeout: None,
        queue_when: QueueWhen::Unavailable,
        max_queue: Service::MAX_QUEUE,
        on_full: RejectAction::Reset,
        retries: Service::RETRIES,
        source: SourceLimits::default(),
        rules: lb_config::AccessRules::default(),
        on_change: if route == Route::Leader {
            ConnectionAction::Reset
        } else {
            ConnectionAction::Keep
        },
        on_down: Some(ConnectionAction::Reset),
        drain_timeout: Service::DRAIN_TIMEOUT,
        quiet_time: lb_config::QuietTime::Off,
        idle_timeout: Service::IDLE_TIMEOUT,
        min_idle_timeout: Service::MIN_IDLE_TIMEOUT,
        accept_proxy: Vec::new(),
        reads: None,
        fresh_reads: false,
        catch_up_time: None,
        read_paths: Vec::new(),
        write_paths: Vec::new(),
        forwarded_for: lb_config::ForwardedFor::Off,
        forwarded_for_except: Vec::new(),
        redirect_is_refusal: true,
        server_reads_bodies: false,
        answer_timeout: None,
        tls: None,
        server_tls: None,
        on_idle: OnIdle::Reset,
        local_clients: Some(LocalPath::Connect),
        proxy_fallback: None,
        pause: None,
    }
}

/// Returns a configuration with this pool and these services.
pub fn config(services: &[Service]) -> Config {
    let pool = pool();
    Config {
        haproxy_socket: Default::default(),
        has_default_interfaces: false,
        omits_addresses: false,
        private_clients: Default::default(),
        path_check: true,
        interfaces: vec!["eth0".into()],
        cgroup: LocalClients::default(),
        hook: Hook::XdpNative,
        vips: Vips::default(),
        firewall: lb_config::Firewall::Bypass,
        on_stop: OnStop::default(),
        limits: Limits::default(),
        timeouts: Timeouts::default(),
        snat: Snat::default(),
        peers: None,
        web: Web::default(),
        log: lb_config::Log::default(),
        pools: [(pool.name.clone(), pool)].into(),
        services: services
            .iter()
            .map(|service| (service.name.clone(), service.clone()))
            .collect(),
    }
}

/// Sets `max_lag` to 100.
pub fn limit_lag(config: &mut Config) {
    let pool = config.pools.get_mut("kv").unwrap();
    pool.role.as_mut().unwrap().max_lag = Some(100);
}

/// Returns a configuration with a write service on port 8080 and a read service on port 8081.
pub fn write_and_read() -> Config {
    config(&[
        service("write", 8080, Route::Leader),
        service("read", 8081, Route::Replicas),
    ])
}

/// Returns a route without real addresses.
pub fn next_hop() -> NextHop {
    NextHop {
        hop: Hop::default(),
        mtu: 1500,
        snat: IpAddr::from([10, 0, 0, 100]),
        local: false,
    }
}

/// Returns the event that a route to server `number` exists.
pub fn route_event(number: u8) -> Event {
    let hop = Hop {
        destination: [2, 0, 0, 0, 0, number].into(),
        source: [2, 0, 0, 0, 0, 100].into(),
        ifindex: 2,
    };
    Event::RouteChanged {
        server: server_address(number).ip(),
        route: Ok(NextHop { hop, ..next_hop() }),
    }
}

/// Response of a server to a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    /// 200 at `/primary`.
    Leader(Option<u64>),
    /// 200 at `/replica`.
    Replica(Option<u64>),
    /// The same, and it names the server with this number as its leader in this term.
    ReplicaOf(u8, u64),
    /// 503 at both.
    NoRole(Option<u64>),
    /// 503 at `/primary`, which is its only path.
    NotLeader,
    /// No answer before the timeout.
    Timeout,
    /// Connection refused.
    Refused,
    /// The port for checks refuses connections, and the service port accepts them.
    CheckPortRefused,
    /// 200 at `/primary`, but the service port refuses connections.
    LeaderWithServicePortRefused(Option<u64>),
    /// 200 at `/primary`, but there is no connection to the service port before the timeout.
    LeaderWithServicePortTimeout(Option<u64>),
    /// This host could not check the server.
    NotChecked,
}

/// Returns the result of the check and the reported role.
fn outcome_and_role(response: Response) -> (Outcome, Option<RoleReport>) {
    let claim = |role, term| {
        Some(RoleReport {
            role,
            term,
            ..RoleReport::default()
        })
    };
    match response {
        Response::Leader(term) => (Outcome::Answered, claim(Role::Leader, term)),
        Response::Replica(term) => (Outcome::Answered, claim(Role::Replica, term)),
        Response::ReplicaOf(leader, term) => {
            let name = |report| RoleReport {
                leader: Some(format!("n{leader}")),
                ..report
            };
            (
                Outcome::Answered,
                claim(Role::Replica, Some(term)).map(name),
            )
        }
        Response::NoRole(term) => (Outcome::UnexpectedStatus, claim(Role::Unknown, term)),
        Response::NotLeader => (
            Outcome::UnexpectedStatus,
            Some(RoleReport {
                may_follow: true,
                ..RoleReport::default()
            }),
        ),
        Response::Timeout => (Outcome::AnswerTimeout, None),
        Response::NotChecked => (Outcome::NotChecked, None),
        Response::Refused | Response::CheckPortRefused => (Outcome::Refused, None),
        Response::LeaderWithServicePortRefused(term) => {
            (Outcome::Refused, claim(Role::Leader, term))
        }
        Response::LeaderWithServicePortTimeout(term) => {
            (Outcome::ServicePortTimeout, claim(Role::Leader, term))
        }
    }
}

/// Duration of a check without delays.
pub const CHECK_DURATION: Duration = Duration::from_millis(1);

/// Returns the event that a check of server `number` has ended at `now`.
pub fn checked(now: Instant, number: u8, response: Response) -> Event {
    let (outcome, role) = outcome_and_role(response);
    Event::Checked {
        pool: "kv".into(),
        server: format!("n{number}").as_str().into(),
        report: CheckReport {
            outcome,
            detail: String::new(),
            role,
            identity: crate::Identity::default(),
            http_status: None,
            began: now - CHECK_DURATION,
            took: CHECK_DURATION,
            service: match response {
                Response::CheckPortRefused => Some(Outcome::Connected),
                Response::Refused | Response::LeaderWithServicePortRefused(_) => {
                    Some(Outcome::Refused)
                }
                _ => None,
            },
            only_service_port_fails: matches!(
                response,
                Response::LeaderWithServicePortRefused(_)
                    | Response::LeaderWithServicePortTimeout(_)
            ),
            service_port_reached: outcome.passed().then_some(now - CHECK_DURATION),
            certificate: None,
        },
    }
}

/// Returns a watch message from server `number`. If `response` has no role report, returns the loss
/// of the watch connection instead.
pub fn watch_event(number: u8, response: Response) -> Event {
    let report = match outcome_and_role(response).1 {
        Some(role) => WatchReport::Role(role),
        None => WatchReport::Disconnected("silent".to_owned()),
    };
    Event::Watched {
        pool: "kv".into(),
        server: format!("n{number}").as_str().into(),
        report,
    }
}

/// Adds the server's lag to the event.
pub fn with_lag(mut event: Event, lag: Option<u64>) -> Event {
    if let Event::Checked { report, .. } = &mut event
        && let Some(role) = &mut report.role
    {
        role.lag = lag;
    }
    if let Event::Watched { report, .. } = &mut event
        && let WatchReport::Role(role) = report
    {
        role.lag = lag;
    }
    event
}

/// Like [`checked`], but the server also reports its own node ID and that of its leader.
pub fn check_event_with_leader(
    now: Instant,
    number: u8,
    response: Response,
    leader: &str,
) -> Event {
    let mut event = checked(now, number, response);
    if let Event::Checked { report, .. } = &mut event
        && let Some(role) = &mut report.role
    {
        role.leader = Some(leader.to_owned());
        role.node_id = Some(number.to_string());
    }
    event
}

/// One server and one service.
pub const SMALLEST_CONFIG: &str = include_str!("../../../examples/smallest.toml");

/// Returns the clocks of a host that was started a minute ago.
pub fn clock() -> lb_config::Clock {
    lb_config::Clock {
        now: Instant::now(),
        unix_ms: 1_800_000_000_000,
        boot_id: 1,
        uptime_ms: 60_000,
    }
}

/// Returns the settings of a pair of balancers.
pub fn pair() -> lb_config::Peers {
    lb_config::Peers {
        balancers: vec![[10, 0, 1, 1].into(), [10, 0, 1, 2].into()],
        key_file: lb_config::FileReference {
            path: "/key".into(),
            offset: 0,
        },
        active: lb_config::ActiveBalancers::default(),
        delivery: lb_config::Delivery::default(),
    }
}
