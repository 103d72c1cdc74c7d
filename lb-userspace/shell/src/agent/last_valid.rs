//! A copy of the last configuration file with which the agent has run.
//!
//! The kernel program outlives its agent. If the next agent could not start because of a typing
//! error, the program would send writes to the last leader for ever. So that agent uses the copy.

use lb_config::Config;
use lb_engine::balancer::StateFile;
use lb_host::process::state_files::StateFiles;
use lb_kernel::load::leftovers::Leftover;
use tracing::warn;

use crate::agent::options::{ConfigSource, RunOptions, ValidFile};

/// Returns the copy, if there is a reason to run with it: the previous agent has left its data
/// path, or the agent would notice the corrected file. Otherwise, a failed start tells the operator
/// more.
pub(super) async fn find(options: &RunOptions) -> Option<ValidFile> {
    let mut has_reason = options.watch_config;
    for leftover in Leftover::find_all(&options.bpffs).unwrap_or_default() {
        has_reason |= !leftover.is_in_other_namespace().await;
    }
    if !has_reason || matches!(options.source, ConfigSource::Text(_)) {
        return None;
    }
    let path = options.run_dir.join(StateFile::LastValid.name());
    let text = Config::read_text(&path).ok()?;
    options.parse(&path, text, |_| Vec::new()).ok()
}

/// Replaces the copy. An error is only logged.
pub(super) fn save(files: &StateFiles, options: &RunOptions, text: String) {
    // The text for a URL is not kept, because the user has not put its password into a file.
    let text = (!matches!(options.source, ConfigSource::Text(_))).then_some(text);
    if let Err(error) = files.save(StateFile::LastValid, text) {
        let path = files.path(StateFile::LastValid);
        warn!(path = %path.display(), %error, "cannot save a copy of the configuration file");
    }
}
