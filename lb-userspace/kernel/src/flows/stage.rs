//! Looks up how far a connection from the queue has got.

use lb_common::tables::flow::{HalfOpenFlow, Progress};
use lb_engine::queue::{Connection, Stage};

use super::table::{FamilyFlows, FlowMaps, Generations, forward_key};
use crate::tables::Family;

impl FlowMaps {
    /// Returns the state of a connection.
    pub fn stage(&self, connection: Connection) -> Stage {
        let mut generations = Generations::of(&self.generations);
        let stage = self.v4.stage(connection, &mut generations);
        let stage = stage.or_else(|| self.v6.stage(connection, &mut generations));
        stage.unwrap_or(Stage::Unknown)
    }
}

impl<A: Family> FamilyFlows<A> {
    /// PENDING is searched first: a connection is added to FLOWS before it is removed from PENDING.
    fn stage(&self, connection: Connection, generations: &mut Generations<'_>) -> Option<Stage> {
        let key = forward_key(connection)?;
        if let Some(HalfOpenFlow { flow, .. }) = self.half_open(&key) {
            let reply_key = flow.pair_key(&key, self.targets().get(flow.target()).ok()?);
            return Some(
                match self.half_open(&reply_key).map(|reply| reply.progress) {
                    Some(progress) if progress.contains(Progress::ANSWERED) => Stage::Answered,
                    Some(progress) if progress.contains(Progress::REFUSED) => Stage::Refused,
                    _ => Stage::Unanswered,
                },
            );
        }
        let flow = self.flow(&key).ok()??;
        let has_ended = flow.progress().is_closed() || generations.is_stale(&flow).ok()?;
        Some(if has_ended {
            Stage::Closed
        } else {
            Stage::Open
        })
    }
}
