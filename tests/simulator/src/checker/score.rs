//! The score: for how long writes have reached a wrong server, or no server.

use std::fmt;
use std::ops::AddAssign;
use std::time::Duration;

use lb_engine::TICK;

use super::{Service, Subject};
use crate::servers::Host;
use crate::world::WARM_UP;

/// The times in which a balancer has failed its writers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// A server that is not the leader has accepted the writes.
    pub wrong_writer: Duration,
    /// No server has accepted them, although the leader was within reach.
    pub no_writer: Duration,
}

/// The losses of the first balancer, and of the plain balancer on its host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Score {
    pub lb: Losses,
    pub plain: Losses,
}

impl Score {
    /// Counts a tick, unless the agent is dead or an operator holds clients back.
    pub(super) fn advance(&mut self, subject: Subject<'_>, plain_writers: &[Host]) {
        let Subject {
            servers,
            view,
            index,
            ..
        } = subject;
        let is_held = view.is_paused || !view.disabled.is_empty();
        if index > 0 || view.running_since.is_none() || servers.now <= WARM_UP || is_held {
            return;
        }
        let accepts = |&host: &Host| view.reaches(servers, host) && servers.word(host).is_writable;
        let is_leader = |host| view.is_right(servers, Service::Write, host);
        let own_writers = view.targets(Service::Write);
        for (losses, writers) in [
            (&mut self.lb, own_writers),
            (&mut self.plain, plain_writers),
        ] {
            if view.are_right(servers, Service::Write, writers) {
                continue;
            }
            if writers.iter().any(accepts) {
                losses.wrong_writer += TICK;
            } else if (1..servers.nodes.len()).any(is_leader) {
                losses.no_writer += TICK;
            }
        }
    }
}

impl AddAssign for Score {
    fn add_assign(&mut self, other: Self) {
        for (sum, losses) in [(&mut self.lb, other.lb), (&mut self.plain, other.plain)] {
            sum.wrong_writer += losses.wrong_writer;
            sum.no_writer += losses.no_writer;
        }
    }
}

impl fmt::Display for Losses {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [wrong, none] = [self.wrong_writer, self.no_writer].map(|time| time.as_secs_f64());
        write!(out, "{wrong:>12.1} {none:>10.1}")
    }
}
