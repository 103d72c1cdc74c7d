//! Sends frames directly to a NIC, without the host's network stack: gratuitous ARP, neighbour
//! advertisements, and the segments that reset connections.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, setsockopt, socket, sockopt::SendTimeout,
};
use nix::sys::time::TimeVal;

/// How long a send blocks if too many of this socket's frames are still in the NIC's queue: 50 ms.
const SEND_TIMEOUT: TimeVal = TimeVal::new(0, 50_000);
/// How long to keep retrying while the NIC's queue is full and no frame can be sent.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(100);
/// Pause before the next attempt if the frames of other programs have filled the queue.
const QUEUE_PAUSE: Duration = Duration::from_millis(1);

/// Maximum number of frames for a system call, to limit its memory.
const BATCH_MAX: usize = 256;

/// A frame to send.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The index of the NIC that the frame leaves by.
    pub ifindex: u32,
    /// The frame, which begins with the Ethernet header.
    pub bytes: Vec<u8>,
}

/// A socket that sends frames and receives none.
#[derive(Debug)]
pub struct FrameSocket(OwnedFd);

impl FrameSocket {
    /// Opens a packet socket.
    ///
    /// # Errors
    /// The system call fails, for example with EPERM without CAP_NET_RAW.
    pub fn open() -> io::Result<Self> {
        // Without a protocol, the socket receives nothing.
        let (family, flags) = (AddressFamily::Packet, SockFlag::SOCK_CLOEXEC);
        let socket = socket(family, SockType::Raw, flags, None)?;
        setsockopt(&socket, SendTimeout, &SEND_TIMEOUT)?;
        Ok(Self(socket))
    }

    /// Sends `frames` in their order. Waits for a short time if the queue of the NIC is full.
    ///
    /// # Errors
    /// Some frames could not be sent. Returns their number and the last error. The error for a
    /// missing NIC is only returned if there was no other kind of error.
    pub fn send(&self, mut frames: &[Frame]) -> Result<(), (usize, io::Error)> {
        let mut result = Ok(());
        let mut full_since: Option<Instant> = None;
        while !frames.is_empty() {
            match self.send_batch(frames) {
                Ok(sent) => {
                    frames = frames.get(sent..).unwrap_or_default();
                    full_since = None;
                }
                Err(error) => {
                    let is_full =
                        matches!(error.raw_os_error(), Some(libc::ENOBUFS | libc::EAGAIN));
                    if is_full
                        && full_since.get_or_insert_with(Instant::now).elapsed() < QUEUE_TIMEOUT
                    {
                        thread::sleep(QUEUE_PAUSE);
                        continue;
                    }
                    let skipped = if is_full { frames.len() } else { 1 };
                    result = Err(match result {
                        Err((unsent, previous)) if is_nic_missing(&error) => {
                            (unsent + skipped, previous)
                        }
                        Err((unsent, _)) => (unsent + skipped, error),
                        Ok(()) => (skipped, error),
                    });
                    frames = frames.get(skipped..).unwrap_or_default();
                }
            }
        }
        result
    }

    /// Sends frames from the start of `frames` with one system call. Returns how many were sent,
    /// which is at least 1.
    ///
    /// # Errors
    /// The first frame was not sent.
    fn send_batch(&self, frames: &[Frame]) -> io::Result<usize> {
        let frames = frames.get(..BATCH_MAX).unwrap_or(frames);
        let mut addresses: Vec<libc::sockaddr_ll> = frames.iter().map(address).collect();
        let mut buffers: Vec<libc::iovec> = frames.iter().map(buffer).collect();
        let parts = addresses.iter_mut().zip(&mut buffers);
        let mut messages: Vec<libc::mmsghdr> = parts
            .map(|(address, buffer)| {
                // SAFETY: a `mmsghdr` of zeros is valid.
                let mut message: libc::mmsghdr = unsafe { std::mem::zeroed() };
                message.msg_hdr.msg_name = std::ptr::from_mut(address).cast();
                message.msg_hdr.msg_namelen = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
                message.msg_hdr.msg_iov = buffer;
                message.msg_hdr.msg_iovlen = 1;
                message
            })
            .collect();
        // SAFETY: each message points to an address and a buffer in the vectors above, and the
        // buffer to a live frame, which the kernel only reads.
        let sent = unsafe {
            libc::sendmmsg(
                self.0.as_raw_fd(),
                messages.as_mut_ptr(),
                messages.len() as libc::c_uint,
                0,
            )
        };
        usize::try_from(sent).map_err(|_| io::Error::last_os_error())
    }
}

/// Returns true if a frame could not be sent because its NIC does not exist.
pub fn is_nic_missing(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::ENXIO)
}

/// Returns the address of the NIC that `frame` leaves by.
fn address(frame: &Frame) -> libc::sockaddr_ll {
    // SAFETY: a `sockaddr_ll` of zeros is valid.
    let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_ifindex = frame.ifindex as libc::c_int;
    address
}

/// Returns the location of the frame's bytes.
const fn buffer(frame: &Frame) -> libc::iovec {
    libc::iovec {
        iov_base: frame.bytes.as_ptr().cast_mut().cast(),
        iov_len: frame.bytes.len(),
    }
}
