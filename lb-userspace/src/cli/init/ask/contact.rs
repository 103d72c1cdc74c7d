//! Checks the server that has answered first, as the agent would, and finds out what the checks need.

use lb_checks::probe::inspect::probe_port;
use lb_config::{Endpoint, System};
use lb_engine::{CheckReport, Outcome};
use lb_host::network::resolver::SystemResolver;
use toml::toml;

use super::detect::Found;
use super::{list, needs_login, variants};
use crate::cli::grants::{self, SessionProblem};
use crate::cli::init::approach::{Approach, TIMEOUT};
use crate::cli::init::keys::asks_another_program;
use crate::cli::init::server_line::Resolved;
use crate::cli::init::target::{GivenHost, Target};

/// The first server of a cluster that has answered.
pub struct Contact {
    /// How this server and the other members are asked.
    pub approach: Approach,
    /// Whether the check port uses TLS. `None` if the protocol negotiates that.
    pub tls: Option<bool>,
    pub server: Resolved,
    pub report: CheckReport,
    /// True if the command line names a monitor, such as a Sentinel, which has named this server.
    pub is_from_monitor: bool,
    /// A more specific system that the server runs, although the command line names another one.
    pub variant: Option<&'static System>,
    /// The name that the server reports for its cluster.
    pub cluster_name: Option<String>,
    /// True if the server cannot say now whether it has an optional list.
    pub may_have_list: bool,
    /// True if the login is only for the question for the sessions, because the checks need none.
    pub has_session_login: bool,
    /// Why the server does not say which sessions are idle.
    pub session_problem: Option<SessionProblem>,
    /// True if the server's certificate cannot be verified.
    pub needs_ca: bool,
    /// Why the server cannot be used, and what is needed.
    pub obstacle: Option<String>,
}

impl Contact {
    /// Returns true if the server rejects the checks with the given login.
    pub fn needs_login(&self) -> bool {
        // Without a verified certificate, no login has been tried.
        needs_login(&self.report) || (self.needs_ca && self.approach.system.init.needs_login)
    }

    /// Returns the hosts of the command line that are servers of the cluster.
    pub fn given_hosts<'a>(&self, target: &'a Target) -> &'a [GivenHost] {
        if self.is_from_monitor {
            &[]
        } else {
            &target.hosts
        }
    }
}

/// What a server turns out to be when it is asked for the leader that it monitors.
enum Monitoring {
    Nothing,
    Leader(Box<(Resolved, CheckReport)>),
    Unclear(String),
}

/// Checks the server of `found`, or the leader that it monitors.
pub(super) async fn establish(
    found: Found,
    target: &Target,
    resolver: &SystemResolver,
) -> Result<Contact, String> {
    let lacks_tls = found.tls == Some(false) && target.access.wants_tls();
    // The password of the database must not go to the API of its cluster manager.
    let has_session_login = asks_another_program(found.system)
        && !needs_login(&found.report)
        && target.access.token_file.is_none();
    let anonymous = Approach::anonymous(found.system, found.tls, target);
    let mut obstacle = None;
    let mut approach = Approach::with_access(found.system, found.tls, target);
    if lacks_tls {
        obstacle = Some(NO_TLS.to_owned());
        approach = anonymous.clone();
    }
    if has_session_login {
        move_login_to_sessions(&mut approach);
    }

    let (mut server, mut report) = (found.server, found.report);
    // With the system's own keys, the check would only repeat that of the detection.
    if found.tls == Some(true) || !approach.keys.is_empty() {
        report = approach.inspector(&server)?.check().await;
    }
    let mut is_from_monitor = false;
    let monitoring = match report.outcome {
        Outcome::UnexpectedContent => ask_monitor(&approach, &approach, &server, resolver).await?,
        // Sentinels often have no password, unlike their servers.
        Outcome::LoginRejected => ask_monitor(&anonymous, &approach, &server, resolver).await?,
        _ => Monitoring::Nothing,
    };
    match monitoring {
        Monitoring::Nothing => {}
        Monitoring::Leader(leader) => {
            (server, report) = *leader;
            is_from_monitor = true;
        }
        Monitoring::Unclear(why) => obstacle = Some(why),
    }

    let mut variant = None;
    if report.role.is_some() {
        obstacle = obstacle.or(variants::why_unsupported(&approach, &server).await);
        match variants::hidden_system(&approach, &server).await {
            Some(hidden) if target.system.is_none() => (approach.system, report) = hidden,
            Some((system, _)) if system.name != approach.system.name => variant = Some(system),
            _ => {}
        }
    }
    let needs_ca = report.outcome == Outcome::TlsFailed;
    if needs_ca {
        approach = Approach::anonymous(approach.system, found.tls, target);
    }

    let (mut may_have_list, mut session_problem) = (false, None);
    if obstacle.is_none() && !needs_ca && !needs_login(&report) {
        if !found.uses_grpc {
            may_have_list = list::is_unavailable(&approach, &server).await;
            list::add_optional(&mut approach, &server, target.access.common_check_port()).await;
        }
        if !is_from_monitor {
            use_only_port(&approach, &mut server, &target.hosts).await?;
        }
        session_problem = grants::find_problem(&approach.pool(&server)?, server.address).await;
    }
    Ok(Contact {
        cluster_name: cluster_name(&approach, &server, &report),
        approach,
        tls: found.tls,
        server,
        report,
        is_from_monitor,
        variant,
        may_have_list,
        has_session_login,
        session_problem,
        needs_ca,
        obstacle,
    })
}

const NO_TLS: &str = "it does not use TLS; enable TLS on the server, name its port for TLS, or \
                      remove the options for TLS";

fn move_login_to_sessions(approach: &mut Approach) {
    if let Some(login) = approach.keys.remove("login") {
        *approach = approach.with("sessions", toml! { login = login });
    }
}

/// Asks `server` with `for_monitor` which leader it monitors, and checks that leader with `for_leader`.
async fn ask_monitor(
    for_monitor: &Approach,
    for_leader: &Approach,
    server: &Resolved,
    resolver: &SystemResolver,
) -> Result<Monitoring, String> {
    let leader = match variants::monitored_leader(for_monitor, server, resolver).await {
        Ok(Some(leader)) => leader,
        Ok(None) => return Ok(Monitoring::Nothing),
        Err(why) => return Ok(Monitoring::Unclear(why)),
    };
    let inspector = for_leader.inspector(&leader)?;
    let report = inspector.check().await;
    // Only the monitor knows the successor of a dead leader, so it is asked again.
    let is_silent = report.outcome.code().is_connect_failure();
    if inspector.withholds_login() || is_silent {
        let (monitor, leader) = (&server.line.address, leader.line.address);
        let why = report.detail;
        return Err(format!("cannot use {leader}, which {monitor} names: {why}"));
    }
    Ok(Monitoring::Leader(Box::new((leader, report))))
}

fn cluster_name(approach: &Approach, server: &Resolved, report: &CheckReport) -> Option<String> {
    let identity = approach.pool(server).ok()?.identity?;
    identity.cluster_name.as_ref()?;
    let cluster = report.identity.cluster.as_ref()?;
    Some(identity.name_in(cluster).to_owned())
}

/// Sends the clients to the given port, too, if it has answered `/primary` and nothing speaks for the
/// system's default: that port is closed, and no member list names one.
async fn use_only_port(
    approach: &Approach,
    server: &mut Resolved,
    given: &[GivenHost],
) -> Result<(), String> {
    let (system, check_port) = (approach.system, server.line.check_port);
    if let Some(port) = check_port.filter(|_| check_port != system.check_port())
        && system.leader_path() == Some("/primary")
        && given.iter().any(|host| host.port == check_port)
        && probe_port(server.address, TIMEOUT).await.is_err()
        && list::entries(approach, server)
            .await
            .unwrap_or_default()
            .is_empty()
    {
        server.address.set_port(port);
        server.line.address = Endpoint::parse(&server.line.address.host(), Some(port))?;
    }
    Ok(())
}
