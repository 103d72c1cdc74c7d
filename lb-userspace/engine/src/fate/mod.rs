//! What happens to the open connections of a server that gets no new ones: ADR 58.
//!
//! - `table`: the causes, and the default for each one
//! - this file: how the settings of a service change these defaults
//! - `policy`, `clocks`: when each cause ends connections
//! - `manual`: the table as the manual shows it

mod clocks;
mod manual;
mod policy;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use clocks::{Clock, Clocks};
use lb_config::{ConnectionAction, Route, Service};
pub use manual::table_of_open_connections;
pub(crate) use policy::{Deadline, DrainPolicy};
use table::When;
pub(crate) use table::{Cause, Closing, Fate, Row};

use crate::durations::{FAILURE_TIME, GRACE_TIME};

/// What is known about a server, as one service sees it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Situation {
    /// Why it is DOWN or in MAINT.
    pub(crate) down: Option<Cause>,
    /// All other causes.
    pub(crate) causes: Vec<Cause>,
    /// True if new connections reach a server that is more than a last choice.
    pub(crate) has_successor: bool,
    /// True if such a server is a replica.
    pub(crate) has_other_replica: bool,
    /// True if the server can be asked for its running work.
    pub(crate) reports_work: bool,
}

/// Returns a fate for each cause, in the order of the rows. No cause changes the fate of another.
pub(crate) fn decide(service: &Service, situation: &Situation) -> Vec<Fate> {
    let down = situation.down.map(|cause| apply_on_down(service, cause));
    let others = situation
        .causes
        .iter()
        .map(|&cause| apply_on_change(service, cause));
    let mut fates = Vec::from_iter(others.chain(down));
    let spares_work = situation.reports_work && service.route != Route::Leader;
    for fate in &mut fates {
        if fate.closing == Closing::AllButWork && !spares_work {
            fate.closing = Closing::Idle;
            fate.policy = DrainPolicy::reset_after(match fate.cause {
                // The server works, so the work that cannot be seen gets some time.
                Cause::Demoted => GRACE_TIME,
                _ => FAILURE_TIME,
            });
        }
        if fate.when == When::WithSuccessor && !situation.has_successor {
            fate.policy = DrainPolicy::Keep;
        }
    }
    if fates.is_empty() {
        fates.push(Cause::Other.default_fate());
    }
    fates.sort_by_key(|fate| fate.row as u8);
    fates
}

/// Says what the connections do by these fates of one row.
fn describe(fates: impl Iterator<Item = Fate>) -> String {
    let acting = fates.filter(|fate| fate.policy != DrainPolicy::Keep);
    let mut texts = Vec::from_iter(acting.map(Fate::describe));
    texts.dedup();
    match texts.is_empty() {
        true => Cause::Other.default_fate().describe(),
        false => texts.join(", and "),
    }
}

fn apply_on_down(service: &Service, cause: Cause) -> Fate {
    use ConnectionAction::{Drain, Move, Reset};
    match (service.on_down, cause, service.on_change) {
        // The time of the setting does not start again if the kind of failure changes.
        (Some(action), ..) => replace(Cause::Down(cause.default_fate().row), action, service),
        // A spike of lag is enough for DOWN, so the grace time applies with any setting.
        (None, Cause::Lags, Reset | Drain) => replace(cause, Move, service),
        (None, ..) => apply_on_change(service, cause),
    }
}

fn apply_on_change(service: &Service, cause: Cause) -> Fate {
    use Cause::{Demoted, Disconnected, Lags, NotLeader, Replaced, Unsuited};
    use ConnectionAction::{Keep, Move, MoveIdle};
    match (cause, service.on_change) {
        // The table is written for these defaults: that of readers, and that of Galera's writers.
        (Replaced | Lags | Unsuited, MoveIdle) | (Demoted, Move) => cause.default_fate(),
        // A busy writer must leave, too.
        (NotLeader, MoveIdle) => replace(cause, Move, service),
        (NotLeader | Replaced | Lags | Demoted | Unsuited, action) => {
            replace(cause, action, service)
        }
        (Disconnected, Keep) => replace(cause, Keep, service),
        _ => cause.default_fate(),
    }
}

/// Returns the fate for a cause whose entry in the table is replaced by a setting.
fn replace(cause: Cause, action: ConnectionAction, service: &Service) -> Fate {
    let timeout = service.drain_timeout;
    let (policy, when) = match action {
        ConnectionAction::Reset => (DrainPolicy::Reset, When::Always),
        ConnectionAction::Drain => (DrainPolicy::Drain(Deadline::After(timeout)), When::Always),
        ConnectionAction::Keep => (DrainPolicy::Keep, When::Always),
        ConnectionAction::Move => {
            let grace = GRACE_TIME;
            let drain = Some(timeout.saturating_sub(grace).max(FAILURE_TIME));
            (DrainPolicy::Move { grace, drain }, When::WithSuccessor)
        }
        ConnectionAction::MoveIdle => (DrainPolicy::close_after(GRACE_TIME), When::WithSuccessor),
    };
    Fate {
        policy,
        when,
        closing: Closing::Idle,
        ..cause.default_fate()
    }
}
