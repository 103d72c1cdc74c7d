//! The clients of the three hosts, and what they must see when a host loses power.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};

use lb_tests::lab::address::{self, Family};

use super::hosts::{Hosts, IDS, host_with};
use super::session::Session;

/// Each replica gets half of the reads, so this many connections reach both replicas.
const ATTEMPTS_MAX: usize = 60;

/// Where a client runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Client {
    /// On a fourth host, with a stateful firewall.
    Remote,
    /// On another host, behind a NAT.
    BehindNat,
    /// On the database host with this ID.
    OnHost(usize),
}

/// A service of the example, with its port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    Write = 5000,
    Read = 5001,
}

/// Returns all pairs of a client and a service.
pub fn clients_and_services() -> impl Iterator<Item = (Client, Service)> {
    let clients = [Client::Remote, Client::BehindNat].into_iter();
    let clients = clients.chain(IDS.map(Client::OnHost));
    clients.flat_map(|client| [(client, Service::Write), (client, Service::Read)])
}

impl Client {
    fn address(self) -> IpAddr {
        match self {
            Self::Remote => Family::V4.client(1),
            Self::BehindNat => Family::V4.nat(),
            Self::OnHost(id) => Family::V4.node(id),
        }
    }

    /// Opens a session. Fails unless the server sees the client's own address or the VIP, and unless a
    /// session for writes reaches a primary.
    pub fn connect(self, hosts: &Hosts, service: Service) -> Result<Session, String> {
        let open = || Session::open((address::VIP, service as u16).into());
        let session = match self {
            Self::Remote => hosts.lab.client().enter(open),
            Self::BehindNat => hosts.lab.nat_client().enter(open),
            Self::OnHost(id) => hosts.cgroups[id - 1].enter(|| hosts.lab.node(id).enter(open)),
        };
        let is_expected = |seen: IpAddr| match self {
            Self::OnHost(_) => seen == self.address(),
            Self::Remote | Self::BehindNat => seen == self.address() || seen == address::VIP,
        };
        let problem = match session {
            Err(error) => error.to_string(),
            Ok(session) if !is_expected(session.seen_client.ip()) => {
                format!("{} sees {}", session.server, session.seen_client)
            }
            Ok(session) if service == Service::Write && session.is_replica => {
                format!("{} is a replica", session.server)
            }
            Ok(session) => return Ok(session),
        };
        Err(format!("new connection, {self:?}, {service:?}: {problem}"))
    }
}

/// A session that stays open until its server or its client loses power.
pub struct HeldSession {
    pub client: Client,
    service: Service,
    pub server: usize,
    /// True if queries are on their way when a host loses power. False if the session is idle.
    is_busy: bool,
    session: Session,
}

impl fmt::Display for HeldSession {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_busy { "busy" } else { "idle" };
        let (client, service, server) = (self.client, self.service, self.server);
        let address = self.session.seen_client;
        write!(
            out,
            "{kind} session, {client:?} {address}, {service:?}, n{server}"
        )
    }
}

/// Opens sessions until each client has an idle one and a busy one with each server.
pub fn add_missing_sessions(hosts: &Hosts, leader: usize, sessions: &mut Vec<HeldSession>) {
    for (client, service) in clients_and_services() {
        let servers = IDS.into_iter();
        let servers = servers.filter(|&id| (id == leader) == (service == Service::Write));
        let mut missing: Vec<_> = servers.flat_map(|id| [(id, false), (id, true)]).collect();
        for held in sessions.iter() {
            if (held.client, held.service) == (client, service) {
                missing.retain(|&kind| kind != (held.server, held.is_busy));
            }
        }
        for _ in 0..ATTEMPTS_MAX {
            if missing.is_empty() {
                break;
            }
            let session = client.connect(hosts, service);
            let session = session.unwrap_or_else(|error| panic!("{error}\n{}", hosts.logs()));
            let server = host_with(session.server);
            if let Some(index) = missing.iter().position(|&(id, _)| id == server) {
                let (_, is_busy) = missing.remove(index);
                sessions.push(HeldSession {
                    client,
                    service,
                    server,
                    is_busy,
                    session,
                });
            }
        }
        assert_eq!(missing, [], "{client:?}, {service:?}\n{}", hosts.logs());
    }
}

impl HeldSession {
    /// Returns the source that the server sees, unless the client bypasses the active balancer.
    pub fn forwarded_source(&self) -> Option<SocketAddr> {
        let is_steered = matches!(self.client, Client::OnHost(_));
        (!is_steered).then_some(self.session.seen_client)
    }

    /// Returns true for a session of the read service with host `server`.
    pub fn reads_from(&self, server: usize) -> bool {
        (self.service, self.server) == (Service::Read, server)
    }

    /// Makes the server of a busy session answer while the VIP has not moved yet.
    pub fn start_slow_query(&mut self) {
        if self.is_busy {
            let sent = self.session.send("select pg_sleep(0.5)");
            sent.unwrap_or_else(|error| panic!("{self}: {error}"));
        }
    }

    /// Uses the session after host `failed` has lost power. An idle session sends nothing: it waits
    /// for its reset, or it is checked later with [`ping`](Self::ping).
    pub fn check_outcome(&mut self, failed: usize) -> Result<(), String> {
        let must_end = self.server == failed;
        let result = match (self.is_busy, must_end) {
            (true, _) => self.finish_queries(),
            (false, true) => self.session.receive().map(drop),
            (false, false) => Ok(()),
        };
        // `lb` aborts the socket of a client on its own host.
        let resets = [ErrorKind::ConnectionReset, ErrorKind::ConnectionAborted];
        match (result, must_end) {
            (Ok(()), false) => Ok(()),
            (Ok(()), true) => Err(format!("{self}: a host without power has answered")),
            (Err(error), true) if resets.contains(&error.kind()) => Ok(()),
            (Err(error), _) => Err(format!("{self}: {error}")),
        }
    }

    /// Sends a second query at once, and waits for the results of both queries.
    fn finish_queries(&mut self) -> io::Result<()> {
        self.session.send("select 1")?;
        self.session.receive()?;
        self.session.receive().map(drop)
    }

    /// Checks that the session still works.
    pub fn ping(&mut self) -> Result<(), String> {
        let result = self.session.ping();
        result.map_err(|error| format!("{self}: {error}"))
    }
}
