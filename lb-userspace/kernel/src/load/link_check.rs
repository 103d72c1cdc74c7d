//! Finds out in another thread whether a link may have lost its NIC.
//!
//! The kernel takes the RTNL lock for that question. All network namespaces share this lock, and each
//! change of an interface holds it, often for an RCU grace period. The main loop must not wait for it.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;

/// Time between two checks.
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct LinkCheck {
    started: Instant,
    running: JoinSet<bool>,
}

impl LinkCheck {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            running: JoinSet::new(),
        }
    }

    /// Returns true if the caller must [start](Self::start) the next check.
    pub(super) fn is_due(&self) -> bool {
        self.running.is_empty() && self.started.elapsed() >= INTERVAL
    }

    pub(super) fn start(&mut self, finds_loss: impl FnOnce() -> bool + Send + 'static) {
        self.started = Instant::now();
        self.running.spawn_blocking(finds_loss);
    }

    /// Returns true once for each check that has found a lost link. The link may have been replaced
    /// since, so the caller must look at it again.
    pub(super) fn take_loss(&mut self) -> bool {
        matches!(self.running.try_join_next(), Some(Ok(true)))
    }
}

#[tokio::test]
async fn a_blocked_check_does_not_block_the_caller() {
    let (mut check, (release, released)) = (LinkCheck::new(), std::sync::mpsc::channel());
    check.start(move || released.recv().is_ok());
    check.started -= INTERVAL;
    assert!(!check.take_loss() && !check.is_due());
    release.send(()).unwrap();
    while !check.take_loss() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(check.is_due() && !check.take_loss());
}
