//! The run directory if the command line names none: `/run/lb`, or a private directory of a user
//! without access to it.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::{env, io};

use lb_shell::operator::admin::SOCKET_NAME;
use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::process::geteuid;

use super::Failure;

/// The run directory of the system's agent.
pub(super) const SYSTEM: &str = "/run/lb";

/// Returns the directory for `lb run`. Creates it if it is private.
///
/// # Errors
/// The private directory cannot be created, or other users have access to it.
pub(super) fn for_agent() -> Result<PathBuf, Failure> {
    let system = Path::new(SYSTEM);
    let existing = system.ancestors().find(|path| path.exists());
    if uses_system_socket() || existing.is_some_and(is_writable) {
        return Ok(system.to_owned());
    }
    let mut directories = private_directories();
    // If an agent was started in a session without XDG_RUNTIME_DIR, a second agent must find it.
    let index = directories.iter().position(|path| has_own_socket(path));
    let directory = directories.swap_remove(index.unwrap_or(0));
    match create_private(&directory) {
        Ok(()) => Ok(directory),
        Err(source) => Err(Failure::RunDirectory { directory, source }),
    }
}

/// Returns the state directory that belongs to a default run directory.
pub(super) fn state_dir_for(run_dir: &Path) -> PathBuf {
    if run_dir == Path::new(SYSTEM) {
        return "/var/lib/lb".into();
    }
    let below = |variable, path| Some(PathBuf::from(env::var_os(variable)?).join(path));
    let directories = [
        below("XDG_STATE_HOME", "lb"),
        below("HOME", ".local/state/lb"),
    ];
    // A system user has no home, and after `su`, the variables can be those of another user.
    let is_usable = |path: &PathBuf| {
        path.is_absolute()
            && path
                .ancestors()
                .find(|path| path.exists())
                .is_some_and(is_writable)
    };
    directories
        .into_iter()
        .flatten()
        .find(is_usable)
        .unwrap_or_else(|| run_dir.to_owned())
}

/// Returns the socket for all other commands: that of the system's agent if this user may use it,
/// or if the user has no agent.
pub(super) fn default_socket() -> PathBuf {
    let own = private_directories().into_iter();
    let mut own = own.filter(|_| !uses_system_socket());
    let directory = own.find(|path| has_own_socket(path));
    directory.unwrap_or_else(|| SYSTEM.into()).join(SOCKET_NAME)
}

/// Returns true if `socket` is in a private run directory of this user.
pub(super) fn is_private_socket(socket: &Path) -> bool {
    let directories = private_directories();
    directories.iter().any(|path| socket.parent() == Some(path))
}

/// Returns the socket of an agent that the caller of sudo has started without it. Root does not use
/// this socket by default, because that user controls its answers.
pub(super) fn socket_of_sudo_user() -> Option<PathBuf> {
    let user: u32 = env::var("SUDO_UID").ok()?.parse().ok()?;
    // sudo removes XDG_RUNTIME_DIR.
    let directories = [
        format!("/run/user/{user}/lb").into(),
        fallback_directory(user),
    ];
    let sockets = directories.map(|directory| directory.join(SOCKET_NAME));
    sockets.into_iter().find(|socket| socket.exists())
}

fn fallback_directory(user: u32) -> PathBuf {
    format!("/tmp/lb-{user}").into()
}

fn uses_system_socket() -> bool {
    geteuid().is_root() || is_writable(&Path::new(SYSTEM).join(SOCKET_NAME))
}

fn is_writable(path: &Path) -> bool {
    accessat(CWD, path, Access::WRITE_OK, AtFlags::EACCESS).is_ok()
}

/// Returns the possible private directories, the preferred one first. The last one does not depend
/// on the environment, which differs between the sessions of a user.
pub(super) fn private_directories() -> Vec<PathBuf> {
    let session = env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    // After `su`, the variable can name the directory of another user.
    let session = session.filter(|path| path.is_absolute() && is_private(path));
    let fallback = fallback_directory(geteuid().as_raw());
    let session = session.map(|path| path.join("lb"));
    session.into_iter().chain([fallback]).collect()
}

fn has_own_socket(directory: &Path) -> bool {
    is_private(directory) && directory.join(SOCKET_NAME).exists()
}

/// Returns true if only this user has access to `directory`. Any user can create a directory or a
/// symbolic link with the expected name in `/tmp`.
fn is_private(directory: &Path) -> bool {
    fs::symlink_metadata(directory).is_ok_and(|found| {
        found.is_dir() && found.uid() == geteuid().as_raw() && found.mode() & 0o077 == 0
    })
}

fn create_private(directory: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ if is_private(directory) => Ok(()),
        _ => Err(io::Error::other(
            "it is not a private directory of this user",
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn a_shared_directory_or_a_link_is_not_used() {
        let parent = tempfile::tempdir().unwrap();
        let (directory, link) = (parent.path().join("lb"), parent.path().join("link"));
        create_private(&directory).unwrap();
        create_private(&directory).unwrap();
        symlink(&directory, &link).unwrap();
        assert!(create_private(&link).is_err());
        fs::write(directory.join(SOCKET_NAME), "").unwrap();
        assert!(has_own_socket(&directory) && !has_own_socket(&link));
        fs::set_permissions(&directory, Permissions::from_mode(0o770)).unwrap();
        assert!(create_private(&directory).is_err() && !has_own_socket(&directory));
    }
}
