//! The connection table of older releases, a hash map. Its connections stay there until they end.

use std::io;

use aya::maps::{HashMap, MapData, MapError};
use lb_common::tables::flow::{Flow, FlowKey};

use super::table::SLICE;
use crate::bpf_syscall::MapWalk;
use crate::load::{Datapath, OpenError};
use crate::tables::Family;

/// The old connection table of one family.
pub(super) struct OldFlows<A: Family> {
    flows: HashMap<MapData, FlowKey<A>, Flow<A>>,
    walk: MapData,
}

impl<A: Family> OldFlows<A> {
    /// Opens the table. Returns `None` if no older release has left one.
    pub(super) fn open(datapath: &Datapath) -> Result<Option<Self>, OpenError> {
        if !datapath.is_pinned(A::OLD_FLOWS) {
            return Ok(None);
        }
        Ok(Some(Self {
            flows: datapath.reopen_typed_map(A::OLD_FLOWS)?,
            walk: datapath.reopen_map(A::OLD_FLOWS)?,
        }))
    }

    /// Iterates over the table.
    pub(super) fn walk(&self) -> MapWalk<'_, FlowKey<A>, Flow<A>> {
        MapWalk::new(self.walk.fd(), SLICE)
    }

    /// Returns the flow with this `key`, if it exists.
    pub(super) fn get(&self, key: &FlowKey<A>) -> io::Result<Option<Flow<A>>> {
        match self.flows.get(key, 0) {
            Ok(flow) => Ok(Some(flow)),
            Err(MapError::KeyNotFound) => Ok(None),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// Replaces the flow with this `key`, if it still exists.
    pub(super) fn replace(&mut self, key: &FlowKey<A>, flow: &Flow<A>) -> io::Result<()> {
        const BPF_EXIST: u64 = 2;
        match self.flows.insert(key, flow, BPF_EXIST) {
            Err(MapError::SyscallError(call))
                if call.io_error.raw_os_error() != Some(libc::ENOENT) =>
            {
                Err(call.io_error)
            }
            _ => Ok(()),
        }
    }
}
