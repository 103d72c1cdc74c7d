//! Finds a server that accepts a connection: the client's header, the queue, and retries.
//!
//! The request of a client that gives up meanwhile must reach no server, because the client may have
//! repeated it.

use std::time::Duration;

use lb_common::tables::target::TargetId;
use lb_common::tables::tried::TriedServers;
use lb_common::tables::verdict::Reason;
use lb_engine::ClientFailure;
use lb_engine::retry::{CONNECT_TIMEOUT, FailedAttempt, NextStep, Refusal};

use super::{End, Failure, Read, Readiness, Step};

/// Time that another balancer has to send its header of the PROXY protocol.
const HEADER_US: u64 = 5_000_000;

/// Time that a server has to answer before another one is tried, as for a client's own next SYN.
const ANSWER_US: u64 = 1_000_000;

/// A FIN does not show whether a waiting client has given up, or still reads. If it follows a request
/// within this time, it is taken for the end of the request. A later one is taken for a timeout.
const HALF_CLOSE_US: u64 = 200_000;

/// The search for a FIN behind a long request ends after this time, even if the client still sends.
const EXAMINATION_US: u64 = 500_000;
/// No event says that another connection has freed its memory, so this is tested at this interval.
const MEMORY_INTERVAL_US: u64 = 10_000;
/// So many bytes of a waiting client are read. Further ones stay in the socket.
pub(crate) const READ_AHEAD: usize = 16 << 10;

/// More than Linux keeps in the two sockets of a connection by default. A client that sends this much
/// is still writing.
const BUFFERED_MAX: usize = 8 << 20;

/// A server that the policy has selected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Choice {
    pub(crate) target: TargetId,
    /// How many other servers the connection may try.
    pub(crate) retries: u32,
    pub(crate) has_queue: bool,
}

/// The client's socket, the policy, the queue and the servers.
pub(crate) trait Surroundings {
    fn now_us(&self) -> u64;
    /// Appends the client's next bytes to those for the server.
    fn read_ahead(&mut self) -> Result<Read, Failure>;
    /// Returns the number of these bytes.
    fn request_length(&self) -> usize;
    /// Returns true if there is memory to read a long request.
    fn reserve_memory(&mut self) -> bool;
    /// Takes the header of the PROXY protocol from these bytes. Returns false if it is incomplete.
    fn take_header(&mut self) -> Result<bool, Reason>;
    fn has_queue(&self) -> bool;
    fn queue_timeout(&self) -> Duration;
    /// Returns false if the clients of this service never read after their FIN.
    fn may_half_close(&self) -> bool;
    /// Selects a server that is not in `tried`. If there is one, it replaces the previous server.
    fn select(&mut self, tried: &TriedServers) -> Result<Choice, Refusal>;
    /// Returns true if the connections of the selected server were reset.
    fn is_stale(&self) -> bool;
    /// Gives up the selected server and its socket.
    fn release(&mut self);
    /// `reason` is why there is no server now.
    fn join_queue(&mut self, tried: TriedServers, reason: Reason);
    /// Returns the server that the queue has selected, or its refusal.
    fn queue_answer(&mut self) -> Option<Result<Choice, Reason>>;
    /// Opens a new socket to the selected server.
    fn connect(&mut self) -> Result<(), Reason>;
    /// Returns the result of a handshake that has ended after `took_us`.
    fn finish_connect(&mut self, has_error: bool, took_us: u64) -> Result<(), Reason>;
    fn report(&mut self, failure: ClientFailure);
    /// Counts a verdict.
    fn count(&mut self, reason: Reason);
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Header,
    Selecting,
    Queued,
    Connecting {
        choice: Choice,
        started_us: u64,
        retry_us: u64,
    },
    /// The server has accepted after a wait. The client's FIN may be behind a long request, so that is
    /// read until it pauses, or until `end_us`. There is no `pause_us` while it waits for memory.
    Reading {
        pause_us: Option<u64>,
        end_us: u64,
    },
}

/// The state of a connection without a server.
#[derive(Debug)]
pub(crate) struct Setup {
    stage: Stage,
    tried: TriedServers,
    accepted_us: u64,
    /// When the client began to wait. Usually that is the first attempt, so that a delay of this thread
    /// does not make a FIN late.
    since_us: Option<u64>,
    /// True if the client's FIN came early enough to be the end of its request.
    pub(crate) is_half_closed: bool,
}

/// The next stage, or when to look at the present one again.
type Next = Result<Stage, Step<Result<(), Reason>>>;

const fn fail(reason: Reason) -> Next {
    Err(Step::Done(Err(reason)))
}

impl Setup {
    /// `has_waited` is true for a connection that has counted against its client's rate limit.
    pub(crate) fn new(accepted_us: u64, needs_header: bool, has_waited: bool) -> Self {
        Self {
            stage: if needs_header {
                Stage::Header
            } else {
                Stage::Selecting
            },
            tried: if has_waited {
                TriedServers::QUEUED
            } else {
                TriedServers::default()
            },
            accepted_us,
            since_us: has_waited.then_some(accepted_us),
            is_half_closed: false,
        }
    }

    /// Does all that is possible now. After success, the server's socket is connected.
    pub(crate) fn advance(
        &mut self,
        ends: &mut [Readiness; 2],
        world: &mut impl Surroundings,
    ) -> Step<Result<(), Reason>> {
        loop {
            let next = match self.stage {
                Stage::Header => self.read_header(&mut ends[End::Client], world),
                Stage::Selecting => self.select(ends, world),
                Stage::Queued => self.wait_in_queue(ends, world),
                Stage::Connecting {
                    choice,
                    started_us,
                    retry_us,
                } => self.wait_for_server(choice, [started_us, retry_us], ends, world),
                Stage::Reading { pause_us, end_us } => {
                    Self::read_request(pause_us, end_us, &mut ends[End::Client], world)
                }
            };
            match next {
                Ok(stage) => self.stage = stage,
                Err(step) => return step,
            }
        }
    }

    fn read_header(&self, client: &mut Readiness, world: &mut impl Surroundings) -> Next {
        let deadline = self.accepted_us + HEADER_US;
        match world.take_header() {
            Ok(true) => Ok(Stage::Selecting),
            Err(reason) => fail(reason),
            Ok(false) if client.is_readable => match read_once(client, world) {
                true => Ok(Stage::Header),
                false => fail(Reason::Truncated),
            },
            Ok(false) if world.now_us() >= deadline => fail(Reason::Truncated),
            Ok(false) => Err(Step::At(deadline)),
        }
    }

    fn select(&mut self, ends: &mut [Readiness; 2], world: &mut impl Surroundings) -> Next {
        self.since_us.get_or_insert_with(|| world.now_us());
        // It has already had to wait, so it must not overtake the others.
        if !self.tried.counts_for_rate() && world.has_queue() {
            return self.join_queue(Reason::NoTarget, world);
        }
        match world.select(&self.tried) {
            Ok(choice) => self.connect(choice, ends, world),
            Err(refusal) if refusal.can_wait => self.join_queue(refusal.reason, world),
            Err(refusal) => {
                world.count(refusal.reason);
                fail(refusal.reason)
            }
        }
    }

    fn join_queue(&self, reason: Reason, world: &mut impl Surroundings) -> Next {
        world.count(Reason::Queued);
        world.join_queue(self.tried, reason);
        Ok(Stage::Queued)
    }

    fn wait_in_queue(&mut self, ends: &mut [Readiness; 2], world: &mut impl Surroundings) -> Next {
        let client = &mut ends[End::Client];
        while client.is_readable && world.request_length() < READ_AHEAD && read_once(client, world)
        {
        }
        // Without a request, any FIN means that the client has given up.
        let is_empty = client.has_fin && world.request_length() == 0;
        if is_empty || self.has_given_up(*client, world) {
            return fail(Reason::ResetRelayed);
        }
        match world.queue_answer().ok_or(Step::Wait)? {
            Ok(choice) => {
                self.tried = TriedServers::QUEUED;
                self.connect(choice, ends, world)
            }
            Err(reason) => fail(reason),
        }
    }

    /// Returns true if the client has sent a RST or a late FIN.
    fn has_given_up(&mut self, client: Readiness, world: &impl Surroundings) -> bool {
        self.is_half_closed |=
            client.has_fin && world.now_us() < self.late_us() && world.may_half_close();
        client.has_error || client.has_fin && !self.is_half_closed
    }

    fn late_us(&self) -> u64 {
        self.since_us.unwrap_or(self.accepted_us) + HALF_CLOSE_US
    }

    fn connect(
        &mut self,
        choice: Choice,
        ends: &mut [Readiness; 2],
        world: &mut impl Surroundings,
    ) -> Next {
        // The first bytes can share a segment with the end of the handshake.
        if ends[End::Client].is_readable && world.request_length() == 0 {
            read_once(&mut ends[End::Client], world);
        }
        ends[End::Server] = Readiness::default();
        let started_us = world.now_us();
        match world.connect() {
            Ok(()) => Ok(Stage::Connecting {
                choice,
                started_us,
                retry_us: started_us + ANSWER_US,
            }),
            Err(reason) => self.retry(choice, reason, ends, world),
        }
    }

    fn wait_for_server(
        &mut self,
        choice: Choice,
        [started_us, retry_us]: [u64; 2],
        ends: &mut [Readiness; 2],
        world: &mut impl Surroundings,
    ) -> Next {
        let ([client, server], now_us) = (*ends, world.now_us());
        if world.is_stale() {
            return self.retry(choice, Reason::CutOff, ends, world);
        }
        // A server has the time for an ordinary handshake, and then also gets the bytes before a RST.
        // If this thread was delayed, that handshake and an early FIN arrive together.
        let is_first_answer =
            server.is_writable && started_us < self.late_us() && retry_us == started_us + ANSWER_US;
        let has_given_up = self.has_given_up(client, world);
        if has_given_up && now_us >= self.late_us() && !is_first_answer {
            return self.retry(choice, Reason::ResetRelayed, ends, world);
        }
        if server.is_writable {
            if let Err(reason) = world.finish_connect(server.has_error, now_us - started_us) {
                return self.retry(choice, reason, ends, world);
            }
            let has_waited = now_us >= self.late_us() && !client.has_fin;
            let client = &mut ends[End::Client];
            while has_waited
                && client.is_readable
                && world.request_length() < READ_AHEAD
                && read_once(client, world)
            {}
            return match has_waited && world.request_length() >= READ_AHEAD {
                true => Ok(Stage::Reading {
                    pause_us: None,
                    end_us: now_us + EXAMINATION_US,
                }),
                false => Err(Step::Done(Ok(()))),
            };
        }
        if now_us < retry_us {
            return Err(Step::At(if has_given_up {
                retry_us.min(self.late_us())
            } else {
                retry_us
            }));
        }
        world.report(ClientFailure::Unanswered);
        let tried = self.tried_with(choice);
        if tried.earlier.count() < choice.retries
            && let Ok(other) = world.select(&tried)
        {
            world.count(Reason::Redispatched);
            self.tried = tried;
            return self.connect(other, ends, world);
        }
        match now_us - started_us >= CONNECT_TIMEOUT.as_micros() as u64 {
            true => self.retry(choice, Reason::SynUnanswered, ends, world),
            false => Ok(Stage::Connecting {
                choice,
                started_us,
                retry_us: now_us + ANSWER_US,
            }),
        }
    }

    fn tried_with(&self, choice: Choice) -> TriedServers {
        TriedServers {
            last: choice.target,
            earlier: self.tried.pack(),
            unanswered: 0,
        }
    }

    /// Tries another server, waits or gives up, after the attempt with `choice` has failed.
    fn retry(
        &mut self,
        choice: Choice,
        reason: Reason,
        ends: &mut [Readiness; 2],
        world: &mut impl Surroundings,
    ) -> Next {
        self.tried = if reason == Reason::CutOff {
            TriedServers::QUEUED
        } else {
            self.tried_with(choice)
        };
        if reason == Reason::BackendRefused {
            world.report(ClientFailure::Refused);
        }
        let attempt = FailedAttempt {
            reason,
            has_retries: self.tried.earlier.count() < choice.retries,
            queue_timeout: choice.has_queue.then(|| world.queue_timeout()),
            age: Duration::from_micros(world.now_us().saturating_sub(self.accepted_us)),
        };
        // Release the target first, so that the connection does not count twice against limits.
        world.release();
        match attempt.next_step(|| world.select(&self.tried)) {
            NextStep::Retry(other) => {
                world.count(Reason::Redispatched);
                self.connect(other, ends, world)
            }
            NextStep::Wait(reason) => self.join_queue(reason, world),
            NextStep::GiveUp(reason) => {
                world.count(reason);
                fail(reason)
            }
        }
    }

    fn read_request(
        pause_us: Option<u64>,
        end_us: u64,
        client: &mut Readiness,
        world: &mut impl Surroundings,
    ) -> Next {
        let (length, now_us) = (world.request_length(), world.now_us());
        let has_memory = pause_us.is_some() || world.reserve_memory();
        while has_memory
            && client.is_readable
            && world.request_length() < BUFFERED_MAX
            && read_once(client, world)
        {}
        match (world.request_length(), pause_us) {
            _ if client.has_fin || client.has_error => {
                world.count(Reason::ResetRelayed);
                fail(Reason::ResetRelayed)
            }
            (new, _) if new >= BUFFERED_MAX || now_us >= end_us || world.is_stale() => {
                Err(Step::Done(Ok(())))
            }
            _ if !has_memory => Err(Step::At(now_us + MEMORY_INTERVAL_US)),
            (new, Some(pause_us)) if new == length && now_us >= pause_us => Err(Step::Done(Ok(()))),
            (new, Some(pause_us)) if new == length => Err(Step::At(pause_us.min(end_us))),
            _ => Ok(Stage::Reading {
                pause_us: Some(now_us + HALF_CLOSE_US),
                end_us,
            }),
        }
    }
}

/// Reads the client's next bytes. Returns false if its stream has ended. The relay finds that end again.
fn read_once(client: &mut Readiness, world: &mut impl Surroundings) -> bool {
    match world.read_ahead() {
        Ok(Read::End) => client.has_fin = true,
        Ok(read) => {
            client.note_read(read);
            return true;
        }
        Err(failure) => client.note_failure(failure),
    }
    false
}

#[cfg(test)]
mod tests;
