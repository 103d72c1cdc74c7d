//! Finds settings that may suit the service. A wrong one would stop its clients, so they become comments.

use super::passes_any_path;
use crate::cli::init::ask::Pages;
use crate::cli::init::plan::Offers;

/// The usual paths for readiness. Those for health come last, because some only show that a process runs.
pub(super) const READINESS_PATHS: [&str; 5] =
    ["/readyz", "/ready", "/health/ready", "/health", "/healthz"];

pub(super) fn find(pages: &Pages) -> Offers {
    // One node does not show what all nodes share.
    if pages.answers.len() < 2 {
        return Offers::default();
    }
    Offers {
        readiness_path: readiness_path(pages),
        ..Offers::default()
    }
}

fn readiness_path(pages: &Pages) -> Option<&'static str> {
    if passes_any_path(pages) {
        return None;
    }
    let is_passed = |path: &&str| pages.answers.iter().all(|answer| answer.passes(path));
    READINESS_PATHS.into_iter().find(is_passed)
}
