//! The connections between the balancers. Each balancer sends its notices on its own connection.

use std::sync::Arc;
use std::time::Duration;

use lb_api::PeerStatus;
use lb_engine::balancer::Round;
use lb_engine::coordination::Notice;

use crate::balancer::{BalancerHost, address};
use crate::checker::View;
use crate::{Time, milliseconds, seconds};

/// Time until a silent connection is given up.
const TIMEOUT: Duration = seconds(3);
/// Time for the first attempt to connect, and for the transfer of all connections.
const SETUP_TIME: Duration = milliseconds(500);

#[derive(Clone)]
struct Connection {
    since: Time,
    last_message: Time,
    notice: Arc<Notice>,
}

/// The connections, by sender and receiver.
pub(super) struct Links(Vec<Vec<Option<Connection>>>);

impl Links {
    pub(super) fn new(balancers: usize) -> Self {
        Self(vec![vec![None; balancers]; balancers])
    }

    pub(super) fn update(&mut self, hosts: &[BalancerHost], now: Time) {
        let runs = |host: &BalancerHost| host.view.running_since.is_some();
        for (sender, connections) in hosts.iter().zip(&mut self.0) {
            for (index, (receiver, connection)) in hosts.iter().zip(connections).enumerate() {
                // The kernel closes the connections of a dead agent, unless the host is off.
                let has_ended = |host: &BalancerHost| host.notice.is_none() && now >= host.booted;
                connection.take_if(|open| {
                    has_ended(sender) || has_ended(receiver) || now >= open.last_message + TIMEOUT
                });
                if let Some(notice) = &sender.notice
                    && runs(sender)
                    && runs(receiver)
                    && !sender.blocked_peers.contains(&index)
                {
                    *connection = Some(Connection {
                        since: connection.as_ref().map_or(now, |open| open.since),
                        last_message: now,
                        notice: Arc::clone(notice),
                    });
                }
            }
        }
    }

    /// Returns what a balancer knows of the others, and adds its working links to its `view`.
    pub(super) fn round(&self, own: usize, view: &mut View, now: Time) -> Round {
        let mut round = Round::default();
        for other in (0..self.0.len()).filter(|&other| other != own) {
            let incoming = self.0[other][own].as_ref();
            let connected = incoming.is_some() && self.0[own][other].is_some();
            let has_failed = !connected && now >= view.started + SETUP_TIME;
            round.links.push(PeerStatus {
                connected,
                synced: incoming.is_some_and(|open| now >= open.since + SETUP_TIME),
                problem: has_failed.then(|| "no answer".to_owned()),
                ..PeerStatus::new(address(other))
            });
            round.notices.push((
                address(other),
                incoming.map(|open| Arc::clone(&open.notice)),
            ));
            view.heard.extend(incoming.map(|_| other));
            if connected && incoming.is_some_and(|open| open.last_message == now) {
                view.peers.push(other);
            }
        }
        round
    }
}
