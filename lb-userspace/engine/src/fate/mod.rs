//! The table that says what happens to the open connections of a server that gets no new ones:
//! ADR 58. A test compares it with the table in `docs/guides/clusters.md`.

mod policy;
#[cfg(test)]
mod tests;

use std::time::Duration;

use lb_config::{ConnectionAction, Route, Service};
pub(crate) use policy::{Deadline, DrainPolicy};

use crate::durations::{FAILURE_TIME, GRACE_TIME};

/// A row of the table, with its number in the manual.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Row {
    Lost = 1,
    Refuses,
    TurnsAway,
    Silent,
    Lags,
    Unfit,
    Unsuited,
    Drained,
    Other,
}

impl Row {
    const ALL: [Self; 9] = [
        Self::Lost,
        Self::Refuses,
        Self::TurnsAway,
        Self::Silent,
        Self::Lags,
        Self::Unfit,
        Self::Unsuited,
        Self::Drained,
        Self::Other,
    ];

    /// Returns what the row says about the server.
    pub(crate) const fn cause(self) -> &'static str {
        match self {
            Self::Lost => "has lost its place in the cluster",
            Self::Refuses => "refuses connections",
            Self::TurnsAway => "turns the check away",
            Self::Silent => "gives no answer",
            Self::Lags => "only lags",
            Self::Unfit => "is unfit",
            Self::Unsuited => "no longer suits the service",
            Self::Drained => "is drained, paused or removed",
            Self::Other => "is unused for another reason",
        }
    }
}

/// What is known about a server, as one service sees it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Situation {
    /// True if the service needs the leader, and the server is known not to lead. Also true if the
    /// server's data is no longer the cluster's.
    pub(crate) has_lost: bool,
    /// If the server is DOWN or in MAINT, the row for the cause.
    pub(crate) down: Option<Row>,
    /// True if checks of a cluster have made it DOWN. In other cases, `lb` knows too little to wait.
    pub(crate) may_work: bool,
    /// Why the service prefers other servers, although this server is UP.
    pub(crate) flaw: Option<Flaw>,
    /// The end of a drain.
    pub(crate) deadline: Option<Deadline>,
    /// True if new connections reach a server that is more than a last choice.
    pub(crate) has_successor: bool,
    /// True if the server can be asked for its running work.
    pub(crate) reports_work: bool,
}

/// Why a service prefers other servers to a server that is UP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flaw {
    /// Its data is too old for the service.
    Outdated,
    /// It receives no data, but is within the service's limits.
    Disconnected,
    /// It has lost the writes of a cluster without roles, because it is only a last resort.
    Demoted,
    /// It has another role, or a lower priority.
    Rank,
}

/// Which connections are closed before a reset, or instead of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Closing {
    /// Those that the server calls idle.
    Idle,
    /// Also silent connections that the server cannot report.
    Quiet,
    /// All for which the server reports no running work.
    AllButWork,
}

/// What happens to the connections, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fate {
    pub(crate) row: Row,
    pub(crate) policy: DrainPolicy,
    pub(crate) closing: Closing,
}

impl Fate {
    pub(crate) const fn new(row: Row, policy: DrainPolicy) -> Self {
        let closing = Closing::Idle;
        Self {
            row,
            policy,
            closing,
        }
    }

    /// Says what the connections do, for operators.
    pub(crate) fn describe(self) -> String {
        let (grace, drain) = match self.policy {
            DrainPolicy::Keep => return "stay".to_owned(),
            DrainPolicy::Reset => return "are reset at once".to_owned(),
            DrainPolicy::Drain(_) => {
                return "close when idle, and are reset at the deadline".to_owned();
            }
            DrainPolicy::Move { grace, drain } => (grace.as_secs(), drain.map(|it| it.as_secs())),
        };
        match (self.closing, drain) {
            (Closing::AllButWork, _) if grace == 0 => "end, except for running work".to_owned(),
            (Closing::AllButWork, _) => format!("end after {grace} s, except for running work"),
            (_, Some(0)) => format!("are reset after {grace} s"),
            (_, Some(drain)) => {
                format!("close when idle after {grace} s, and are reset {drain} s later")
            }
            (Closing::Idle, None) => format!("close when idle after {grace} s"),
            (Closing::Quiet, None) => format!("close when idle or quiet after {grace} s"),
        }
    }
}

/// Returns the fate of the connections by the first row that applies. A later row can only end them
/// sooner: by a deadline, or if a setting has made the first row lenient.
pub(crate) fn decide(service: &Service, situation: &Situation) -> Fate {
    let fates = Row::ALL
        .into_iter()
        .flat_map(|row| apply(row, service, situation));
    let fate = fates.reduce(|first, later| match first.policy.and(later.policy) {
        policy if policy == first.policy => first,
        policy => Fate { policy, ..later },
    });
    fate.unwrap_or(Fate::new(Row::Other, DrainPolicy::Keep))
}

/// Returns the fates by one row: for a server that is DOWN, and for any other reason.
fn apply(row: Row, service: &Service, it: &Situation) -> impl Iterator<Item = Fate> {
    use ConnectionAction::{Drain, Keep, Move, MoveIdle, Reset};
    let after = |grace, drain| Fate::new(row, DrainPolicy::Move { grace, drain });
    let reset_after = |time| after(time, Some(Duration::ZERO));
    let stay = Fate::new(row, DrainPolicy::Keep);
    let by = |action| match action {
        Reset => Fate::new(row, DrainPolicy::Reset),
        Drain => Fate::new(
            row,
            DrainPolicy::Drain(Deadline::after(service.drain_timeout)),
        ),
        Move if it.has_successor => {
            let drain = service.drain_timeout.saturating_sub(GRACE_TIME);
            after(GRACE_TIME, Some(drain.max(FAILURE_TIME)))
        }
        MoveIdle if it.has_successor => after(GRACE_TIME, None),
        Keep | Move | MoveIdle => stay,
    };
    let stale = |action| match action {
        MoveIdle => Fate {
            closing: Closing::Quiet,
            ..by(action)
        },
        _ => by(action),
    };
    let spare_work = |time| match it.reports_work {
        true => Fate {
            closing: Closing::AllButWork,
            ..after(time, None)
        },
        false => reset_after(time),
    };
    let (on_change, needs_leader) = (service.on_change, service.route == Route::Leader);

    let by_state = (it.down == Some(row)).then(|| match (row, service.on_down) {
        (_, Some(on_down)) => by(on_down),
        _ if !it.may_work => by(Reset),
        (Row::TurnsAway, _) => stay,
        (Row::Silent, _) if it.has_successor => reset_after(FAILURE_TIME),
        (Row::Silent, _) => stay,
        // A spike of lag is enough for DOWN, so the grace time applies with any setting.
        (Row::Lags, _) if matches!(on_change, Reset | Drain) => by(Move),
        (Row::Lags, _) => stale(on_change),
        (Row::Unfit, _) if needs_leader => reset_after(FAILURE_TIME),
        (Row::Unfit, _) => spare_work(FAILURE_TIME),
        _ => by(Reset),
    });
    let by_role = || {
        Some(match (row, it.flaw) {
            (Row::Lost, _) if it.has_lost && on_change == MoveIdle && !needs_leader => by(Reset),
            (Row::Lost, _) if it.has_lost && on_change == MoveIdle => by(Move),
            (Row::Lost, _) if it.has_lost => by(on_change),
            (Row::Lags, Some(Flaw::Outdated)) => stale(on_change),
            (Row::Lags, Some(Flaw::Disconnected)) if on_change == Keep => stay,
            (Row::Lags, Some(Flaw::Disconnected)) => stale(MoveIdle),
            (Row::Unsuited, Some(Flaw::Demoted)) if on_change == Move && it.has_successor => {
                // Writes to two nodes conflict. The grace time is only for work that cannot be seen.
                spare_work(if it.reports_work {
                    Duration::ZERO
                } else {
                    GRACE_TIME
                })
            }
            (Row::Unsuited, Some(Flaw::Demoted | Flaw::Rank)) => by(on_change),
            (Row::Drained, _) => Fate::new(row, DrainPolicy::Drain(it.deadline?)),
            _ => return None,
        })
    };
    by_state.into_iter().chain(by_role())
}
