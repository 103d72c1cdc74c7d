//! Collects the segments that the agent sends to the ends of connections, and sends them.

use std::io;
use std::net::IpAddr;

use lb_common::tables::layout::bytes_of;
use lb_common::tables::target::{Hop, Mode, Target};
use lb_common::wire::eth::EthernetHeader;
use lb_common::wire::frame::Headers;
use lb_common::wire::network::NetworkHeader as _;
use lb_host::network::frame_socket::{Frame, FrameSocket, is_nic_missing};
use lb_host::network::routed_socket::RoutedSocket;
use tracing::debug;

use crate::tables::Family;

/// Segments to send.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    frames: Vec<Frame>,
    /// IP packets without a next hop, each with its destination.
    routed: Vec<(IpAddr, Vec<u8>)>,
}

impl Outbox {
    pub(super) const fn len(&self) -> usize {
        self.frames.len() + self.routed.len()
    }

    /// Adds a segment for this next hop. Without a next hop, the host's routes select one.
    pub(super) fn add<A: Family>(&mut self, hop: Option<Hop>, segment: &Headers<A::Header>) {
        match hop {
            Some(hop) => self.add_frame::<A>(hop, bytes_of(segment)),
            None => {
                let destination = segment.network.destination().into();
                self.routed.push((destination, bytes_of(segment).to_vec()));
            }
        }
    }

    /// Adds a segment that takes the path of a client's packets to the server of `target`.
    pub(super) fn add_for_server<A: Family>(
        &mut self,
        target: &Target<A>,
        segment: &Headers<A::Header>,
    ) {
        match target.mode() {
            Mode::Nat | Mode::Dsr => self.add::<A>(Some(target.hop), segment),
            Mode::Local => self.add::<A>(None, segment),
            Mode::Ipip => {
                let (protocol, inner) = (A::Header::ENCAPSULATION_PROTOCOL, bytes_of(segment));
                let length = inner.len() as u16;
                let outer = A::Header::new(target.tunnel_source, target.server, protocol, length);
                self.add_frame::<A>(target.hop, &[bytes_of(&outer), inner].concat());
            }
        }
    }

    /// Adds an IP packet for this next hop.
    pub(super) fn add_frame<A: Family>(&mut self, hop: Hop, packet: &[u8]) {
        let eth = EthernetHeader::new(hop, A::Header::ETHER_TYPE);
        self.frames.push(Frame {
            ifindex: hop.ifindex,
            bytes: [bytes_of(&eth), packet].concat(),
        });
    }
}

/// The sockets that send an [`Outbox`].
#[derive(Debug)]
pub(super) struct Sender {
    frames: FrameSocket,
    routed: RoutedSocket,
}

impl Sender {
    pub(super) fn new(frames: FrameSocket) -> io::Result<Self> {
        let routed = RoutedSocket::open()?;
        Ok(Self { frames, routed })
    }

    /// Sends all segments. Returns false if some of them could not be sent and it is worth trying
    /// again.
    pub(super) fn send(&self, outbox: &Outbox) -> bool {
        let mut is_done = true;
        // Routed packets come first: in `dsr` and `ipip` mode, the client must have its RST before
        // the server answers its probe.
        for (destination, packet) in &outbox.routed {
            if let Err(error) = self.routed.send(*destination, packet) {
                debug!(%destination, %error, "cannot send a segment");
                is_done &= error.kind() != io::ErrorKind::WouldBlock;
            }
        }
        if let Err((unsent, error)) = self.frames.send(&outbox.frames) {
            debug!(unsent, %error, "cannot send segments");
            // Another attempt cannot succeed if the NIC is missing: a recreated NIC has another
            // index.
            is_done &= is_nic_missing(&error);
        }
        is_done
    }
}
