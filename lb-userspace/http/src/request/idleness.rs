//! Measures how long a connection has been silent, without a timer for each request.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::sync::futures::OwnedNotified;
use tokio::task::unconstrained;
use tokio::time::{Sleep, sleep};

use super::{LAST_SILENCE, Security, Session, Stage};
use crate::transport::Socket;

/// The time between two looks at a busy connection.
const TICK: Duration = Duration::from_millis(500);

/// A connection that has been idle for this time makes room for a new client.
const YIELD_TIME: Duration = Duration::from_millis(450);

pub(crate) struct Idleness {
    tick: Pin<Box<Sleep>>,
    /// True if `tick` has the waker. Looking at its state costs less than polling it.
    is_armed: bool,
    progress: u64,
    /// The last look that has found a change of `progress`.
    last_active: Instant,
    silence: Duration,
}

impl Idleness {
    pub(crate) fn new() -> Self {
        Self {
            tick: Box::pin(sleep(TICK)),
            is_armed: false,
            progress: 0,
            last_active: Instant::now(),
            silence: Duration::ZERO,
        }
    }

    /// Returns the time without a byte on `socket`, which is at most an eighth of `timeout` too short. The
    /// task is woken when that time grows.
    pub(crate) fn poll_silence(
        &mut self,
        context: &mut Context<'_>,
        socket: &Socket,
        timeout: Duration,
    ) -> Duration {
        if !self.silence.is_zero() && socket.progress() != self.progress {
            self.restart(socket, Instant::now());
            self.schedule(TICK);
        }
        while (!self.is_armed || self.tick.is_elapsed()) && self.poll_tick(context) {
            let now = Instant::now();
            if socket.progress() != self.progress {
                self.restart(socket, now);
            }
            self.silence = now - self.last_active;
            // Long polls and idle connections need fewer looks.
            self.schedule((self.silence / 2).min(timeout / 8).max(TICK));
        }
        self.silence
    }

    /// Is ready when a connection without a request has to end. `needs_room` begins as `None`, and keeps its
    /// place among the idle connections.
    pub(crate) fn poll_expiry(
        &mut self,
        context: &mut Context<'_>,
        socket: &Socket,
        session: &Session,
        needs_room: &mut Option<Pin<Box<OwnedNotified>>>,
    ) -> Poll<()> {
        let settings = session.settings.borrow();
        let timeout = match session.thread.stage() {
            Stage::Holding => LAST_SILENCE,
            _ => settings.idle_timeout,
        };
        match self.poll_silence(context, socket, timeout) {
            silence if silence >= timeout => Poll::Ready(()),
            silence if silence < YIELD_TIME => Poll::Pending,
            _ => {
                let is_handshake =
                    matches!(session.security(), Security::Unknown | Security::Handshake);
                let notified = || Box::pin(settings.state.room.offer(is_handshake));
                needs_room
                    .get_or_insert_with(notified)
                    .as_mut()
                    .poll(context)
            }
        }
    }

    /// Counts the present as activity.
    pub(crate) fn restart(&mut self, socket: &Socket, now: Instant) {
        (self.progress, self.last_active, self.silence) = (socket.progress(), now, Duration::ZERO);
    }

    fn schedule(&mut self, pause: Duration) {
        self.tick.as_mut().reset((Instant::now() + pause).into());
        self.is_armed = false;
    }

    /// Returns true if the tick is due, even if the task has used up its turn.
    fn poll_tick(&mut self, context: &mut Context<'_>) -> bool {
        self.is_armed = true;
        Pin::new(&mut unconstrained(self.tick.as_mut()))
            .poll(context)
            .is_ready()
    }
}
