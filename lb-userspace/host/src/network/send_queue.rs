//! Asks the kernel whether a TCP socket still has bytes to send. `rustix` lacks this call.

use std::os::fd::{AsFd, AsRawFd as _};

/// Returns true if the other end has not acknowledged all bytes yet, and can still do so.
pub fn is_sending(socket: impl AsFd) -> bool {
    let mut length: libc::c_int = 0;
    // SAFETY: this request writes one `int`.
    unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::TIOCOUTQ, &raw mut length) };
    length > 0 && rustix::net::getpeername(socket).is_ok()
}
