//! The list of expired connections that the agent passes to the kernel program for removal.

use crate::tables::flow::{FlowKey, Tick};

/// A connection in the list.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Candidate<A> {
    /// The key of the connection's forward flow, or of its reply flow if the forward flow is
    /// missing.
    pub key: FlowKey<A>,
    /// The connection stays if a packet has passed after this time, in either direction.
    pub idle_since: Tick,
}

/// Largest length of a list: it must fit into a page.
pub const CANDIDATES_MAX: usize = 64;
