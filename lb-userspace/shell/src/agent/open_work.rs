//! Answers `GET /v1/sessions`: the connections of a service that a drain would not close now.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::{BusySessions, OpenWork, SessionQuery};
use lb_checks::probe::sessions::SessionAsker;
use lb_config::{QuietTime, SessionState, find_listeners};
use lb_engine::durations::LONG_SILENCE;
use lb_engine::sessions::{CloseRule, Silence};
use lb_kernel::flows::{Connection, ConnectionFilter, ConnectionState};

use crate::agent::run::MainLoop;
use crate::operator::admin::{QueryError, Reply};

/// What is needed to find the open work of one target.
struct TargetSessions {
    rule: Option<CloseRule>,
    asker: Option<Arc<SessionAsker>>,
    /// What is known without an answer of the server.
    unasked: BusySessions,
}

impl MainLoop {
    /// Answers in another task.
    pub(super) fn list_open_work(&mut self, query: &SessionQuery, reply: Reply<OpenWork>) {
        let agent = self.engine.agent().clone();
        let listeners = match find_listeners(&self.engine.file(), &query.service) {
            Ok(listeners) => listeners,
            Err(why) => return drop(reply.send(Err(QueryError::NotFound(why)))),
        };
        let mut work = OpenWork::default();
        let services = agent.config().services.values();
        let (mut addresses, mut closes_early) = (Vec::new(), false);
        for service in services.filter(|it| listeners.contains(&it.name.without_address())) {
            work.drain_timeout_ms = service.drain_timeout.as_millis() as u64;
            work.paused |= service.pause.is_some();
            closes_early |= service.quiet_time != QuietTime::Off;
            addresses.push(service.listen);
        }
        let installed = agent.installed().targets.iter();
        let mut targets = BTreeMap::new();
        for (&id, _) in installed.filter(|(_, target)| addresses.contains(&target.listen)) {
            let rule = agent.close_rule(id);
            let target = TargetSessions {
                asker: rule.as_ref().and_then(|rule| self.asker(rule)),
                unasked: agent.unasked_sessions(id),
                rule,
            };
            targets.insert(id, target);
        }
        let closable = targets.iter().filter(|(_, target)| target.rule.is_some());
        self.watch_connections(closable.map(|(&id, _)| id));
        let filter = ConnectionFilter {
            targets: Some(targets.keys().copied().collect()),
            ..ConnectionFilter::ALL
        };
        let reader = Arc::clone(&self.paths.reader);
        tokio::spawn(async move {
            let mut connections = match reader.list(filter).await {
                Ok(list) => list.connections,
                Err(error) => {
                    let why = format!("cannot read the connection table: {error}");
                    return drop(reply.send(Err(QueryError::Failed(why))));
                }
            };
            connections.retain(|it| it.state.is_open() || it.state == ConnectionState::Replicated);
            // The drain ends these connections at once.
            let is_silent = |it: &Connection| Duration::from_millis(it.idle_ms) >= LONG_SILENCE;
            connections.retain(|it| !(closes_early && it.has_server_fin && is_silent(it)));
            for (id, target) in targets {
                let own = Vec::from_iter(connections.extract_if(.., |it| it.target == id));
                if !own.is_empty() {
                    if target.rule.is_some() {
                        work.watched += own.len() as u64;
                    }
                    work.sessions.merge(target.unasked);
                    add_open_work(&mut work, &own, target.rule, target.asker).await;
                }
            }
            drop(reply.send(Ok(work)));
        });
    }
}

/// Adds those `connections` of one target that its `rule` would not close.
async fn add_open_work(
    work: &mut OpenWork,
    connections: &[Connection],
    rule: Option<CloseRule>,
    asker: Option<Arc<SessionAsker>>,
) {
    let answer = match asker {
        Some(asker) => Some(asker.ask().await),
        None => None,
    };
    let list = answer.as_ref().and_then(|answer| answer.list.as_deref());
    // This closes nothing, so the times of the two lists need not fit each other.
    let now = list.map_or_else(Instant::now, |list| list.asked);
    for connection in connections {
        let addresses = [connection.client, connection.snat];
        let silence = Silence::after_answer(Duration::from_millis(connection.idle_ms));
        let listed = rule.as_ref().zip(list);
        let state = listed.map(|(rule, list)| rule.state_in(list, addresses));
        let closes = |rule: &CloseRule| {
            state.is_some_and(|state| rule.ends_soon(state))
                || rule.permits(now, answer.as_ref(), addresses, silence)
        };
        if !rule.as_ref().is_some_and(closes) {
            work.clients.push(connection.client);
            if let Some(state) = state {
                work.sessions.count(state);
                work.subscribers
                    .extend((state == SessionState::Subscription).then_some(connection.client));
            }
        }
    }
    let problem = answer.and_then(|answer| answer.problem);
    work.sessions.problem = work.sessions.problem.take().or(problem);
}
