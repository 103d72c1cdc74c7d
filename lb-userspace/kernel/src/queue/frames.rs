//! Parses and changes the frames of waiting connections.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use lb_common::packet::emit::{self, ChecksumForm};
use lb_common::tables::flow::FlowKey;
use lb_common::tables::layout::{bytes_of, read_from};
use lb_common::tables::queue::QueuedFrame;
use lb_common::wire::addr::{Address, Ipv4, Ipv6};
use lb_common::wire::checksum;
use lb_common::wire::eth::{EthernetHeader, VlanTag};
use lb_common::wire::frame::Headers;
use lb_common::wire::network::NetworkHeader as _;
use lb_engine::queue::{Connection, TimestampChange, WaitingPacket};

use crate::tables::canonical_socket_address;

/// Offset of a VLAN tag in a frame: it follows the two Ethernet addresses.
const VLAN_OFFSET: usize = 12;

// Kinds of TCP options.
const END: u8 = 0;
const NO_OPERATION: u8 = 1;
const TIMESTAMP: u8 = 8;

/// Length of the timestamp option: kind, length, value and echo.
const TIMESTAMP_LENGTH: usize = 10;
/// Position of the value in the timestamp option.
const TIMESTAMP_VALUE: Range<usize> = 2..6;

/// Calls a function with the address family and the IP packet of a frame.
macro_rules! with_family {
    ($frame:expr, $function:ident($($argument:expr),*)) => {
        match network_offset(&$frame)? {
            (EthernetHeader::IPV4, offset) => $function::<Ipv4>($($argument,)* offset),
            (EthernetHeader::IPV6, offset) => $function::<Ipv6>($($argument,)* offset),
            _ => None,
        }
    };
}

/// Returns the packet in a copy of a frame.
pub(super) fn waiting_packet(copy: &QueuedFrame) -> Option<WaitingPacket> {
    let mut frame = bytes_of(&copy.words).get(..copy.length as usize)?.to_vec();
    let connection = with_family!(frame, connection_at(&frame))?;
    if copy.vlan_type != 0 {
        let tag = [copy.vlan_type, copy.vlan_control].map(u16::to_ne_bytes);
        frame.splice(VLAN_OFFSET..VLAN_OFFSET, tag.concat());
    }
    let timestamp = with_family!(frame, find_timestamp(&frame));
    Some(WaitingPacket {
        connection,
        ifindex: copy.ifindex,
        timestamp: timestamp.map(|(_, value)| value),
        frame: frame.into(),
        is_rejected_silently: copy.is_rejected_silently != 0,
    })
}

/// Returns the connection of a client's packets.
pub(super) fn connection_of<A: Address>(key: &FlowKey<A>) -> Connection {
    Connection {
        client: canonical_socket_address(key.source.mapped(), key.source_port),
        service: canonical_socket_address(key.destination.mapped(), key.destination_port),
    }
}

/// Returns the IP packet in a frame, and its destination.
pub(super) fn packet_for_host(frame: &[u8]) -> Option<(IpAddr, &[u8])> {
    let destination: SocketAddr = with_family!(frame, connection_at(frame))?.service;
    Some((destination.ip(), frame.get(network_offset(frame)?.1..)?))
}

/// Returns the RST that answers a frame.
pub(super) fn reset_for(frame: &[u8]) -> Option<Vec<u8>> {
    with_family!(frame, reset_at(frame))
}

/// Changes the timestamp of a SYN. Returns `None` if the frame has none.
pub(super) fn change_timestamp(frame: &mut [u8], change: TimestampChange) -> Option<()> {
    with_family!(frame, change_timestamp_at(frame, change))
}

/// Returns the Ethernet type of a frame, and the offset of its IP packet.
fn network_offset(frame: &[u8]) -> Option<(u16, usize)> {
    let mut ether_type = read_from::<EthernetHeader>(frame)?.ether_type;
    let mut offset = EthernetHeader::LENGTH;
    while VlanTag::follows(ether_type) {
        ether_type = read_from::<VlanTag>(frame.get(offset..)?)?.ether_type;
        offset += VlanTag::LENGTH;
    }
    Some((ether_type, offset))
}

fn headers_at<A: Address>(frame: &[u8], network: usize) -> Option<Headers<A::Header>> {
    read_from(frame.get(network..)?)
}

fn connection_at<A: Address>(frame: &[u8], network: usize) -> Option<Connection> {
    Some(connection_of::<A>(&headers_at::<A>(frame, network)?.key()))
}

fn reset_at<A: Address>(frame: &[u8], network: usize) -> Option<Vec<u8>> {
    let mut headers = headers_at::<A>(frame, network)?;
    emit::reset::<A>(&mut headers, ChecksumForm::Complete);
    let mut answer = [frame.get(..network)?, bytes_of(&headers)].concat();
    answer.get_mut(..VLAN_OFFSET)?.rotate_left(VLAN_OFFSET / 2);
    Some(answer)
}

/// Returns the position of the TCP options in a frame.
fn options_range<A: Address>(headers: &Headers<A::Header>, network: usize) -> Range<usize> {
    let end = network + usize::from(A::Header::LENGTH + headers.tcp.length());
    network + Headers::<A::Header>::LENGTH..end
}

/// Returns the offset of the timestamp option in the frame of a SYN, and its value.
fn find_timestamp<A: Address>(frame: &[u8], network: usize) -> Option<(usize, u32)> {
    let headers = headers_at::<A>(frame, network)?;
    if !headers.tcp.flags.is_initial_syn() {
        return None;
    }
    let Range { mut start, end } = options_range::<A>(&headers, network);
    loop {
        start += match *frame.get(start..end)? {
            [] | [END, ..] => return None,
            [NO_OPERATION, ..] => 1,
            [TIMESTAMP, 10, a, b, c, d, _, _, _, _, ..] => {
                return Some((start, u32::from_be_bytes([a, b, c, d])));
            }
            [_, length @ 2..=u8::MAX, ..] => usize::from(length),
            _ => return None,
        };
    }
}

fn change_timestamp_at<A: Address>(
    frame: &mut [u8],
    change: TimestampChange,
    network: usize,
) -> Option<()> {
    let (offset, value) = find_timestamp::<A>(frame, network)?;
    let mut headers = headers_at::<A>(frame, network)?;
    let options = options_range::<A>(&headers, network);
    let before = checksum::sum(frame.get(options.clone())?);
    let option = frame.get_mut(offset..offset + TIMESTAMP_LENGTH)?;
    match change {
        TimestampChange::Keep => return Some(()),
        TimestampChange::Advance(by) => {
            let value = value.wrapping_add(by).to_be_bytes();
            option.get_mut(TIMESTAMP_VALUE)?.copy_from_slice(&value);
        }
        TimestampChange::Remove => option.fill(NO_OPERATION),
    }
    // A partial checksum does not cover the options.
    if !headers.has_partial_checksum() {
        let delta = checksum::sum(frame.get(options.clone())?).subtract(before);
        headers.tcp.checksum = checksum::update(headers.tcp.checksum, delta.fold());
        let place = frame.get_mut(network..options.start)?;
        place.copy_from_slice(bytes_of(&headers));
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use lb_common::wire::addr::Port;
    use lb_common::wire::network::TCP;
    use lb_common::wire::tcp::{TcpHeader, pseudo_sum};

    use super::*;

    type Ipv4Headers = Headers<<Ipv4 as Address>::Header>;

    const TCP_OFFSET: usize = EthernetHeader::LENGTH + 20;

    fn tcp_sum(frame: &[u8]) -> u16 {
        let segment = &frame[TCP_OFFSET..];
        let pseudo = pseudo_sum(Ipv4::default(), Ipv4::default(), segment.len() as u16);
        pseudo.add(checksum::sum(segment)).checksum()
    }

    fn syn(options: &[u8]) -> Vec<u8> {
        let key = FlowKey::<Ipv4> {
            source_port: Port::new(4000),
            ..FlowKey::default()
        };
        let mut headers: Ipv4Headers = emit::syn(&key);
        let length = size_of::<TcpHeader>() + options.len();
        headers.network =
            <Ipv4 as Address>::Header::new(key.source, key.destination, TCP, length as u16);
        (headers.tcp.data_offset, headers.tcp.checksum) = (length as u8 * 4, 0);
        let frame = |headers: &Ipv4Headers| {
            [&[0; VLAN_OFFSET][..], &[8, 0], bytes_of(headers), options].concat()
        };
        headers.tcp.checksum = tcp_sum(&frame(&headers));
        frame(&headers)
    }

    fn copy_of(frame: &[u8]) -> QueuedFrame {
        let mut bytes = frame.to_vec();
        bytes.resize(QueuedFrame::LENGTH_MAX, 0);
        QueuedFrame {
            length: frame.len() as u32,
            words: read_from(&bytes).unwrap(),
            ..read_from(&[0; size_of::<QueuedFrame>()]).unwrap()
        }
    }

    #[test]
    fn a_vlan_tag_is_put_back_into_the_frame() {
        let frame = syn(&[]);
        let plain = waiting_packet(&copy_of(&frame)).unwrap();
        assert_eq!(*plain.frame, frame);
        let copy = QueuedFrame {
            vlan_type: 0x8100_u16.to_be(),
            vlan_control: 42_u16.to_be(),
            ..copy_of(&frame)
        };
        let tagged = waiting_packet(&copy).unwrap();
        assert_eq!(tagged.frame[VLAN_OFFSET..][..6], [0x81, 0, 0, 42, 8, 0]);
        assert_eq!(tagged.connection, plain.connection);
    }

    #[test]
    fn a_timestamp_at_an_odd_offset_is_changed_with_the_checksum() {
        let timestamp = |frame: &[u8]| waiting_packet(&copy_of(frame)).unwrap().timestamp;
        let mut frame = syn(&[3, 3, 7, 8, 10, 0, 0, 0, 200, 0, 0, 0, 0, 1, 1, 1]);
        for (change, expected) in [
            (TimestampChange::Keep, Some(200)),
            (TimestampChange::Advance(5000), Some(5200)),
            (TimestampChange::Remove, None),
        ] {
            change_timestamp(&mut frame, change).unwrap();
            assert_eq!((timestamp(&frame), tcp_sum(&frame)), (expected, 0));
        }
        for invalid in [[2, 0, 8, 10], [2, 40, 0, 0], [1, 1, 8, 10]] {
            assert_eq!(timestamp(&syn(&invalid)), None);
        }
    }
}
