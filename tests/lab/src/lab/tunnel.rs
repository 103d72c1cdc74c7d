//! A link without Ethernet frames between two hosts, like that of WireGuard or OpenVPN: two TUN
//! devices, and a thread that copies the packets between them.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, Result, ensure};
use rustix::event::{PollFd, PollFlags, poll};

use super::address::Family;
use super::{Namespace, ip, wiring};

/// Larger than the MTU of a TUN device.
const PACKET_MAX: usize = 2048;

/// A tunnel. Dropping it removes both devices.
#[derive(Debug)]
pub struct Tunnel {
    /// Closing this socket ends the thread.
    stop: Option<UnixStream>,
    thread: Option<JoinHandle<io::Result<()>>>,
}

impl Tunnel {
    /// Creates the device `name` on both hosts, with these addresses of one network.
    pub fn connect(name: &str, ends: [(&Namespace, IpAddr); 2]) -> Result<Self> {
        let [first, second] = ends.map(|(host, address)| -> Result<File> {
            let device = host.enter(|| create_device(name));
            let device = device.with_context(|| format!("cannot create {name}"))?;
            let length = Family::of(address).prefix_length();
            let add_address = wiring::add_address(address, length, name);
            ip::batch(host.name(), &[add_address, format!("link set {name} up")])?;
            Ok(device)
        });
        let devices = [first?, second?];
        let (stop, stopped) = UnixStream::pair()?;
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread::spawn(move || copy_packets(&devices, &stopped))),
        })
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Creates a TUN device in the calling thread's namespace. It exists until the file is closed.
fn create_device(name: &str) -> Result<File> {
    ensure!(name.len() < libc::IFNAMSIZ, "the name is too long");
    let file = File::options()
        .read(true)
        .write(true)
        .open("/dev/net/tun")?;
    // The name and the flags are the first fields of `struct ifreq`.
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI) as u16;
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the kernel reads and writes one `struct ifreq`, which is the size of `request`.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) } < 0 {
        return Err(io::Error::last_os_error().into());
    }
    Ok(file)
}

/// Writes the packets of each device to the other device, until the peer of `stopped` is closed.
fn copy_packets([first, second]: &[File; 2], stopped: &UnixStream) -> io::Result<()> {
    let mut packet = [0; PACKET_MAX];
    loop {
        let mut files = [
            PollFd::new(first, PollFlags::IN),
            PollFd::new(second, PollFlags::IN),
            PollFd::new(stopped, PollFlags::IN),
        ];
        rustix::io::retry_on_intr(|| poll(&mut files, None))?;
        let [from_first, from_second, is_stopped] = files.map(|file| !file.revents().is_empty());
        if is_stopped {
            return Ok(());
        }
        for (is_ready, mut from, mut to) in
            [(from_first, first, second), (from_second, second, first)]
        {
            if is_ready {
                let length = from.read(&mut packet)?;
                to.write_all(&packet[..length])?;
            }
        }
    }
}
