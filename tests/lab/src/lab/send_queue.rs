//! The send queue of a TCP socket.

use std::net::TcpStream;
use std::os::fd::AsRawFd as _;

/// Returns the number of bytes that the other end has not acknowledged. A FIN counts as one byte.
pub fn unacknowledged_bytes(socket: &TcpStream) -> u32 {
    let mut length = 0_u32;
    // SAFETY: this request writes one `int`.
    unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut length) };
    length
}
