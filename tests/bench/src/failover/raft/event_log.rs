//! Background threads that record events with their times.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lb_lab::lab::Namespace;

/// Read timeout of listeners. After each timeout, they check whether to stop.
pub const READ_TIMEOUT: Duration = Duration::from_millis(200);

/// Recorded events, and the threads that record them. Dropping it stops the threads.
#[derive(Debug)]
pub struct EventLog<T> {
    shared: Arc<Shared<T>>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared<T> {
    events: Mutex<Vec<(Instant, T)>>,
    stop: AtomicBool,
}

impl<T> Shared<T> {
    fn lock_events(&self) -> MutexGuard<'_, Vec<(Instant, T)>> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: Clone + Send + 'static> EventLog<T> {
    /// Creates an empty log without listeners.
    pub fn empty() -> Self {
        let shared = Shared {
            events: Mutex::default(),
            stop: AtomicBool::new(false),
        };
        Self {
            shared: Arc::new(shared),
            threads: Vec::new(),
        }
    }

    /// Runs `listen` in `namespace`. It must return when [`Listener::is_active`] returns false.
    pub fn start_listener(
        &mut self,
        namespace: &Namespace,
        listen: impl FnOnce(&Listener<T>) + Send + 'static,
    ) {
        let listener = Listener(Arc::clone(&self.shared));
        self.threads
            .push(namespace.background(move || listen(&listener)));
    }

    /// Returns the events since `time`.
    pub fn since(&self, time: Instant) -> Vec<(Instant, T)> {
        let events = self.shared.lock_events();
        let first = events.partition_point(|(at, _)| *at < time);
        events[first..].to_vec()
    }

    /// Returns all events except for the first `count`.
    pub fn skip(&self, count: usize) -> Vec<(Instant, T)> {
        self.shared
            .lock_events()
            .get(count..)
            .unwrap_or_default()
            .to_vec()
    }
}

impl<T> Drop for EventLog<T> {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // Ignore errors: a thread that panicked has already printed its message.
            let _ = thread.join();
        }
    }
}

/// Adds events to an [`EventLog`].
#[derive(Debug)]
pub struct Listener<T>(Arc<Shared<T>>);

impl<T> Listener<T> {
    /// Returns false if the listener should stop.
    pub fn is_active(&self) -> bool {
        !self.0.stop.load(Ordering::Relaxed)
    }

    /// Records an event with the current time.
    pub fn record(&self, event: T) {
        let mut events = self.0.lock_events();
        // Get the time while the lock is held, so that the events are in order.
        events.push((Instant::now(), event));
    }
}
