//! Reads the packets of waiting connections that the kernel program reports.

use std::io;
use std::net::{IpAddr, SocketAddr};

use anyhow::Context as _;
use aya::maps::perf::{PerfEvent, PerfEventArrayBuffer};
use aya::maps::{MapData, PerfEventArray};
use aya::util::online_cpus;
use futures_util::future::select_all;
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

/// Size of the buffer of a CPU in pages: room for about 2500 packets.
const PAGES: usize = 64;

/// Offset of a VLAN tag in a frame: it follows the two Ethernet addresses.
const VLAN_OFFSET: usize = 12;

/// One buffer for each CPU.
pub(super) struct PacketBuffers(Vec<AsyncFd<PerfEventArrayBuffer<MapData>>>);

impl PacketBuffers {
    /// Creates the buffers. From now on, the kernel program writes to them.
    pub(super) fn open(map: &mut PerfEventArray<MapData>) -> anyhow::Result<Self> {
        let cpus = online_cpus().map_err(|(path, error)| {
            anyhow::Error::new(error).context(format!("cannot read {path}"))
        })?;
        let buffers = cpus.into_iter().map(|cpu| {
            let buffer = map.open(cpu, Some(PAGES));
            let buffer = buffer.context("cannot create a buffer for waiting connections")?;
            // SAFETY: the buffer owns its file descriptor, always returns the same one, and lives
            // as long as the `AsyncFd`.
            let buffer = unsafe { AsyncFd::register_with_interest(buffer, Interest::READABLE) };
            buffer.map_err(|error| anyhow::Error::new(error.into_parts().1))
        });
        Ok(Self(buffers.collect::<anyhow::Result<_>>()?))
    }

    /// Waits until a buffer has packets. Returns its index.
    pub(super) async fn wait(&self) -> io::Result<usize> {
        let readable = self.0.iter().map(|buffer| Box::pin(buffer.readable()));
        let (ready, index, _) = select_all(readable).await;
        ready?.clear_ready();
        Ok(index)
    }

    /// Reads all packets in the buffer with this index.
    pub(super) fn read(&mut self, index: usize, mut add: impl FnMut(WaitingPacket)) {
        let Some(buffer) = self.0.get_mut(index) else {
            return;
        };
        buffer.get_mut().for_each(|event| {
            // If packets were lost, their clients send them again.
            if let PerfEvent::Sample { head, tail } = event
                && let Some(packet) = parse(&[head, tail].concat())
            {
                add(packet);
            }
        });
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
