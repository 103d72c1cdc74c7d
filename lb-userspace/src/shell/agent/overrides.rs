//! Saves the overrides in the run directory. They are saved before they take effect.

use std::io;
use std::path::Path;

use lb_config::{Overrides, ServerKey};
use lb_host::process::clock::current_time;
use lb_host::process::state_file;
use tracing::warn;

/// File name in the run directory.
pub(super) const FILE_NAME: &str = "overrides.json";

/// Loads the overrides of a previous agent, without checking them against the current
/// configuration. An invalid file is logged and renamed.
pub fn load(run_dir: &Path) -> Overrides {
    let mut overrides: Overrides = state_file::load(&run_dir.join(FILE_NAME));
    overrides.anchor(current_time());
    overrides
}

/// Replaces the file, or deletes it if there are no overrides.
///
/// # Errors
/// The file cannot be written.
pub fn save(run_dir: &Path, overrides: &Overrides) -> io::Result<()> {
    let path = run_dir.join(FILE_NAME);
    match overrides.is_empty() {
        true => state_file::remove(&path),
        false => state_file::save_or_overwrite(&path, overrides),
    }
}

/// Logs the overrides that were dropped, with the reason.
pub fn log_dropped(dropped: Vec<(ServerKey, String)>) {
    for ((pool, server), why) in dropped {
        warn!(%pool, %server, why, "dropped an override");
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use lb_api::Change;
    use lb_config::Config;

    use super::*;
    use crate::shell::fixtures::SMALLEST_CONFIG;

    #[test]
    fn the_next_agent_loads_saved_overrides() {
        let directory = tempfile::tempdir().unwrap();
        let config = Config::parse(SMALLEST_CONFIG).unwrap();
        assert!(load(directory.path()).is_empty());
        let mut overrides = Overrides::default();
        let change = Change::Weight {
            pool: "p".into(),
            server: "n1".into(),
            weight: 7,
        };
        let clock = current_time();
        overrides.apply_change(&config, change, clock).unwrap();
        save(directory.path(), &overrides).unwrap();
        assert_eq!(load(directory.path()), overrides);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        save(directory.path(), &Overrides::default()).unwrap();
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn an_invalid_file_is_renamed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        fs::write(&path, "[{").unwrap();
        assert!(load(directory.path()).is_empty());
        assert!(!path.exists());
        assert!(directory.path().join("overrides.json.bad").exists());
    }

    #[test]
    fn a_file_that_cannot_be_read_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        // A link to itself cannot be read. Mode 000 would not work, because root ignores it.
        std::os::unix::fs::symlink("overrides.json", &path).unwrap();
        assert!(load(directory.path()).is_empty());
        let backup = directory.path().join("overrides.json.bad");
        assert!(fs::symlink_metadata(&path).is_ok());
        assert!(fs::symlink_metadata(backup).is_ok());
    }
}
