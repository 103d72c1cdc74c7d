//! Asks the kernel what remains in the queues of a TCP socket, and what has arrived, and limits its
//! retransmissions. `rustix` has none of these calls.

use std::os::fd::{AsFd, AsRawFd as _};
use std::time::Duration;

use lb_host::network::send_queue::is_sending;
use libc::{IPPROTO_TCP, TCP_INFO, c_int};

/// Returns true if bytes wait to be read or acknowledged, or if the connection has failed.
pub(super) fn has_queued_bytes(socket: impl AsFd) -> bool {
    rustix::io::ioctl_fionread(&socket) != Ok(0)
        || is_sending(&socket)
        || rustix::net::getpeername(socket).is_err()
}

/// What a socket has received, with or without data.
#[derive(Clone, Copy, Default)]
pub(super) struct Arrivals {
    /// Number of segments. It wraps around.
    pub(super) segments: u32,
    /// Time since the last acknowledgment.
    pub(super) since_ack: Duration,
    /// True if the other end has not answered a keepalive.
    pub(super) owes_answer: bool,
}

// The words of `struct tcp_info`, whose fields in `libc` depend on the C library.
const LAST_DATA_SENT: usize = 11;
const LAST_ACK_RECV: usize = 14;
const SEGS_IN: usize = 35;

fn tcp_info(socket: impl AsFd) -> [u32; SEGS_IN + 1] {
    let mut info = [0_u32; SEGS_IN + 1];
    let (socket, mut length) = (
        socket.as_fd().as_raw_fd(),
        size_of_val(&info) as libc::socklen_t,
    );
    let pointer = info.as_mut_ptr().cast();
    // SAFETY: the pointer and the length are those of `info`.
    unsafe { libc::getsockopt(socket, IPPROTO_TCP, TCP_INFO, pointer, &raw mut length) };
    info
}

/// Returns the time since bytes last left the send buffer, or `None` in a sandbox without counters.
pub(super) fn since_last_data(socket: impl AsFd) -> Option<Duration> {
    let info = tcp_info(socket);
    (info[SEGS_IN] > 0).then(|| Duration::from_millis(info[LAST_DATA_SENT].into()))
}

/// Returns what a socket has received. A sandbox without these counters reports nothing.
pub(super) fn arrivals(socket: impl AsFd) -> Arrivals {
    let info = tcp_info(socket);
    let [_state, _ca_state, _retransmits, probes] = info[0].to_ne_bytes();
    Arrivals {
        segments: info[SEGS_IN],
        since_ack: Duration::from_millis(info[LAST_ACK_RECV].into()),
        owes_answer: probes > 0,
    }
}

/// An option of Linux 6.15, which `libc` lacks.
const TCP_RTO_MAX_MS: c_int = 44;

/// Returns the longest time between two retransmissions, if the kernel has this option.
pub(super) fn retransmission_max(socket: impl AsFd) -> Option<Duration> {
    let (socket, mut ms) = (socket.as_fd().as_raw_fd(), 0_u32);
    let (pointer, mut length) = ((&raw mut ms).cast(), size_of::<u32>() as libc::socklen_t);
    // SAFETY: the pointer and the length are those of `ms`.
    unsafe {
        libc::getsockopt(
            socket,
            IPPROTO_TCP,
            TCP_RTO_MAX_MS,
            pointer,
            &raw mut length,
        )
    };
    (ms > 0).then(|| Duration::from_millis(ms.into()))
}

/// Sets the longest time between two retransmissions; no-op if the kernel lacks this option.
pub(super) fn set_retransmission_max(socket: impl AsFd, time: Duration) {
    let (socket, ms) = (socket.as_fd().as_raw_fd(), time.as_millis() as u32);
    let (pointer, length) = ((&raw const ms).cast(), size_of::<u32>() as libc::socklen_t);
    // SAFETY: the pointer and the length are those of `ms`.
    unsafe { libc::setsockopt(socket, IPPROTO_TCP, TCP_RTO_MAX_MS, pointer, length) };
}
