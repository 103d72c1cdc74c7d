//! Sends and receives raw frames, which bypass the kernel's network stack.

use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::io::Errno;
use rustix::net::addr::{SocketAddrArg, SocketAddrLen, SocketAddrOpaque};
use rustix::net::netdevice::name_to_index;
use rustix::net::{
    AddressFamily, MMsgHdr, RecvFlags, SendAncillaryBuffer, SendFlags, SocketType, bind, recv,
    send, sendmmsg, socket,
};

use crate::lab::{NIC, Namespace};
use crate::rows::frame::MacAddress;
use crate::wait::wait_uninterrupted;

/// ETH_P_ALL: frames of all protocols are received.
const ALL_PROTOCOLS: u16 = 3;

/// Sends frames through an interface in a namespace.
#[derive(Debug)]
pub struct FrameSender(OwnedFd);

/// Linux's `sockaddr_ll` (see packet(7)).
#[repr(C)]
struct LinkAddress {
    family: u16,
    /// In network order. 0 disables reception.
    protocol: u16,
    interface: i32,
    unused: [u8; 12],
}

// SAFETY: a `LinkAddress` has the layout of `sockaddr_ll`, which is the address type of its family,
// and it lives until the call that borrows it returns.
unsafe impl SocketAddrArg for LinkAddress {
    unsafe fn with_sockaddr<R>(
        &self,
        f: impl FnOnce(*const SocketAddrOpaque, SocketAddrLen) -> R,
    ) -> R {
        f(
            std::ptr::from_ref(self).cast(),
            size_of::<Self>() as SocketAddrLen,
        )
    }
}

impl FrameSender {
    /// Opens a sender on the interface `link` in `namespace`. Use a port of the switch, because
    /// frames that are sent there arrive unchanged at the other end of the link. Frames that pass
    /// through the switch would be checked by the kernel, and some would be dropped.
    pub fn open(namespace: &Namespace, link: &str) -> Result<Self> {
        Ok(Self(open_socket(namespace, link, 0)?))
    }

    /// Sends a frame, including its Ethernet header. Retries for one second if the queue is full.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        let sent = wait_uninterrupted(Duration::from_secs(1), || {
            match send(&self.0, frame, SendFlags::empty()) {
                Err(Errno::NOBUFS) => None,
                outcome => Some(outcome.map(drop)),
            }
        });
        Ok(sent.unwrap_or(Err(Errno::NOBUFS))?)
    }

    /// Sends several frames with one system call. Returns how many were sent, which may be less
    /// than all.
    pub fn send_many(&self, frames: &[impl AsRef<[u8]>]) -> io::Result<usize> {
        let parts: Vec<[IoSlice<'_>; 1]> = frames
            .iter()
            .map(|frame| [IoSlice::new(frame.as_ref())])
            .collect();
        let mut ancillary: Vec<SendAncillaryBuffer<'_, '_, '_>> = frames
            .iter()
            .map(|_| SendAncillaryBuffer::default())
            .collect();
        let mut messages: Vec<MMsgHdr<'_>> = parts
            .iter()
            .zip(&mut ancillary)
            .map(|(part, ancillary)| MMsgHdr::new(part, ancillary))
            .collect();
        match sendmmsg(&self.0, &mut messages, SendFlags::empty()) {
            Err(Errno::NOBUFS) => Ok(0),
            outcome => Ok(outcome?),
        }
    }
}

/// Receives the frames that pass an interface in a namespace, in both directions.
#[derive(Debug)]
pub struct FrameReceiver(OwnedFd);

impl FrameReceiver {
    /// Opens a receiver on the interface `link` in `namespace`.
    pub fn open(namespace: &Namespace, link: &str) -> Result<Self> {
        Ok(Self(open_socket(namespace, link, ALL_PROTOCOLS)?))
    }

    /// Returns the next frame. The kernel has removed the VLAN tag of frames that arrive, but not of
    /// frames that another packet socket sends.
    pub fn receive(&self) -> io::Result<Vec<u8>> {
        let mut frame = [0; 2048];
        let (length, _) = recv(&self.0, &mut frame[..], RecvFlags::empty())?;
        Ok(frame[..length].to_vec())
    }
}

fn open_socket(namespace: &Namespace, link: &str, protocol: u16) -> Result<OwnedFd> {
    namespace
        .enter(|| -> io::Result<OwnedFd> {
            let socket = socket(AddressFamily::PACKET, SocketType::RAW, None)?;
            let interface = name_to_index(&socket, link)?;
            let address = LinkAddress {
                family: AddressFamily::PACKET.as_raw(),
                protocol: protocol.to_be(),
                interface: i32::try_from(interface).map_err(io::Error::other)?,
                unused: [0; 12],
            };
            bind(&socket, &address)?;
            Ok(socket)
        })
        .with_context(|| format!("cannot open a packet socket in {}", namespace.name()))
}

/// Returns the MAC address of the NIC in `namespace`.
pub fn mac_address(namespace: &Namespace) -> Result<MacAddress> {
    let output = Command::new("ip")
        .args(["-n", namespace.name(), "-oneline", "link", "show", NIC])
        .output()
        .context("cannot start `ip` (package iproute2)")?;
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut words = output.split_whitespace();
    words.find(|word| *word == "link/ether");
    let octets = words.next().unwrap_or_default().split(':');
    let octets: Vec<u8> = octets
        .filter_map(|octet| u8::from_str_radix(octet, 16).ok())
        .collect();
    let address = MacAddress::try_from(octets).ok();
    address.with_context(|| format!("no Ethernet address in {output:?}"))
}
