//! The features that this copy of the program was loaded with.

pub use lb_common::tables::features::FeatureSet;

use crate::kernel;

/// The agent sets this before it loads the program.
#[unsafe(no_mangle)]
static LOADED_FEATURES: FeatureSet = FeatureSet::ALL;

/// Takes the place of the global functions of other features. The agent redirects their calls, which
/// never run, so that they are not even part of the program that the verifier gets.
#[unsafe(no_mangle)]
extern "C" fn unused_function() -> u64 {
    0
}

/// Returns true if the program has this `feature`. The verifier knows the answer, and removes the
/// code for the other case.
#[inline(always)]
pub fn has(feature: FeatureSet) -> bool {
    kernel::setting(&LOADED_FEATURES).contains(feature)
}
