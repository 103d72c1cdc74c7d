//! Finds replicated connections that ended while the other balancer was failing, so that it could
//! not report their end. Each client gets a challenge, which it has to answer.
//!
//! If the client no longer has the connection, it answers with a RST, so the connection is closed
//! here, too. Otherwise, its answer removes the `ReplicaMark` from the flow: from then on, this
//! balancer forwards the connection. This answer also reaches the server, which answers with a RST if
//! it no longer has the connection.

use std::io;

use lb_common::tables::flow::Direction;
use lb_common::tables::replication::ReplicaMark;
use lb_host::network::frame_socket::FrameSocket;

use super::known_peers::KnownPeers;
use super::outbox::{Outbox, Sender};
use super::probes::add_challenge;
use super::replication::ConnectionWriter;
use super::table::{FamilyFlows, Generations};
use crate::tables::Family;

/// Number of buckets that are read in one step.
const BUCKETS_PER_STEP: u32 = 512;
/// Number of challenges for each client, because one may be lost.
const ATTEMPTS: usize = 2;

/// Sends the challenges step by step, and stores how far it has got in the connection tables.
pub struct ReplicaProbes {
    sender: Sender,
    /// The table ID of the balancer that has failed.
    origin: u32,
    attempt: usize,
    next_bucket: u32,
    is_v6: bool,
}

impl ReplicaProbes {
    /// Starts with the first connection of the balancer with the table ID `origin`.
    ///
    /// # Errors
    /// The socket cannot be opened.
    pub fn start(origin: u32) -> io::Result<Self> {
        Ok(Self {
            sender: Sender::new(FrameSocket::open()?)?,
            origin,
            attempt: 0,
            next_bucket: 0,
            is_v6: false,
        })
    }

    /// Sends challenges to the clients of the next replicated connections. Returns the number of challenges, or
    /// `None` after the last connection.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn step(&mut self, writer: &ConnectionWriter) -> io::Result<Option<usize>> {
        let table = &writer.table;
        let peers = &*writer.peers;
        let mut generations = Generations::of(&table.generations);
        let mut outbox = Outbox::default();
        let has_more = match self.is_v6 {
            false => self.add_next(&table.v4, peers, &mut generations, &mut outbox)?,
            true => self.add_next(&table.v6, peers, &mut generations, &mut outbox)?,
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
        // Ignore errors: a challenge that cannot be sent is treated like a challenge that is lost.
        self.sender.send(&outbox);
        Ok(Some(outbox.len()))
    }

    /// Adds the challenges for the next buckets of a table. Returns false at the end of the table.
    fn add_next<A: Family>(
        &self,
        flows: &FamilyFlows<A>,
        peers: &KnownPeers,
        generations: &mut Generations<'_>,
        outbox: &mut Outbox,
    ) -> io::Result<bool> {
        let mut entries = Vec::new();
        let has_more = flows.read(self.next_bucket, BUCKETS_PER_STEP, &mut entries);
        let mut targets = flows.targets();
        for (key, flow) in &entries {
            if flow.direction() == Direction::Forward
                && ReplicaMark::of(flow).is_some_and(|mark| {
                    [self.origin, ReplicaMark::NO_ORIGIN].contains(&mark.origin)
                })
                && !flow.progress().is_closed()
                && !generations.is_stale(flow)?
            {
                let target = targets.get(flow.target())?;
                add_challenge(flows, (key, flow), target, (self.attempt, peers), outbox)?;
            }
        }
        Ok(has_more)
    }
}
