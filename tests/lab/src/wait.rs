//! Waits for conditions, with a timeout. Ctrl-C interrupts the wait.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};
use std::{env, thread};

/// Shortest time between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The time between two checks grows to this. Many checks start a process, and on a busy machine
/// they would take the CPU from the event that they wait for.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);
/// Environment variable with a factor for all timeouts, for emulated machines.
pub const SLOWNESS_VARIABLE: &str = "LB_SLOWNESS";

/// Returns the flag that interrupts all waits in this process. Signal handlers set it.
pub fn interruption() -> &'static Arc<AtomicBool> {
    static INTERRUPTION: OnceLock<Arc<AtomicBool>> = OnceLock::new();
    INTERRUPTION.get_or_init(Arc::default)
}

/// Returns true if [`interruption`] is set.
pub fn interrupted() -> bool {
    interruption().load(Ordering::Relaxed)
}

/// Calls `poll` until it returns a value. Returns `None` after the timeout `time_limit`, or if
/// interrupted.
///
/// # Panics
/// A server of [`Namespace::spawn_server`](crate::lab::Namespace::spawn_server) has failed.
pub fn wait_for<T>(time_limit: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    wait_uninterrupted(time_limit, || match poll() {
        Some(found) => Some(Some(found)),
        None => {
            crate::server_exits::expect_none();
            interrupted().then_some(None)
        }
    })
    .flatten()
}

/// Same as [`wait_for`], but cannot be interrupted. Cleanup code uses it, because it must also work
/// after Ctrl-C.
pub fn wait_uninterrupted<T>(time_limit: Duration, poll: impl FnMut() -> Option<T>) -> Option<T> {
    let slowdown = slowdown_factor();
    poll_until(
        Instant::now() + time_limit * slowdown,
        POLL_INTERVAL * slowdown,
        poll,
    )
}

fn poll_until<T>(
    deadline: Instant,
    pause: Duration,
    mut poll: impl FnMut() -> Option<T>,
) -> Option<T> {
    let started = Instant::now();
    loop {
        if let Some(found) = poll() {
            return Some(found);
        }
        if Instant::now() >= deadline {
            return None;
        }
        let grown = (started.elapsed() / 10).min(POLL_INTERVAL_MAX);
        let remaining = deadline.saturating_duration_since(Instant::now());
        thread::sleep(grown.min(remaining).max(pause));
    }
}

fn slowdown_factor() -> u32 {
    static SLOWNESS: LazyLock<u32> = LazyLock::new(|| {
        let value = env::var(SLOWNESS_VARIABLE);
        value.map_or(1, |value| {
            value.parse().expect("LB_SLOWNESS must be a number")
        })
    });
    *SLOWNESS
}

/// Calls `condition` until it returns true. Returns false after the timeout `time_limit`, or if
/// interrupted.
pub fn wait_until(time_limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    wait_for(time_limit, || condition().then_some(())).is_some()
}

/// Sleeps for `duration`, or until interrupted.
pub fn pause(duration: Duration) {
    poll_until(Instant::now() + duration, POLL_INTERVAL, || {
        interrupted().then_some(())
    });
}
