//! Queue for the results of health checks.
//!
//! Most results are the same as the previous result of their server. These results do not wake up
//! the main loop: it reads them the next time it runs, at the latest at its next tick. Changed
//! results and results of requested checks wake it up. All results are in one queue, so their order
//! is kept.

use lb_engine::Event;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Results that the main loop has not read yet. If the main loop is stuck, the queue grows by one
/// result per server and interval.
#[derive(Debug, Default)]
pub struct Reports {
    queue: Mutex<Vec<Event>>,
    notify: Notify,
}

impl Reports {
    /// Adds a result without waking up the main loop.
    pub fn push(&self, report: Event) {
        self.queue.lock().push(report);
    }

    /// Adds a result and wakes up the main loop.
    pub fn push_and_notify(&self, report: Event) {
        self.push(report);
        self.notify.notify_one();
    }

    /// Waits until there is a new result.
    pub async fn wait_for_notification(&self) {
        self.notify.notified().await;
    }

    /// Returns all results and empties the queue.
    pub fn take(&self) -> Vec<Event> {
        std::mem::take(&mut self.queue.lock())
    }
}
