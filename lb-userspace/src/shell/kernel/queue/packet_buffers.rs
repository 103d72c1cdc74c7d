//! Reads the packets of waiting connections that the kernel program reports.

use std::io;
use std::net::{IpAddr, SocketAddr};

use aya::maps::{MapData, RingBuf};
use lb_common::packet::emit::ack_probe;
use lb_common::tables::layout::{bytes_of, read_from};
use lb_common::tables::queue::QueuedFrame;
use lb_common::wire::addr::{Address, Ipv4, Ipv6};
use lb_common::wire::eth::{EthernetHeader, VlanTag};
use lb_common::wire::frame::Headers;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::engine::queue::{Connection, WaitingPacket};
use crate::shell::kernel::tables::canonical_socket_address;

/// Maximum number of packets that are read at once, so that a flood does not delay the rounds.
const BATCH_MAX: usize = 256;

/// Offset of a VLAN tag in a frame: it follows the two Ethernet addresses.
const VLAN_OFFSET: usize = 12;

/// The ring buffer with the packets.
pub(super) struct PacketBuffer(AsyncFd<RingBuf<MapData>>);

impl PacketBuffer {
    /// Registers the ring buffer with the current runtime.
    pub(super) fn open(ring: RingBuf<MapData>) -> io::Result<Self> {
        // SAFETY: the ring buffer owns its file descriptor, always returns the same one, and lives
        // as long as the `AsyncFd`.
        let ring = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) };
        Ok(Self(ring.map_err(|error| error.into_parts().1)?))
    }

    /// Waits for packets, and returns them.
    pub(super) async fn read(&mut self) -> io::Result<Vec<WaitingPacket>> {
        let mut ready = self.0.readable_mut().await?;
        let mut packets = Vec::new();
        for _ in 0..BATCH_MAX {
            let Some(entry) = ready.get_inner_mut().next().map(|entry| parse(&entry)) else {
                ready.clear_ready();
                break;
            };
            packets.extend(entry);
        }
        Ok(packets)
    }
}

/// Parses an entry of QUEUED.
fn parse(entry: &[u8]) -> Option<WaitingPacket> {
    let QueuedFrame {
        ifindex,
        length,
        vlan_type,
        vlan_control,
    } = read_from(entry)?;
    let frame = entry
        .get(size_of::<QueuedFrame>()..)?
        .get(..length as usize)?;
    let (client, service) = addresses(frame)?;
    let mut frame = frame.to_vec();
    if vlan_type != 0 {
        let tag = [vlan_type.to_ne_bytes(), vlan_control.to_ne_bytes()];
        frame.splice(VLAN_OFFSET..VLAN_OFFSET, tag.concat());
    }
    Some(WaitingPacket {
        connection: Connection { client, service },
        ifindex,
        frame: frame.into(),
    })
}

/// Returns the source and the destination of the TCP packet in a frame.
fn addresses(frame: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    match ip_packet(frame)? {
        (EthernetHeader::IPV4, packet) => packet_addresses::<Ipv4>(packet),
        (EthernetHeader::IPV6, packet) => packet_addresses::<Ipv6>(packet),
        _ => None,
    }
}

/// Returns the Ethernet type and the payload of a frame.
fn ip_packet(frame: &[u8]) -> Option<(u16, &[u8])> {
    let mut ether_type = read_from::<EthernetHeader>(frame)?.ether_type;
    let mut packet = frame.get(EthernetHeader::LENGTH..)?;
    while VlanTag::follows(ether_type) {
        ether_type = read_from::<VlanTag>(packet)?.ether_type;
        packet = packet.get(VlanTag::LENGTH..)?;
    }
    Some((ether_type, packet))
}

/// Returns the IP packet in a frame, and its destination.
pub(super) fn packet_for_host(frame: &[u8]) -> Option<(IpAddr, &[u8])> {
    let (_, destination) = addresses(frame)?;
    let (_, packet) = ip_packet(frame)?;
    Some((destination.ip(), packet))
}

/// Returns an ACK with an invalid number as the answer to a SYN. This ACK makes the client repeat
/// its SYN at once.
pub(super) fn challenge_for(frame: &[u8]) -> Option<Vec<u8>> {
    let (ether_type, packet) = ip_packet(frame)?;
    let mut answer = frame.get(..frame.len() - packet.len())?.to_vec();
    let (destination, source) = answer.get_mut(..VLAN_OFFSET)?.split_at_mut(VLAN_OFFSET / 2);
    destination.swap_with_slice(source);
    match ether_type {
        EthernetHeader::IPV4 => answer.extend(bytes_of(&ack_for::<Ipv4>(packet)?)),
        EthernetHeader::IPV6 => answer.extend(bytes_of(&ack_for::<Ipv6>(packet)?)),
        _ => return None,
    }
    Some(answer)
}

fn ack_for<A: Address>(packet: &[u8]) -> Option<Headers<A::Header>> {
    let key = read_from::<Headers<A::Header>>(packet)?.key();
    Some(ack_probe(&key.reversed(), 0))
}

fn packet_addresses<A: Address>(packet: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    let key = read_from::<Headers<A::Header>>(packet)?.key();
    Some((
        canonical_socket_address(key.source.mapped(), key.source_port),
        canonical_socket_address(key.destination.mapped(), key.destination_port),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vlan_tag_is_put_back_into_the_frame() {
        let mut frame =
            vec![0; EthernetHeader::LENGTH + size_of::<Headers<<Ipv4 as Address>::Header>>()];
        frame[VLAN_OFFSET..EthernetHeader::LENGTH].copy_from_slice(&[8, 0]);
        let entry = |vlan_type: u16, vlan_control: u16| {
            let header = QueuedFrame {
                ifindex: 3,
                length: frame.len() as u32,
                vlan_type: vlan_type.to_be(),
                vlan_control: vlan_control.to_be(),
            };
            [bytes_of(&header), &frame].concat()
        };
        assert_eq!(*parse(&entry(0, 0)).unwrap().frame, frame);
        let tagged = parse(&entry(0x8100, 42)).unwrap();
        assert_eq!(tagged.frame[VLAN_OFFSET..][..6], [0x81, 0, 0, 42, 8, 0]);
        assert_eq!(addresses(&tagged.frame), addresses(&frame));
    }
}
