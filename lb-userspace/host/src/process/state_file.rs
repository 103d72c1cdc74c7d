//! Files with state for the next agent. They are replaced atomically.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing::{error, warn};

/// Reads the file at `path`. Returns the default value if it does not exist. An invalid or
/// unreadable file is logged and kept under another name, because the next [`save`] would overwrite
/// it.
pub fn load<T: DeserializeOwned + Default>(path: &Path) -> T {
    let (shown, backup) = (path.display(), path.with_extension("json.bad"));
    let kept = backup.display();
    let result = match fs::read(path).map(|bytes| serde_json::from_slice(&bytes)) {
        Ok(Ok(value)) => return value,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return T::default(),
        Ok(Err(error)) => {
            error!(path = %shown, %error, %kept, "the saved state is not valid, starting without it");
            fs::rename(path, &backup)
        }
        Err(error) => {
            error!(path = %shown, %error, %kept, "cannot read the saved state, starting without it");
            // Leave the file under its original name, too: the next agent may be able to read the
            // file.
            remove(&backup).and_then(|()| fs::hard_link(path, &backup))
        }
    };
    if let Err(error) = result {
        warn!(path = %shown, %error, "cannot keep a copy of the file");
    }
    T::default()
}

/// Replaces the file atomically.
///
/// # Errors
/// The file cannot be written. The old file is unchanged.
pub fn save(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let json = serde_json::to_vec_pretty(value).map_err(io::Error::other)?;
    replace(path, &json, 0o666)
}

/// Like [`save`], for content that only the agent's user may read.
///
/// # Errors
/// The file cannot be written. The old file is unchanged.
pub fn save_secret(path: &Path, content: &[u8]) -> io::Result<()> {
    replace(path, content, 0o600)
}

fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let new = path.with_added_extension("new");
    let replace = || {
        let mut options = File::options();
        let options = options.write(true).create(true).truncate(true).mode(mode);
        let mut file = options.open(&new)?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(&new, path)
    };
    // An incomplete file would use space that may be scarce.
    replace().inspect_err(|_| drop(remove(&new)))?;
    match path.parent() {
        Some(directory) => File::open(directory)?.sync_all(),
        None => Ok(()),
    }
}

/// Like [`save`], but if that fails, for example on a full file system, overwrites the old file if
/// the new content fits into it. This needs no free space, so an operator can always remove a pause
/// or an override.
///
/// # Errors
/// The file cannot be written in either way.
pub fn save_or_overwrite(path: &Path, value: &impl Serialize) -> io::Result<()> {
    save(path, value).or_else(|error| overwrite(path, value).map_err(|_| error))
}

fn overwrite(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let mut json = serde_json::to_vec(value).map_err(io::Error::other)?;
    let mut file = File::options().write(true).open(path)?;
    let length = file.metadata()?.len() as usize;
    if json.len() > length {
        return Err(io::ErrorKind::StorageFull.into());
    }
    // With spaces up to the old length, a single write leaves valid JSON.
    json.resize(length, b' ');
    file.write_all(&json)?;
    file.sync_all()
}

/// Deletes the file if it exists.
///
/// # Errors
/// The file cannot be deleted.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}
