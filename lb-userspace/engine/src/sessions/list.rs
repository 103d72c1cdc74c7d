//! A server's list of its sessions, and how the connection of a client is found in it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use lb_config::SessionState;

/// The result of a question for the sessions.
#[derive(Clone, Debug, Default)]
pub struct SessionAnswer {
    /// `None` if the question has failed.
    pub list: Option<Arc<SessionList>>,
    /// Why the list is missing or incomplete.
    pub problem: Option<String>,
    /// If the question has failed: the last list before it.
    pub earlier: Option<Arc<SessionList>>,
}

impl SessionAnswer {
    /// Returns the result of a failed question that follows `previous`.
    pub fn failed(why: String, previous: Option<&Self>) -> Self {
        Self {
            list: None,
            problem: Some(why),
            earlier: previous.and_then(|it| it.list.as_ref().or(it.earlier.as_ref()).cloned()),
        }
    }
}

/// The sessions of a server.
#[derive(Clone, Debug)]
pub struct SessionList {
    /// A time before the question was sent.
    pub asked: Instant,
    /// False if the list lacks the session that has asked, and so probably those of the clients.
    pub has_own_session: bool,
    /// By the client's address and port. Without an address, the port alone identifies the session.
    states: BTreeMap<(Option<IpAddr>, u16), SessionState>,
}

impl SessionList {
    /// Returns the list with these `rows`, each with the client as `HOST:PORT`. `own_port` is the
    /// source port of the connection that has asked.
    ///
    /// MySQL lists names instead of addresses, and a NAT changes the address. The port alone counts for
    /// such sessions, but only if the question's own session is listed with its port. Behind a
    /// connection pooler, it is not, and the listed ports are those of the pooler.
    pub fn new<'a>(
        asked: Instant,
        rows: impl IntoIterator<Item = (&'a str, SessionState)>,
        own_port: u16,
    ) -> Self {
        let rows = Vec::from_iter(rows.into_iter().filter_map(|(client, state)| {
            let (host, port) = client.rsplit_once(':')?;
            let address = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
            Some((
                address.map(|it| it.to_canonical()),
                port.parse::<u16>().ok()?,
                state,
            ))
        }));
        let own = rows.iter().filter(|&&(_, port, _)| port == own_port);
        let own_hosts = Vec::from_iter(own.map(|&(address, ..)| address));
        let mut states = BTreeMap::new();
        for (address, port, state) in rows {
            let may_be_renamed = own_hosts
                .iter()
                .any(|&own| address.is_none() || address == own);
            let hosts = address.map(Some).into_iter();
            for host in hosts.chain(may_be_renamed.then_some(None)) {
                let known = states.entry((host, port)).or_insert(state);
                *known = state.max(*known);
            }
        }
        Self {
            asked,
            has_own_session: !own_hosts.is_empty(),
            states,
        }
    }

    /// Returns the state of the session that reaches the server from `source`.
    pub fn state(&self, source: SocketAddr) -> SessionState {
        let find = |address| self.states.get(&(address, source.port())).copied();
        let state = find(Some(source.ip().to_canonical())).or_else(|| find(None));
        state.unwrap_or(SessionState::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use SessionState::{Idle, Lock, Statement, Transaction, Unknown};

    use super::*;

    const OWN: (&str, SessionState) = ("10.0.0.5:999", Statement);

    fn state(rows: &[(&str, SessionState)], source: &str) -> SessionState {
        SessionList::new(Instant::now(), rows.iter().copied(), 999).state(source.parse().unwrap())
    }

    #[test]
    fn a_session_is_found_in_the_notation_of_each_server() {
        for (client, source) in [
            ("10.0.0.9:7", "10.0.0.9:7"),
            ("::ffff:10.0.0.9:7", "10.0.0.9:7"),
            ("10.0.0.9:7", "[::ffff:10.0.0.9]:7"),
            ("fd00::9:7", "[fd00::9]:7"),
            ("[fd00::9]:7", "[fd00::9]:7"),
            ("lb1.example.com:7", "10.0.0.9:7"),
            // Behind a NAT, which the question has passed, too.
            ("10.0.0.5:7", "172.17.0.2:7"),
        ] {
            assert_eq!(
                state(&[OWN, ("localhost", Lock), (client, Idle)], source),
                Idle
            );
        }
    }

    #[test]
    fn the_session_of_another_client_confirms_nothing() {
        assert_eq!(state(&[OWN, ("10.0.0.8:7", Idle)], "10.0.0.9:7"), Unknown);
        let names = [OWN, ("app1:7", Transaction), ("app2:7", Idle)];
        assert_eq!(state(&names, "10.0.0.9:7"), Transaction);
        let exact = [OWN, ("10.0.0.9:7", Lock), ("10.0.0.5:7", Idle)];
        assert_eq!(state(&exact, "10.0.0.9:7"), Lock);
        let of_pooler = [
            ("127.0.0.1:8", Statement),
            ("127.0.0.1:7", Idle),
            ("db:7", Idle),
        ];
        assert_eq!(state(&of_pooler, "10.0.0.9:7"), Unknown);
    }
}
