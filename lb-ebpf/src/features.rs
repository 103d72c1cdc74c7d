//! The features that this copy of the program was loaded with.

pub use lb_common::tables::features::FeatureSet;

use crate::kernel;

/// The agent sets this before it loads the program.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".rodata")]
static LOADED_FEATURES: FeatureSet = FeatureSet::ALL;

/// Returns true if the program has this `feature`. The verifier knows the answer, and removes the
/// code for the other case.
#[inline(always)]
pub fn has(feature: FeatureSet) -> bool {
    kernel::setting(&LOADED_FEATURES).contains(feature)
}
