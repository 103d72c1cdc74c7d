//! Finds settings that may suit the service. A wrong one would stop its clients, so they become comments.

use toml::Value;

use super::fields::Field;
use super::passes_any_path;
use super::vocabulary::CLUSTER_ID_KEY;
use crate::cli::init::ask::Pages;
use crate::cli::init::plan::Offers;

/// The usual paths for readiness. Those for health come last, because some only show that a process runs.
pub(super) const READINESS_PATHS: [&str; 5] =
    ["/readyz", "/ready", "/health/ready", "/health", "/healthz"];

pub(super) fn find(pages: &Pages, fields: &[Field]) -> Offers {
    // One node does not show what all nodes share.
    if pages.answers.len() < 2 {
        return Offers::default();
    }
    Offers {
        readiness_path: readiness_path(pages),
        cluster_id: fields.iter().find_map(cluster_id),
    }
}

fn readiness_path(pages: &Pages) -> Option<&'static str> {
    if passes_any_path(pages) {
        return None;
    }
    let is_passed = |path: &&str| pages.answers.iter().all(|answer| answer.passes(path));
    READINESS_PATHS.into_iter().find(is_passed)
}

/// Returns the value for `identity.cluster`, if the field seems to have the ID of the cluster.
fn cluster_id(field: &Field) -> Option<Value> {
    if field.differs() || !CLUSTER_ID_KEY.contains(&field.keys) {
        return None;
    }
    if field.is_json() {
        return Some(field.place.name().into());
    }
    Some(field.place.selector().into())
}
