//! The descriptor store of a service manager: it keeps the descriptors that an agent sends to
//! `NOTIFY_SOCKET`, and passes them to the next agent. See `sd_notify(3)` and `sd_listen_fds(3)`.

use std::fs::File;
use std::io::IoSliceMut;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use anyhow::{Context as _, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

use super::{FIRST_PASSED, give_to_user, pass_descriptors, settings};

/// The kernel's limit of descriptors in one message, `SCM_MAX_FD`.
const DESCRIPTORS_PER_MESSAGE: usize = 253;
/// Time after which the thread of a dropped store ends.
const POLL_TIMEOUT: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};

/// A running store. Dropping it closes the descriptors.
#[derive(Debug)]
pub struct DescriptorStore {
    path: PathBuf,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    socket: UnixDatagram,
    /// `FileDescriptorStoreMax` of `lb.service`.
    capacity: usize,
    /// The descriptors with their names.
    stored: Mutex<Vec<(String, OwnedFd)>>,
}

impl DescriptorStore {
    /// Listens for notifications on `path`.
    pub fn start(path: &Path) -> Result<Self> {
        let socket = UnixDatagram::bind(path)
            .with_context(|| format!("cannot listen on {}", path.display()))?;
        give_to_user(path)?;
        let capacity = settings("FileDescriptorStoreMax").last();
        let shared = Arc::new(Shared {
            socket,
            capacity: capacity.map_or(Ok(0), str::parse)?,
            stored: Mutex::default(),
        });
        let weak = Arc::downgrade(&shared);
        // The socket's queue is short, so the agent would block without a reader.
        thread::spawn(move || {
            while let Some(shared) = weak.upgrade() {
                let mut socket = [PollFd::new(&shared.socket, PollFlags::IN)];
                let _ = poll(&mut socket, Some(&POLL_TIMEOUT));
                drop(shared.receive_all());
            }
        });
        Ok(Self {
            path: path.to_owned(),
            shared,
        })
    }

    /// Returns the number of stored descriptors.
    pub fn count(&self) -> usize {
        self.shared.receive_all().len()
    }

    /// Returns a command that runs `program` with the stored descriptors. As in systemd, the store
    /// keeps its copies until the program removes them.
    pub fn command(&self, program: &Path) -> Result<Command> {
        let stored = self.shared.receive_all();
        if stored.is_empty() {
            let mut command = Command::new(program);
            command.env("NOTIFY_SOCKET", &self.path);
            return Ok(command);
        }
        // A shell sets `LISTEN_PID`, which is unknown before the fork. The shell gets the program as
        // a descriptor, because the agent's user may have no access to the program's directory.
        let program = File::open(program)?;
        let program_number = FIRST_PASSED as usize + stored.len();
        let script = format!(r#"LISTEN_PID=$$ exec /proc/self/fd/{program_number} "$@""#);
        let (names, mut descriptors): (Vec<_>, Vec<_>) = stored
            .iter()
            .map(|(name, fd)| (name.as_str(), fd.as_fd()))
            .unzip();
        descriptors.push(program.as_fd());
        let mut command = Command::new("sh");
        command.args(["-c", &script, "lb"]);
        command.env("NOTIFY_SOCKET", &self.path);
        command.env("LISTEN_FDS", names.len().to_string());
        command.env("LISTEN_FDNAMES", names.join(":"));
        pass_descriptors(&mut command, &descriptors)?;
        Ok(command)
    }
}

impl Shared {
    /// Processes all messages that have arrived, and returns the content of the store.
    fn receive_all(&self) -> MutexGuard<'_, Vec<(String, OwnedFd)>> {
        let mut stored = self.stored.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some((text, descriptors)) = self.receive() {
            let has_line = |wanted| text.lines().any(|line| line == wanted);
            let name = text.lines().find_map(|line| line.strip_prefix("FDNAME="));
            if has_line("FDSTOREREMOVE=1") {
                stored.retain(|(stored_name, _)| Some(stored_name.as_str()) != name);
            } else if has_line("FDSTORE=1") {
                let name = name.filter(|name| is_valid_name(name)).unwrap_or("stored");
                stored.extend(descriptors.into_iter().map(|fd| (name.to_owned(), fd)));
                stored.truncate(self.capacity);
            }
        }
        stored
    }

    /// Returns the text and the descriptors of the next message, if there is one.
    fn receive(&self) -> Option<(String, Vec<OwnedFd>)> {
        let mut text = [0; 4096];
        let mut space =
            [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_PER_MESSAGE))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        let buffers = &mut [IoSliceMut::new(&mut text)];
        let length = recvmsg(&self.socket, buffers, &mut control, flags)
            .ok()?
            .bytes;
        let mut descriptors = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(received) = message {
                descriptors.extend(received);
            }
        }
        let text = String::from_utf8_lossy(&text[..length]).into_owned();
        Some((text, descriptors))
    }
}

/// Returns false for the names that systemd ignores.
fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte| (b' '..=b'~').contains(&byte) && byte != b':';
    name.len() <= 255 && name.bytes().all(is_allowed)
}
