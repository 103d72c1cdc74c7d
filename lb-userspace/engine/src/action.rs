//! Output of the engine.
//!
//! The `shell` executes all actions in their order. A [`Notice`] is structured data instead of a
//! text, so that the log, the metrics and the tests can use the same values.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use lb_api::{ServerState, ServiceState};
use lb_common::tables::target::TargetId;
use lb_config::{Host, PoolName, ResolvedAddresses, ServerName, ServiceLabel, ServiceName};

use crate::event::{NextHop, ServerPath};
use crate::queue::Wait;
use crate::sessions::CloseRule;
use crate::tables::installed::Op;

/// An action for the `shell`.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Apply these steps to the BPF maps, in this order.
    Apply(Vec<Op>),
    /// Close each connection of these targets as soon as its rule permits. Replaces the previous
    /// targets.
    CloseSessions(BTreeMap<TargetId, CloseRule>),
    /// Check a server now. The next check follows one interval later.
    CheckNow {
        /// Pool of the server.
        pool: PoolName,
        /// The server.
        server: ServerName,
    },
    /// Change the interval of a server's checks. The initial one is [`CheckInterval::Normal`].
    SetCheckInterval {
        /// Pool of the server.
        pool: PoolName,
        /// The server.
        server: ServerName,
        /// The new interval.
        interval: CheckInterval,
    },
    /// Ask a server, the leader of its pool, for the members of the cluster.
    ListMembers {
        /// Pool of the server.
        pool: PoolName,
        /// The server.
        server: ServerName,
    },
    /// Look up a host name in DNS.
    ResolveHost {
        /// The host name.
        host: Host,
    },
    /// Add the wanted VIPs to the network interface, and keep or remove the VIPs that are no longer
    /// configured.
    SetVips(NicVips),
    /// Send these probes, and report each result with
    /// [`Event::PathsProbed`](crate::Event::PathsProbed).
    ProbePaths(Vec<PathProbe>),
    /// Log a message.
    Notice(Notice),
}

/// A SYN that tests the kernel path to a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathProbe {
    /// Its addresses.
    pub path: ServerPath,
    /// Where it leaves this host.
    pub next_hop: NextHop,
    /// The targets whose clients take the same path.
    pub targets: Vec<TargetId>,
    /// True if the path counts as broken, so its clients matter even if the probe is answered.
    pub is_broken: bool,
}

/// VIPs for the network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NicVips {
    /// VIPs that the agent adds if the host does not have them.
    pub wanted: BTreeSet<IpAddr>,
    /// What to do with other VIPs that an agent has added.
    pub unconfigured: UnconfiguredVips,
}

/// What to do with VIPs that are no longer in the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnconfiguredVips {
    /// Keep them: connections of a removed service may still use them.
    Keep,
    /// Remove them.
    Remove,
}

/// Interval of a server's checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum CheckInterval {
    /// The configured `interval`.
    #[default]
    Normal,
    /// `fast_interval`: the server is on its way from UP to DOWN or back, or its pool needs a
    /// leader and has none.
    Fast,
    /// `queue_interval`: connections wait, and the server may be the next leader.
    Queue,
    /// `down_interval`: the server is DOWN.
    Down,
}

/// A change for the log and for `lb events`. Each one is reported once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The state of a server has changed.
    Server {
        /// Pool of the server.
        pool: PoolName,
        /// The server.
        server: ServerName,
        /// The new state.
        state: ServerState,
        /// Code of the check that caused the change, such as `L4CON`. Empty if the change was not
        /// caused by a check.
        code: &'static str,
        /// Details of the check. If `code` is empty, a description of the cause.
        detail: String,
        /// True if the check has only failed because the server does not lead, and another one may.
        only_follows: bool,
    },
    /// A pool has a new leader, or no longer has one.
    Leader {
        /// The pool.
        pool: PoolName,
        /// The previous leader.
        from: Option<ServerName>,
        /// The new leader.
        to: Option<ServerName>,
        /// Term of the new leader, if it reports one.
        term: Option<u64>,
        /// If there is no new leader: why the previous one no longer leads.
        reason: Option<String>,
        /// How long the pool has been without a leader, if known.
        leaderless_time: Option<Duration>,
    },
    /// A replica has long received nothing from the working leader, or receives data again.
    Replication {
        /// Pool of the server.
        pool: PoolName,
        /// The replica.
        server: ServerName,
        /// True if it receives data again.
        is_connected: bool,
    },
    /// The kernel path to a server is broken, or works again.
    Path {
        /// Pool of the server.
        pool: PoolName,
        /// The server.
        server: ServerName,
        /// The addresses of the probes.
        path: ServerPath,
        /// False if it works again.
        is_broken: bool,
    },
    /// A problem has occurred or changed, or is solved.
    Problem {
        /// What has the problem.
        source: ProblemSource,
        /// The problem and how to fix it, or `None` if the problem is solved.
        problem: Option<String>,
    },
    /// A pool belongs to another cluster now, for example after a restore.
    Cluster {
        /// The pool.
        pool: PoolName,
        /// The previous identity.
        from: String,
        /// The new identity.
        to: String,
    },
    /// Healthy followers get no reads, because nothing says that they may. Reported once.
    UnusedFollowers {
        /// The pool.
        pool: PoolName,
        /// What to add to the configuration.
        note: lb_api::Concern,
    },
    /// The members of a cluster have changed.
    Members {
        /// The pool.
        pool: PoolName,
        /// Names of all members, as the leader reports them.
        members: Vec<ServerName>,
    },
    /// The addresses of a host name have changed.
    HostAddresses {
        /// The host name.
        host: Host,
        /// All addresses.
        addresses: ResolvedAddresses,
    },
    /// A service has got its first target, has lost its last target, or was paused or resumed.
    Service {
        /// The service.
        service: ServiceLabel,
        /// The new state.
        state: ServiceState,
        /// True if the service was paused before.
        after_pause: bool,
    },
    /// A service begins to close its idle sessions with a server that no longer suits it.
    Move {
        /// The service.
        service: ServiceName,
        /// Pool of the server.
        pool: PoolName,
        /// The server.
        server: ServerName,
        /// Why it gets no new connections.
        reason: &'static str,
    },
    /// No connection of this service waits for a server any more.
    WaitEnded {
        /// The service.
        service: ServiceLabel,
        /// True if requests have waited, and not connections.
        has_requests: bool,
        /// How many connections have waited, and for how long.
        wait: Wait,
    },
    /// Many requests of a service or of one of its servers fail, or no longer do.
    Requests {
        /// The service.
        service: ServiceName,
        /// Its pool.
        pool: PoolName,
        /// The server, or `None` for the answers that the clients get.
        server: Option<ServerName>,
        /// How many fail, and how. `None` if the warning has ended.
        failures: Option<String>,
    },
    /// The BPF maps have no space for a service or a server.
    TablesFull {
        /// The service.
        service: ServiceLabel,
        /// The server, or `None` if there is no space for the service itself.
        server: Option<SocketAddr>,
    },
}

/// What a [`Notice::Problem`] is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProblemSource {
    /// The leader decision of a pool.
    Leader(PoolName),
    /// The checks of a pool's servers, which fail because of this host.
    Checks(PoolName),
    /// The list of a cluster's members.
    MemberList(PoolName),
    /// The DNS lookup of a host name.
    HostName(Host),
}

impl Notice {
    /// Returns true if an operator may have to act.
    #[must_use]
    pub const fn needs_attention(&self) -> bool {
        match self {
            Self::Server {
                state,
                only_follows,
                ..
            } => matches!(state, ServerState::Down) && !*only_follows,
            Self::Leader { to, .. } => to.is_none(),
            Self::Replication { is_connected, .. } => !*is_connected,
            Self::Path { is_broken, .. } => *is_broken,
            Self::Problem { problem, .. } => problem.is_some(),
            Self::Requests { failures, .. } => failures.is_some(),
            Self::Service { state, .. } => matches!(state, ServiceState::NoTarget),
            Self::TablesFull { .. } | Self::Cluster { .. } => true,
            Self::WaitEnded { wait, .. } => wait.rejected > 0 || wait.unanswered > 0,
            Self::Members { .. }
            | Self::UnusedFollowers { .. }
            | Self::HostAddresses { .. }
            | Self::Move { .. } => false,
        }
    }
}

fn label(service: &ServiceLabel) -> String {
    lb_api::service_label(&service.name, service.is_for_reads)
}

impl fmt::Display for Notice {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server {
                pool,
                server,
                state,
                code,
                detail,
                only_follows,
            } => {
                write!(out, "server {pool}/{server} is {state}")?;
                let words = [*code, detail].into_iter().filter(|word| !word.is_empty());
                let words: Vec<&str> = words.collect();
                match &words[..] {
                    [] => Ok(()),
                    words => write!(out, ": {}", words.join(" ")),
                }?;
                if *only_follows && *state == ServerState::Down {
                    write!(out, "; it does not lead")?;
                }
                Ok(())
            }
            Self::Leader {
                pool,
                from,
                to,
                term,
                reason,
                leaderless_time: _,
            } => {
                write!(out, "pool {pool}: ")?;
                match (from, to) {
                    (Some(from), Some(to)) if from == to => write!(out, "{to} still leads")?,
                    (Some(from), Some(to)) => write!(out, "{to} leads instead of {from}")?,
                    (None, Some(to)) => write!(out, "{to} leads")?,
                    (Some(from), None) => write!(out, "{from} no longer leads, no new leader")?,
                    (None, None) => write!(out, "no leader")?,
                }
                if let Some(term) = term {
                    write!(out, ", term {term}")?;
                }
                match reason {
                    Some(reason) => write!(out, ": {reason}"),
                    None => Ok(()),
                }
            }
            Self::Replication {
                pool,
                server,
                is_connected: true,
            } => write!(out, "server {pool}/{server} replicates again"),
            Self::Replication { pool, server, .. } => write!(
                out,
                "server {pool}/{server} receives no data from the leader: check its replication"
            ),
            Self::Path {
                pool,
                server,
                path,
                is_broken,
            } => {
                let (address, source) = (path.server, path.source);
                let end =
                    format!("server {pool}/{server} at {address} from the source address {source}");
                if *is_broken {
                    write!(
                        out,
                        "the kernel path does not reach {end}, although this host does: check the \
                         firewalls on the way, and the SNAT rules of this host"
                    )
                } else {
                    write!(out, "the kernel path reaches {end} again")
                }
            }
            Self::Problem { source, problem } => match (source, problem) {
                (ProblemSource::Leader(pool), Some(problem)) => {
                    write!(out, "pool {pool}: {problem}")
                }
                (ProblemSource::Leader(pool), None) => {
                    write!(out, "pool {pool}: the problem with its leader is solved")
                }
                (ProblemSource::Checks(pool), Some(problem)) => {
                    write!(out, "pool {pool}: lb cannot check {problem}")
                }
                (ProblemSource::Checks(pool), None) => {
                    write!(out, "pool {pool}: lb can check all servers again")
                }
                (ProblemSource::MemberList(pool), Some(error)) => {
                    write!(out, "pool {pool}: its members cannot be listed: {error}")
                }
                (ProblemSource::MemberList(pool), None) => {
                    write!(out, "pool {pool}: its members can be listed again")
                }
                (ProblemSource::HostName(host), Some(error)) => {
                    write!(out, "{host} cannot be looked up: {error}")
                }
                (ProblemSource::HostName(host), None) => {
                    write!(out, "{host} can be looked up again")
                }
            },
            Self::Cluster { pool, from, to } => write!(
                out,
                "pool {pool}: its cluster is now {to} instead of {from}"
            ),
            Self::UnusedFollowers { note, .. } => write!(out, "{} {}", note.what, note.mend),
            Self::Members { pool, members } if members.is_empty() => {
                write!(out, "pool {pool}: it has no members now")
            }
            Self::Members { pool, members } => {
                let names: Vec<&str> = members.iter().map(ServerName::as_str).collect();
                write!(out, "pool {pool}: its members are now {}", names.join(", "))
            }
            Self::HostAddresses { host, addresses } if addresses.is_empty() => {
                write!(out, "{host} has no address now")
            }
            Self::HostAddresses { host, addresses } => write!(out, "{host} is now {addresses}"),
            Self::Service {
                service,
                state,
                after_pause,
            } => {
                let service = label(service);
                let after = if *after_pause { " after its pause" } else { "" };
                match state {
                    ServiceState::NoTarget => write!(out, "service {service} has no server{after}"),
                    ServiceState::Serving | ServiceState::Paused => {
                        write!(out, "service {service} is {state}{after}")
                    }
                }
            }
            Self::Move {
                service,
                pool,
                server,
                reason,
            } => write!(
                out,
                "service {service} moves its idle sessions away from {pool}/{server}: {reason}"
            ),
            Self::WaitEnded {
                service,
                has_requests,
                wait,
            } => {
                let Wait {
                    resumed_after,
                    longest,
                    connections,
                    rejected,
                    unanswered,
                    abandoned,
                    ..
                } = wait;
                let time = |duration: &Duration| {
                    humantime::format_duration(Duration::from_millis(duration.as_millis() as u64))
                };
                let what = if *has_requests {
                    "request"
                } else {
                    "connection"
                };
                let plural = if *connections == 1 { "" } else { "s" };
                write!(out, "service {}", label(service))?;
                match resumed_after {
                    Some(after) => write!(
                        out,
                        " resumed after {}, {connections} {what}{plural} waited, ",
                        time(after)
                    ),
                    None => write!(
                        out,
                        ": {connections} {what}{plural} waited for up to {}, ",
                        time(longest)
                    ),
                }?;
                match rejected {
                    0 => write!(out, "none was refused"),
                    1 => write!(out, "1 was refused"),
                    rejected => write!(out, "{rejected} were refused"),
                }?;
                if *unanswered > 0 {
                    write!(out, ", {unanswered} got no answer from the server")?;
                }
                if *abandoned > 0 {
                    write!(out, ", {abandoned} gave up")?;
                }
                Ok(())
            }
            Self::Requests {
                service,
                pool,
                server,
                failures,
            } => {
                let place = server.as_ref().map(|it| format!(" at {pool}/{it}"));
                let place = place.unwrap_or_default();
                match failures {
                    Some(failures) => write!(out, "service {service} fails{place}: {failures}"),
                    None => write!(out, "service {service} no longer fails{place}"),
                }
            }
            Self::TablesFull {
                service,
                server: Some(server),
            } => {
                let service = label(service);
                write!(out, "no free target ID for {server} in service {service}")
            }
            Self::TablesFull {
                service,
                server: None,
            } => {
                let service = label(service);
                write!(
                    out,
                    "no room in the BPF maps for service {service}; stop lb with SIGTERM and start it again"
                )
            }
        }
    }
}
