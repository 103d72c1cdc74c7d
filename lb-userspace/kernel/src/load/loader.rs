//! Creates aya's loader.

use aya::{EbpfLoader, VerifierLogLevel};

/// Returns a loader that leaves the variables as they are in the object.
pub(super) fn new_loader<'a>() -> EbpfLoader<'a> {
    let mut loader = EbpfLoader::new();
    // The full log of a rejected program is many megabytes long, and the verifier needs minutes to
    // write it.
    loader.verifier_log_level(VerifierLogLevel::STATS);
    loader
}
