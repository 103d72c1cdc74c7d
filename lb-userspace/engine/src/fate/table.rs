//! The causes for which a server gets no new connections, and what each one does to the open ones.

use std::time::{Duration, Instant};

use super::policy::{Deadline, DrainPolicy};
use crate::durations::{ELECTION_TIME, FAILURE_TIME, GRACE_TIME, LAG_TIME, RAFT_SILENCE};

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

/// Why a server gets no new connections of a service. Each variant has its own clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The service needs the leader, and the server is known not to lead.
    NotLeader,
    /// It was replaced as the leader, so its data is no longer the cluster's.
    Replaced,
    /// It still claims to lead, or reports no role, after the election of another server.
    CutOff,
    /// It is DOWN or in MAINT, and either `on_down` decides, or nothing suggests that it works.
    Down(Row),
    /// It is DOWN in a pool that is no cluster, and no other server passes its checks.
    AllFail(Row),
    /// Its process has ended, and has closed its connections itself, or it still finishes their work.
    Refuses,
    TurnsAway,
    /// The service needs the leader, and `check.unchecked_timeout` has expired.
    Unchecked,
    Silent,
    SilentInRaft,
    /// Its measured lag is over the limit, and another replica gets the reads. This comes in addition to `Lags`.
    OverLimit,
    /// Its data is too old for the service.
    Lags,
    /// It receives no data.
    Disconnected,
    Unfit,
    /// It has lost the writes of a cluster without roles, although it is UP.
    Demoted,
    /// It has another role, or a lower priority.
    Unsuited,
    /// It has forwarded the writes to a leader that has failed since.
    LostItsLeader,
    /// `lb drain`, until this time.
    Drained(Instant),
    /// `lb pause --drain`, until this time.
    Paused(Instant),
    /// The file, the cluster or its agent check has given it up, with this timeout.
    Removed(Duration),
    /// The data path of its connections is no longer allowed.
    LostPath,
    Other,
}

/// What happens to the connections, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fate {
    pub(crate) cause: Cause,
    pub(crate) row: Row,
    pub(crate) policy: DrainPolicy,
    pub(crate) closing: Closing,
    pub(super) when: When,
}

/// When a policy applies. At other times, the connections stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum When {
    Always,
    /// While another server gets the new connections.
    WithSuccessor,
}

impl Cause {
    /// Returns its entry in the table, which applies unless a setting replaces it.
    pub(crate) fn default_fate(self) -> Fate {
        use Closing::{AllButWork, Idle, Quiet};
        use DrainPolicy::{Drain, Keep, Reset};
        use When::{Always, WithSuccessor};
        let (close_after, reset_after) = (DrainPolicy::close_after, DrainPolicy::reset_after);
        #[rustfmt::skip]
        let (row, policy, closing, when) = match self {
            Self::NotLeader     => (Row::Lost,      Reset,                        Idle,       Always),
            Self::Replaced      => (Row::Lost,      Reset,                        Idle,       Always),
            Self::CutOff        => (Row::Lost,      reset_after(ELECTION_TIME),   Idle,       WithSuccessor),
            Self::Down(row)     => (row,            Reset,                        Idle,       Always),
            Self::AllFail(row)  => (row,            reset_after(FAILURE_TIME),    Idle,       Always),
            Self::Refuses       => (Row::Refuses,   reset_after(FAILURE_TIME),    Idle,       Always),
            Self::TurnsAway     => (Row::TurnsAway, Keep,                         Idle,       Always),
            Self::Unchecked     => (Row::TurnsAway, Reset,                        Idle,       Always),
            Self::Silent        => (Row::Silent,    reset_after(FAILURE_TIME),    Idle,       WithSuccessor),
            Self::SilentInRaft  => (Row::Silent,    reset_after(RAFT_SILENCE),    Idle,       WithSuccessor),
            Self::OverLimit     => (Row::Lags,      close_after(LAG_TIME),        Idle,       WithSuccessor),
            Self::Lags          => (Row::Lags,      close_after(GRACE_TIME),      Quiet,      WithSuccessor),
            Self::Disconnected  => (Row::Lags,      close_after(GRACE_TIME),      Quiet,      WithSuccessor),
            Self::Unfit         => (Row::Unfit,     close_after(FAILURE_TIME),    AllButWork, Always),
            Self::Demoted       => (Row::Unsuited,  close_after(Duration::ZERO),  AllButWork, WithSuccessor),
            Self::Unsuited      => (Row::Unsuited,  close_after(GRACE_TIME),      Idle,       WithSuccessor),
            Self::LostItsLeader => (Row::Unsuited,  Reset,                        Idle,       Always),
            Self::Drained(end)  => (Row::Drained,   Drain(Deadline::At(end)),     Idle,       Always),
            Self::Paused(end)   => (Row::Drained,   Drain(Deadline::At(end)),     Idle,       Always),
            Self::Removed(time) => (Row::Drained,   Drain(Deadline::After(time)), Idle,       Always),
            Self::LostPath      => (Row::Drained,   Reset,                        Idle,       Always),
            Self::Other         => (Row::Other,     Keep,                         Idle,       Always),
        };
        Fate {
            cause: self,
            row,
            policy,
            closing,
            when,
        }
    }
}

impl Fate {
    /// Says what the connections do, for operators.
    pub(super) fn describe(self) -> String {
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
