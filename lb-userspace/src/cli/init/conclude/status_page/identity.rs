//! Finds the field with the ID of the cluster.

use lb_config::System;
use toml::Value;

use super::fields::Field;
use super::vocabulary::{CLUSTER_ID_KEY, PEER_KEY};

/// Returns the value for `identity.cluster`, if all nodes share such a field, and the system reads
/// another one.
pub(super) fn find(system: &System, fields: &[Field]) -> Option<Value> {
    // One node does not show what all nodes share.
    let shared = fields.iter().filter(|field| {
        field.values.len() > 1
            && !field.differs()
            && CLUSTER_ID_KEY.contains(&field.keys)
            && !PEER_KEY.contains(&field.keys)
    });
    let default = system.pool_default(&["identity", "cluster"]);
    let is_default = |field: &Field| default == Some(&place_of(field));
    // Two clusters can have the same name.
    let best = shared.min_by_key(|field| (!is_default(field), field.keys.ends_with("name")))?;
    (!is_default(best)).then(|| place_of(best))
}

fn place_of(field: &Field) -> Value {
    match field.is_json() {
        true => field.place.name().into(),
        false => field.place.selector().into(),
    }
}
