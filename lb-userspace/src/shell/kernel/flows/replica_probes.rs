//! Finds replicated connections that ended while the other balancer was failing, so that it could
//! not report their end. Both ends get an ACK with an invalid sequence number, which they have to
//! answer.
//!
//! An end that no longer has the connection answers with a RST, so the connection is closed here,
//! too. If the client still has the connection, its answer removes the `ReplicaMark` from the flow:
//! from then on, this balancer forwards the connection.

use std::io;

use lb_common::tables::flow::Direction;
use lb_common::tables::replication::ReplicaMark;

use super::ack_probes::add_probes;
use super::replication::ConnectionWriter;
use super::table::{FamilyFlows, Generations};
use crate::shell::kernel::tables::Family;
use crate::shell::network::frame_socket::{Frame, FrameSocket};

/// Number of buckets that are read in one step.
const BUCKETS_PER_STEP: u32 = 512;
/// Number of ACKs for each end, because one may be lost.
const ATTEMPTS: usize = 2;

/// Sends the ACKs step by step, and stores how far it has got in the connection tables.
pub struct ReplicaProbes {
    socket: FrameSocket,
    attempt: usize,
    next_bucket: u32,
    is_v6: bool,
}

impl ReplicaProbes {
    /// Starts with the first connection.
    ///
    /// # Errors
    /// The socket cannot be opened.
    pub fn start() -> io::Result<Self> {
        Ok(Self {
            socket: FrameSocket::open()?,
            attempt: 0,
            next_bucket: 0,
            is_v6: false,
        })
    }

    /// Sends ACKs to the ends of the next replicated connections. Returns the number of ACKs, or
    /// `None` after the last connection.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn step(&mut self, writer: &ConnectionWriter) -> io::Result<Option<usize>> {
        let table = &writer.table;
        let mut generations = Generations::of(&table.generations);
        let mut frames = Vec::new();
        let has_more = match self.is_v6 {
            false => self.add_next(&table.v4, &mut generations, &mut frames)?,
            true => self.add_next(&table.v6, &mut generations, &mut frames)?,
        };
        if has_more {
            self.next_bucket += BUCKETS_PER_STEP;
        } else if !self.is_v6 {
            (self.next_bucket, self.is_v6) = (0, true);
        } else if self.attempt + 1 < ATTEMPTS {
            (self.next_bucket, self.is_v6) = (0, false);
            self.attempt += 1;
        } else {
            return Ok(None);
        }
        let count = frames.len();
        // Ignore errors: an ACK that cannot be sent is treated like an ACK that is lost.
        let _ = self.socket.send(&frames);
        Ok(Some(count))
    }

    /// Adds the ACKs for the next buckets of a table. Returns false at the end of the table.
    fn add_next<A: Family>(
        &self,
        flows: &FamilyFlows<A>,
        generations: &mut Generations<'_>,
        frames: &mut Vec<Frame>,
    ) -> io::Result<bool> {
        let mut entries = Vec::new();
        let has_more = flows.read(self.next_bucket, BUCKETS_PER_STEP, &mut entries);
        let mut targets = flows.targets();
        for (key, flow) in &entries {
            if flow.direction() == Direction::Forward
                && ReplicaMark::of(flow).is_some()
                && !generations.is_stale(flow)?
            {
                let target = targets.get(flow.target())?;
                add_probes(flows, (key, flow), target, self.attempt, frames)?;
            }
        }
        Ok(has_more)
    }
}
