//! Ways to break a rule of a balancer, for the tests that show that the checker can fail. They change
//! what the engine reads, or what becomes of its actions.

use lb_config::QuietTime;
use lb_engine::sessions::CloseRule;
use lb_engine::{Event, Outcome, Role};

use crate::{Time, seconds};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(test), expect(dead_code, reason = "only the tests break a rule"))]
pub enum Sabotage {
    /// A new agent does not read `clusters.json`.
    ForgetsClusters,
    /// No connection is ever reset or closed.
    KeepsConnections,
    /// Only the server with the lowest address can lead.
    NeverFailsOver,
    /// The answers of the servers no longer reach the engine after a while.
    StopsChecking,
    /// The time with rejected checks has no limit.
    WritesUnchecked,
    /// A server loses its connections as soon as it is DOWN.
    ResetsOnDown,
    /// Each plan resets the connections of all targets.
    ResetsAll,
    /// Each plan closes the quiet connections of all targets.
    ClosesAll,
    /// Drains do not ask the server, and close each session after a short silence.
    TrustsTimer,
    /// Each request for the members is sent four times.
    RepeatsRequests,
    /// A member that is missing from the list leaves the pool at once.
    ForgetsMembers,
    /// `lb ready` always succeeds.
    IsAlwaysReady,
    /// The commands of the other balancers are ignored.
    IgnoresCommands,
    /// A server that the first pool cannot reach makes all checks of the second pool fail.
    MixesPools,
    /// An assertion fails.
    Panics,
}

impl Sabotage {
    /// Changes a rule on its way to the data path.
    pub fn distort_rule(self, rule: &mut CloseRule) {
        if self == Self::TrustsTimer {
            *rule =
                CloseRule::new(QuietTime::After(seconds(1)), None, None).expect("it has a timer");
        }
    }

    /// Changes an event on its way to the engine.
    pub fn distort(self, event: &mut Event, now: Time) {
        let Event::Checked { server, report, .. } = event else {
            return;
        };
        match (self, &mut report.role) {
            (Self::NeverFailsOver, Some(role)) if !server.as_str().contains(".11") => {
                role.role = Role::Replica;
            }
            (Self::StopsChecking, _) if now > seconds(5) => {
                (report.outcome, report.role) = (Outcome::NotChecked, None);
            }
            _ => {}
        }
    }
}
