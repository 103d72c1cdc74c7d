//! Reports the result of each sweep over the connection table, and each change of how full the
//! table is.

use std::sync::Arc;
use std::time::Duration;

use lb_api::{AgentEvent, EventKind};
use lb_common::tables::verdict::Reason;
use lb_engine::Event;
use lb_kernel::counters::Counters;
use lb_kernel::flows::Sweep;
use lb_kernel::load::{Datapath, OpenError};
use lb_kernel::sockets::SocketTable;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::agent::unanswered::{ProxyTakeover, UnansweredMonitor};
use crate::operator::history::History;
use lb_proxy::ProxyReader;

/// The table counts as nearly full from this percentage on.
const NEARLY_FULL: u64 = 90;

/// The usage counts as normal again below this percentage. This is lower than `NEARLY_FULL`, so
/// that small changes do not cause a report every second.
const RECOVERED_BELOW: u64 = 80;

/// Returns a function that is called after each sweep. It adds the connections of processes on this
/// host, stores the sweep for the API, reports it to the engine, and logs if the table is full.
pub(crate) fn report_sweeps(
    last_sweep: Arc<Mutex<Arc<Sweep>>>,
    events: mpsc::Sender<Event>,
    mut usage: UsageMonitor,
    (sockets, proxy): (SocketTable, ProxyReader),
) -> impl FnMut(Sweep) + Send {
    move |mut sweep: Sweep| {
        match sockets.connection_counts() {
            Ok(counts) => sweep.add_local(counts),
            // Without these counts, the engine could reuse the ID of a target with open
            // connections.
            Err(error) => return warn!(%error, "cannot count the connections of this host"),
        }
        sweep.rejects_new = usage.update(&sweep);
        sweep.unanswered_for = usage.unanswered_time();
        let mut open = sweep.connections.clone();
        // A target belongs to only one of the data paths.
        open.extend(proxy.policy().open_connections());
        *last_sweep.lock() = Arc::new(sweep);
        // If the channel is full, the event is dropped. The next sweep sends new counts.
        let _ = events.try_send(Event::ConnectionsCounted { open });
    }
}

/// How full the connection table is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Usage {
    #[default]
    Normal,
    NearlyFull,
    Full,
}

impl Usage {
    /// Returns the new state after a sweep, which found that `percent` of the table is used.
    /// `refused` is true if connections were refused since the previous sweep.
    const fn after(self, percent: u64, refused: bool) -> Self {
        match self {
            _ if refused => Self::Full,
            // Still full: no client has tried to connect since the last refusal.
            Self::Full if percent >= RECOVERED_BELOW => Self::Full,
            Self::NearlyFull if percent >= RECOVERED_BELOW => Self::NearlyFull,
            _ if percent >= NEARLY_FULL => Self::NearlyFull,
            Self::Normal | Self::NearlyFull | Self::Full => Self::Normal,
        }
    }
}

/// Watches how full the connection table is.
pub struct UsageMonitor {
    counters: Counters,
    history: History,
    usage: Usage,
    /// Total number of connections that were refused because the table was full, as of the previous
    /// sweep. `None` before the first sweep.
    refused: Option<u64>,
    unanswered: UnansweredMonitor,
}

impl UsageMonitor {
    /// Creates a monitor that has not reported anything.
    ///
    /// # Errors
    /// The counters cannot be opened.
    pub(super) fn open(
        datapath: &Datapath,
        history: History,
        takeover: ProxyTakeover,
    ) -> Result<Self, OpenError> {
        Ok(Self {
            counters: Counters::open(datapath)?,
            history,
            usage: Usage::Normal,
            refused: None,
            unanswered: UnansweredMonitor::new(datapath, takeover),
        })
    }

    /// Evaluates a sweep, and reports a change. Returns true if new connections are refused.
    pub fn update(&mut self, sweep: &Sweep) -> bool {
        let refused = match self.counters.verdict(Reason::TableFull) {
            Ok(traffic) => traffic.packets,
            Err(error) => {
                warn!(%error, "cannot read how many connections were refused");
                return self.usage == Usage::Full;
            }
        };
        let has_refused = self.refused.is_some_and(|before| refused > before);
        self.refused = Some(refused);
        let usage = self.usage.after(sweep.used_percent, has_refused);
        if usage != self.usage {
            self.usage = usage;
            self.report(sweep.used_percent);
        }
        usage == Usage::Full
    }

    /// Returns how long no server has answered a client, although clients try to connect.
    fn unanswered_time(&mut self) -> Duration {
        self.unanswered.update(&self.counters).unwrap_or_default()
    }

    fn report(&self, percent: u64) {
        let text = match self.usage {
            Usage::Normal => "the connection table has room again",
            Usage::NearlyFull => {
                "the connection table is nearly full: `lb flows` shows the clients with the most \
                 connections"
            }
            Usage::Full => {
                "the connection table is full, and new connections are refused: `lb flows` shows \
                 the clients with the most connections"
            }
        };
        let bad = self.usage != Usage::Normal;
        match bad {
            true => warn!(percent, "{text}"),
            false => info!(percent, "{text}"),
        }
        self.history.add(AgentEvent {
            bad,
            ..AgentEvent::new(EventKind::Problem, text.to_owned())
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_is_reported_once_and_cleared_once() {
        let mut usage = Usage::default();
        let table = [
            (50, false, Usage::Normal),
            (89, false, Usage::Normal),
            (90, false, Usage::NearlyFull),
            (85, false, Usage::NearlyFull),
            (100, true, Usage::Full),
            (100, false, Usage::Full),
            (95, true, Usage::Full),
            (80, false, Usage::Full),
            (79, false, Usage::Normal),
            (85, false, Usage::Normal),
            (95, false, Usage::NearlyFull),
            (79, false, Usage::Normal),
            // Refused because of the limit on open connections, or because the table was full
            // between two sweeps.
            (10, true, Usage::Full),
            (10, false, Usage::Normal),
        ];
        for (percent, refused, expected) in table {
            usage = usage.after(percent, refused);
            assert_eq!(usage, expected, "{percent} % {refused}");
        }
    }
}
