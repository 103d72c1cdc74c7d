//! Lists and resets the connections of a thread, for `lb flows` and `lb reset`.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::request::{Activity, Order, Security, Session, Thread};
use crate::service::{Addresses, OpenRequest};

/// A request, or a connection without one.
#[derive(Clone, Copy, Debug)]
pub struct Flow {
    /// The client's connection.
    pub addresses: Addresses,
    /// What it does.
    pub state: FlowState,
    /// When the request has arrived, or since when the connection has had none.
    pub since: Instant,
}

/// What a [`Flow`] does.
#[derive(Clone, Copy, Debug)]
pub enum FlowState {
    /// The connection is not admitted yet, or has not finished its TLS handshake.
    Opening,
    /// The connection has no request, or only a part of a head.
    Idle,
    /// The request waits for a server.
    Waiting,
    /// The request has a server.
    Forwarded(OpenRequest),
    /// The connection is in use, but not by a single server: for example, the client gets the rest of an
    /// answer.
    Busy,
}

/// Returns `None` for a connection that is ending.
fn describe(session: &Session) -> Option<Flow> {
    let idle_since = session.idle_since.get();
    let (state, since) = match (session.open_request.get(), session.activity.get()) {
        (Some(request), _) => (FlowState::Forwarded(request), request.started),
        (None, Activity::Running(since)) if session.has_deadline.get() => {
            (FlowState::Waiting, since)
        }
        (None, Activity::Running(since)) => (FlowState::Busy, since),
        (None, Activity::Upgraded) => (FlowState::Busy, idle_since),
        (None, _) if session.is_stream() => (FlowState::Busy, idle_since),
        (None, Activity::Ending) => return None,
        (None, Activity::Idle | Activity::Multiplexed(_)) => match session.security() {
            Security::Unknown | Security::Handshake => (FlowState::Opening, idle_since),
            Security::Plain | Security::Encrypted => (FlowState::Idle, idle_since),
        },
    };
    Some(Flow {
        addresses: session.addresses.get(),
        state,
        since,
    })
}

/// Returns the flows of each open connection: its streams, or else the connection itself.
fn by_connection(thread: &Thread) -> BTreeMap<usize, Vec<Flow>> {
    let mut streams: BTreeMap<usize, Vec<Flow>> = BTreeMap::new();
    thread.for_each_session(|session| {
        if session.is_stream() {
            let flows = streams.entry(session.connection_key()).or_default();
            flows.extend(describe(session));
        }
    });
    let mut connections = BTreeMap::new();
    thread.for_each_session(|session| {
        if !session.is_stream()
            && let Some(own) = describe(session)
        {
            let key = session.connection_key();
            connections.insert(key, streams.remove(&key).unwrap_or_else(|| vec![own]));
        }
    });
    connections
}

/// Returns all flows. Those of one connection follow each other.
pub(super) fn list(thread: &Thread) -> Vec<Flow> {
    by_connection(thread).into_values().flatten().collect()
}

/// Resets each connection with a flow that `matches`. Returns one flow for each connection.
pub(super) fn reset_connections(thread: &Thread, matches: impl Fn(&Flow) -> bool) -> Vec<Flow> {
    let connections = by_connection(thread);
    thread.map_sessions(|session| {
        let flows = connections.get(&session.connection_key())?;
        (!session.is_stream() && flows.iter().any(&matches)).then(|| {
            session.give(Order::Reset);
            match flows[..] {
                [only] => only,
                _ => Flow {
                    state: FlowState::Busy,
                    ..flows[0]
                },
            }
        })
    })
}

/// Ends each request whose flow `matches`, and returns these flows. In HTTP/1, that resets its connection.
pub(super) fn reset_requests(thread: &Thread, matches: impl Fn(&Flow) -> bool) -> Vec<Flow> {
    thread.map_sessions(|session| {
        session.open_request.get()?;
        let flow = describe(session).filter(&matches)?;
        session.give(Order::Reset);
        Some(flow)
    })
}
