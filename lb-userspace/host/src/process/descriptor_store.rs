//! Keeps file descriptors for the next agent in the service manager's descriptor store
//! (`FileDescriptorStoreMax=` of systemd).
//!
//! systemd compares each new descriptor with all that it has, and thousands would block it for
//! seconds. So the descriptors are sent into a socket pair, where they stay until someone reads them,
//! and only the receiving socket is stored.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read as _, Seek as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use sd_notify::NotifyState;

/// The name of our descriptors in the store.
const NAME: &str = "proxy";

/// Maximum number of descriptors in one message (`SCM_MAX_FD`).
const BATCH: usize = 253;

/// True after [`take`] has closed the descriptors of the service manager. A start can have two attempts.
static IS_TAKEN: AtomicBool = AtomicBool::new(false);

/// Returns true if there is a service manager.
pub fn is_available() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Stores `descriptors` with their `description`.
///
/// # Errors
/// A system call failed. Nothing is stored then.
pub fn store(description: &[u8], descriptors: &[OwnedFd]) -> io::Result<()> {
    let receivers = pack(description, descriptors)?;
    let receivers: Vec<BorrowedFd<'_>> = receivers.iter().map(AsFd::as_fd).collect();
    // Without FDPOLL=0, systemd drops a socket whose other end is closed.
    let state = [
        NotifyState::FdStore,
        NotifyState::FdName(NAME),
        NotifyState::Custom("FDPOLL=0"),
    ];
    sd_notify::notify_with_fds(&state, &receivers)
}

/// Returns the description and the descriptors that the previous agent has stored, and removes them
/// from the store.
///
/// # Errors
/// A system call failed, or this process may not open so many files.
pub fn take() -> io::Result<Option<(Vec<u8>, Vec<OwnedFd>)>> {
    let passed = passed_receivers()?;
    IS_TAKEN.store(true, Ordering::Relaxed);
    let receivers: Vec<OwnedFd> = passed
        .into_iter()
        // SAFETY: the service manager has passed these descriptors, and nothing else uses them.
        .map(|raw| unsafe { OwnedFd::from_raw_fd(raw) })
        .collect();
    if receivers.is_empty() {
        return Ok(None);
    }
    sd_notify::notify(&[NotifyState::FdStoreRemove, NotifyState::FdName(NAME)])?;
    unpack(&receivers).map(Some)
}

/// Returns the description that [`take`] would return. It stays in the store, also for a later agent.
///
/// # Errors
/// A system call failed.
pub fn peek_description() -> io::Result<Option<Vec<u8>>> {
    for raw in passed_receivers()? {
        // SAFETY: the service manager has passed this descriptor, and `take` has not closed it.
        let receiver = unsafe { BorrowedFd::borrow_raw(raw) };
        // The description is the first descriptor of the message with the number 0.
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let (mut control, mut number) = (RecvAncillaryBuffer::new(&mut space), [0; 4]);
        let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        recvmsg(
            receiver,
            &mut [IoSliceMut::new(&mut number)],
            &mut control,
            flags,
        )?;
        if u32::from_le_bytes(number) == 0
            && let Some(RecvAncillaryMessage::ScmRights(mut batch)) = control.drain().next()
        {
            return batch.next().map(read_description).transpose();
        }
    }
    Ok(None)
}

/// Returns our descriptors among those that the service manager has passed, until they are taken.
fn passed_receivers() -> io::Result<Vec<RawFd>> {
    // Without any descriptor, there are no names either, which would be an error.
    if IS_TAKEN.load(Ordering::Relaxed) || sd_notify::listen_fds()?.len() == 0 {
        return Ok(Vec::new());
    }
    let ours = sd_notify::listen_fds_with_names()?.filter(|(_, name)| name == NAME);
    Ok(ours.map(|(raw, _)| raw).collect())
}

fn read_description(descriptor: OwnedFd) -> io::Result<Vec<u8>> {
    let (mut file, mut description) = (File::from(descriptor), Vec::new());
    file.rewind()?;
    file.read_to_end(&mut description)?;
    Ok(description)
}

/// Sends the description as a file, and then the descriptors. Returns the receiving sockets: one has
/// room for about 70,000 descriptors. The data of each message is its number.
fn pack(description: &[u8], descriptors: &[OwnedFd]) -> io::Result<Vec<OwnedFd>> {
    let mut file = File::from(memfd_create("lb-proxy", MemfdFlags::CLOEXEC)?);
    file.write_all(description)?;
    let all = std::iter::once(file.as_fd()).chain(descriptors.iter().map(AsFd::as_fd));
    let all: Vec<BorrowedFd<'_>> = all.collect();
    let (mut sender, receiver) = UnixDatagram::pair()?;
    let mut receivers = vec![receiver.into()];
    for (number, batch) in (0_u32..).zip(all.chunks(BATCH)) {
        let send = |sender: &UnixDatagram| {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(BATCH))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(batch));
            let data = number.to_le_bytes();
            sendmsg(
                sender,
                &[IoSlice::new(&data)],
                &mut control,
                SendFlags::DONTWAIT,
            )
        };
        match send(&sender) {
            Err(Errno::AGAIN) => {
                let (next_sender, receiver) = UnixDatagram::pair()?;
                sender = next_sender;
                receivers.push(receiver.into());
                send(&sender)?
            }
            result => result?,
        };
    }
    Ok(receivers)
}

/// The inverse of [`pack`]. The `receivers` may be in any order.
fn unpack(receivers: &[OwnedFd]) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    let mut batches = Vec::new();
    for receiver in receivers {
        loop {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(BATCH))];
            let (mut control, mut number) = (RecvAncillaryBuffer::new(&mut space), [0; 4]);
            let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
            match recvmsg(
                receiver,
                &mut [IoSliceMut::new(&mut number)],
                &mut control,
                flags,
            ) {
                Err(Errno::AGAIN) => break,
                Err(error) => return Err(error.into()),
                Ok(message) if message.flags.contains(ReturnFlags::CTRUNC) => {
                    return Err(Errno::MFILE.into());
                }
                Ok(_) => {}
            }
            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(batch) = message {
                    batches.push((u32::from_le_bytes(number), batch.collect::<Vec<_>>()));
                }
            }
        }
    }
    batches.sort_by_key(|(number, _)| *number);
    if !(0..)
        .zip(&batches)
        .all(|(expected, (number, _))| expected == *number)
    {
        return Err(io::Error::other(
            "the service manager has lost a part of them",
        ));
    }
    let mut all = batches.into_iter().flat_map(|(_, batch)| batch);
    let description = read_description(all.next().ok_or(io::ErrorKind::UnexpectedEof)?)?;
    Ok((description, all.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_of_several_messages_come_back_in_their_order() {
        let length = |descriptor: &OwnedFd| rustix::fs::fstat(descriptor).unwrap().st_size;
        let files = (0..=BATCH as u64).map(|length| {
            let file = File::from(memfd_create("test", MemfdFlags::CLOEXEC).unwrap());
            file.set_len(length).unwrap();
            OwnedFd::from(file)
        });
        let receivers = pack(b"text", &files.collect::<Vec<_>>()).unwrap();
        let (description, files) = unpack(&receivers).unwrap();
        assert_eq!(description, b"text");
        assert!(files.iter().map(length).eq(0..=BATCH as i64));
    }
}
