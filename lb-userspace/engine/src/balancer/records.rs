//! Saves the records of the clusters, and exchanges them with the other balancers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use lb_config::{Clock, PoolName};

use super::state_file::to_json;
use super::{Balancer, BalancerAction, StateFile};
use crate::coordination::Coordination;
use crate::record::Record;

/// The saved records, each with its entry in the file. So a change in one of a thousand pools does
/// not serialize all of them.
pub(super) type SavedRecords = BTreeMap<PoolName, (Record, Box<str>)>;

impl Balancer {
    /// Returns the action that saves the records, if they have changed.
    pub(super) fn save_records(&mut self, clock: Clock) -> Option<BalancerAction> {
        let mut has_changed = false;
        for pool in std::mem::take(&mut self.agent.touched_records) {
            let record = self
                .agent
                .dated_record(&pool, clock)
                .filter(|record| **record != Record::default());
            if record == self.saved_records.get(&pool).map(|(saved, _)| saved) {
                continue;
            }
            has_changed = true;
            self.saved_records.remove(&pool);
            if let Some(record) = record {
                let entry = format!("{}: {}", to_json(&pool), to_json(record));
                self.saved_records
                    .insert(pool, (record.clone(), entry.into()));
            }
        }
        has_changed.then(|| {
            let entries: Vec<&str> = self
                .saved_records
                .values()
                .map(|(_, entry)| &entry[..])
                .collect();
            BalancerAction::Save(
                StateFile::Clusters,
                Some(format!("{{{}}}", entries.join(",\n"))),
            )
        })
    }

    /// Merges the knowledge of the `peers`, which have sent a notice or are gone.
    pub(super) fn hear_peers(
        &mut self,
        coordination: &Coordination,
        peers: &[IpAddr],
        clock: Clock,
    ) {
        let mut actions = Vec::new();
        for &peer in peers {
            let Some(outlook) = coordination.outlook_of(peer, clock.now) else {
                actions.extend(self.agent.lose_peer(clock.now, peer));
                continue;
            };
            for (pool, testimony) in &outlook.clusters {
                let part = format!("pool.{pool}");
                let has_same_file = outlook.digests.get(&part) == coordination.digests.get(&part);
                actions.extend(
                    self.agent
                        .hear(clock.now, pool, (peer, has_same_file), testimony),
                );
            }
        }
        if !peers.is_empty() {
            self.handle_events(clock.now, []);
            self.add_actions(actions);
        }
    }
}
