//! The circumstances of a failure, by which it is assigned to a known fault. They never decide
//! whether there is a failure.

use super::{Service, Subject};
use crate::servers::Host;

/// "The server" is the one that the failure concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Circumstance {
    /// The balancer cannot reach the server.
    Unreachable,
    /// The balancer cannot reach the server to which another balancer writes.
    PeersServerUnreachable,
}

pub(super) fn find(Subject { views, view, .. }: Subject<'_>, host: Host) -> Vec<Circumstance> {
    let peers = views.iter().filter(|other| !std::ptr::eq(**other, view));
    let mut writers = peers.flat_map(|peer| peer.targets(Service::Write));
    let all = [
        (Circumstance::Unreachable, view.blocked.contains(&host)),
        (
            Circumstance::PeersServerUnreachable,
            writers.any(|writer| view.blocked.contains(writer)),
        ),
    ];
    all.into_iter()
        .filter_map(|(circumstance, holds)| holds.then_some(circumstance))
        .collect()
}
