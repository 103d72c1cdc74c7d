//! The Unix socket of the admin API. An existing socket is only replaced if no agent uses it.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lb_host::process::state_files;
use tokio::net::UnixListener;
use tokio::time::sleep;
use tracing::warn;

/// Time between two checks whether the socket still exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Read and write access for owner and group. The socket has root's group until an operator changes
/// it.
const MODE: u32 = 0o660;

/// Reason why the admin socket could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another agent uses the socket.
    #[error("another agent uses {}; stop it, or set another --run-dir", path.display())]
    InUse {
        /// Path of the socket.
        path: PathBuf,
    },
    /// Another kind of file has this name.
    #[error("{} is not a socket; remove it, or set another --run-dir", path.display())]
    NotASocket {
        /// Path of the file.
        path: PathBuf,
    },
    /// The operating system returned an error.
    #[error(
        "cannot open the admin socket {}; run lb as root, or set another --run-dir (hook = \"none\" \
         needs no other privileges)",
        path.display()
    )]
    Io {
        /// Path of the socket.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
}

/// The listening socket. Its file is deleted when this is dropped.
#[derive(Debug)]
pub struct Socket {
    listener: UnixListener,
    file: SocketFile,
}

impl Socket {
    /// Listens on `path`. Creates its directory if it does not exist.
    ///
    /// The socket is created under another name and renamed after its mode is set, so it never has
    /// the wrong mode. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// Another agent uses the socket, another kind of file has its name, or the operating system
    /// returned an error.
    pub fn bind(path: &Path) -> Result<Self, BindError> {
        let failed = |source| BindError::Io {
            path: path.to_owned(),
            source,
        };
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory).map_err(failed)?;
        }
        check_unused(path)?;
        let temporary_path = path.with_extension(format!("{}.new", std::process::id()));
        state_files::remove(&temporary_path).map_err(failed)?;
        let listener = UnixListener::bind(&temporary_path).map_err(failed)?;
        let result = fs::set_permissions(&temporary_path, Permissions::from_mode(MODE))
            .and_then(|()| fs::rename(&temporary_path, path))
            .and_then(|()| SocketFile::new(path));
        match result {
            Ok(file) => Ok(Self { listener, file }),
            Err(error) => {
                // Ignore a second error, and return the first one.
                let _ = fs::remove_file(&temporary_path);
                Err(failed(error))
            }
        }
    }

    pub(crate) fn into_parts(self) -> (UnixListener, SocketFile) {
        (self.listener, self.file)
    }
}

/// Returns an error if a server listens on `path` or if it is not a socket.
fn check_unused(path: &Path) -> Result<(), BindError> {
    let path = path.to_owned();
    let found = fs::symlink_metadata(&path);
    if found.is_ok_and(|file| !file.file_type().is_socket()) {
        return Err(BindError::NotASocket { path });
    }
    match net::UnixStream::connect(&path) {
        Ok(_) => Err(BindError::InUse { path }),
        // No process listens on it: a previous agent was killed.
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(BindError::Io { path, source }),
    }
}

/// The file of the socket. It is deleted when this value is dropped, unless another agent has
/// replaced it.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    device: u64,
    inode: u64,
}

impl SocketFile {
    fn new(path: &Path) -> io::Result<Self> {
        let metadata = fs::symlink_metadata(path)?;
        Ok(Self {
            path: path.to_owned(),
            device: metadata.dev(),
            inode: metadata.ino(),
        })
    }

    /// Waits until the file no longer exists.
    pub(super) async fn wait_until_deleted(&self) {
        let is_missing = |error: io::Error| error.kind() == io::ErrorKind::NotFound;
        while !fs::symlink_metadata(&self.path).is_err_and(is_missing) {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Creates the socket again, and retries until that succeeds.
    pub(super) async fn create_again(self) -> Socket {
        let socket = self.path.clone();
        // Drop this value now. The new file may get the same inode, so a later drop could delete
        // it.
        drop(self);
        let path = socket.display();
        let mut has_failed = false;
        loop {
            match Socket::bind(&socket) {
                Ok(socket) => {
                    warn!(%path, "the admin socket was deleted, and is created again");
                    return socket;
                }
                Err(error) if !has_failed => {
                    has_failed = true;
                    let error = format!("{:#}", anyhow::Error::from(error));
                    warn!(%path, error, "the admin socket was deleted");
                }
                Err(_) => {}
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let Ok(metadata) = fs::symlink_metadata(&self.path) else {
            return;
        };
        if (metadata.dev(), metadata.ino()) == (self.device, self.inode) {
            // An error means that the file is already gone.
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[tokio::test]
    async fn owner_and_group_have_access() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/lb.sock");
        let socket = Socket::bind(&path).unwrap();
        assert_eq!(mode(&path), 0o660);
        drop(socket);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn the_socket_of_a_dead_agent_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lb.sock");
        drop(net::UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        let _socket = Socket::bind(&path).unwrap();
        assert!(net::UnixStream::connect(&path).is_ok());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn the_socket_of_a_live_agent_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lb.sock");
        let first = Socket::bind(&path).unwrap();
        let error = Socket::bind(&path).unwrap_err();
        assert!(matches!(error, BindError::InUse { .. }), "{error}");
        assert!(net::UnixStream::connect(&path).is_ok());
        drop(first);
        assert!(Socket::bind(&path).is_ok());
    }

    #[tokio::test]
    async fn another_file_of_that_name_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lb.sock");
        fs::write(&path, "precious").unwrap();
        let error = Socket::bind(&path).unwrap_err();
        assert!(matches!(error, BindError::NotASocket { .. }), "{error}");
        assert_eq!(fs::read_to_string(&path).unwrap(), "precious");
    }

    #[tokio::test]
    async fn a_socket_that_another_agent_took_over_is_not_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lb.sock");
        let first = Socket::bind(&path).unwrap();
        fs::remove_file(&path).unwrap();
        let _second = Socket::bind(&path).unwrap();
        drop(first);
        assert!(net::UnixStream::connect(&path).is_ok());
    }
}
