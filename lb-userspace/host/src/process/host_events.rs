//! Reports changes of the host to `lb events`, from parts of the agent that have no access to the
//! event history.

use lb_api::{AgentEvent, EventKind};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// Sends events to the history. All clones send to the same history.
#[derive(Clone, Debug)]
pub struct HostEvents(UnboundedSender<AgentEvent>);

impl HostEvents {
    /// Returns the sender and the receiver of events.
    #[must_use]
    pub fn channel() -> (Self, UnboundedReceiver<AgentEvent>) {
        let (sender, receiver) = unbounded_channel();
        (Self(sender), receiver)
    }

    /// Reports a problem, or something that another program has changed.
    pub fn report_problem(&self, text: impl Into<String>) {
        self.send(text.into(), true);
    }

    /// Reports the end of a problem.
    pub fn report_recovery(&self, text: impl Into<String>) {
        self.send(text.into(), false);
    }

    fn send(&self, text: String, bad: bool) {
        // Sending only fails if the agent is stopping.
        let _ = self.0.send(AgentEvent {
            bad,
            ..AgentEvent::new(EventKind::Problem, text)
        });
    }
}
