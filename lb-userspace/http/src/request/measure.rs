//! Counts the times and the late failures of a request, for its service and its server.

use std::time::Duration;

use lb_engine::traffic::Measure;

use super::Request;
use crate::decision::Kind;
use crate::message::Summary;

impl Request<'_> {
    fn measure(&self) -> Measure {
        match self.kind {
            Kind::Read => Measure::Read,
            Kind::Write => Measure::Write,
        }
    }

    /// Counts the time of the present attempt, unless that has been done.
    pub(super) fn count_server_time(&self) {
        if let Some(time) = self.stopwatch.stop() {
            self.with_lease(|lease| lease.counters().count_time(self.measure(), time));
        }
    }

    /// Counts the time until the client gets a head, or gives up.
    pub(super) fn count_service_time(&self) {
        let counters = &self.settings.state.counters;
        counters.count_time(self.measure(), self.stopwatch.total(self.started));
        if !self.stopwatch.waited().is_zero() {
            counters.count_time(Measure::Wait, self.stopwatch.waited());
        }
    }

    pub(super) fn count_handshake(&self, time: Duration) {
        let counters = &self.settings.state.counters;
        counters.count_time(Measure::Connect, time);
        self.with_lease(|lease| lease.counters().count_time(Measure::Connect, time));
    }

    /// Counts a failure, if the trailers of a call show one after a head without it.
    pub(crate) fn judge_trailers(&self, trailers: &Summary) {
        self.settings.state.counters.judge_status(trailers.status);
        if !trailers.says_not_leader {
            self.with_lease(|lease| lease.counters().judge_status(trailers.status));
        }
    }
}
