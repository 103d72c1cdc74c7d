//! Segments that the balancer creates: a RST that answers a segment (RFC 9293, 3.5.2), an ACK
//! that asks for a sequence number, and a SYN for the dry run or the path check.

use crate::tables::flow::FlowKey;
use crate::wire::addr::Address;
pub use crate::wire::checksum::ChecksumForm;
use crate::wire::checksum::Sum;
use crate::wire::frame::Headers;
use crate::wire::network::{NetworkHeader, TCP};
use crate::wire::tcp::{self, Flags, TcpHeader};

/// Length of a TCP header without options, in bytes.
const TCP_LENGTH: u16 = size_of::<TcpHeader>() as u16;

/// Turns the headers of a segment into those of the RST that answers it. The caller swaps the
/// Ethernet addresses and truncates the frame after the headers.
///
/// The RST has exactly the sequence number that the receiver expects next, so that TCP stacks that
/// implement RFC 5961 accept it immediately.
#[inline(always)]
pub fn reset<A: Address>(headers: &mut Headers<A::Header>, form: ChecksumForm) {
    let tcp = &headers.tcp;
    let (sequence, acknowledgment, flags) = if tcp.flags.contains(Flags::ACK) {
        (tcp.acknowledgment(), 0, Flags::RST)
    } else {
        let length = u32::from(headers.payload_length()) + tcp.flags.sequence_length();
        let acknowledgment = tcp.sequence().wrapping_add(length);
        (0, acknowledgment, Flags(Flags::RST.0 | Flags::ACK.0))
    };
    let key = headers.key().reversed();
    *headers = segment::<A>(&key, sequence, acknowledgment, flags);
    if form == ChecksumForm::Partial {
        headers.tcp.checksum = pseudo_sum(&key).fold();
    }
}

/// Returns an ACK with this sequence number and the acknowledgment number 0.
pub fn ack_probe<A: Address>(key: &FlowKey<A>, sequence: u32) -> Headers<A::Header> {
    segment::<A>(key, sequence, 0, Flags::ACK)
}

/// Returns the SYN with which a client opens a connection.
pub fn syn<A: Address>(key: &FlowKey<A>) -> Headers<A::Header> {
    segment::<A>(key, 0, 0, Flags::SYN)
}

/// Returns the SYN of the path check, and the option that must follow it. It has a window and an MSS
/// like a client's SYN, because firewalls drop a SYN without them as a scan.
pub fn probe_syn<A: Address>(
    key: &FlowKey<A>,
    sequence: u32,
    mss: u16,
) -> (Headers<A::Header>, [u8; 4]) {
    const LINUX_WINDOW: u16 = 64_240;
    const LENGTH: u16 = TCP_LENGTH + 4;
    let [high, low] = mss.to_be_bytes();
    let option = [2, 4, high, low];
    let mut tcp = segment(key, sequence, 0, Flags::SYN).tcp;
    tcp.data_offset = TcpHeader::PLAIN + (1 << 4);
    tcp.window = LINUX_WINDOW.to_be();
    tcp.checksum = 0;
    let sum = tcp::pseudo_sum(key.source, key.destination, LENGTH).add(tcp.sum());
    tcp.checksum = sum.add_u32(u32::from_ne_bytes(option)).checksum();
    let network = A::Header::new(key.source, key.destination, TCP, LENGTH);
    (Headers { network, tcp }, option)
}

/// Returns a segment without payload and with complete checksums.
#[inline(always)]
pub fn segment<A: Address>(
    key: &FlowKey<A>,
    sequence: u32,
    acknowledgment: u32,
    flags: Flags,
) -> Headers<A::Header> {
    let mut tcp = TcpHeader {
        source: key.source_port,
        destination: key.destination_port,
        data_offset: TcpHeader::PLAIN,
        flags,
        ..TcpHeader::default()
    };
    tcp.set_numbers(sequence, acknowledgment);
    tcp.checksum = pseudo_sum(key).add(tcp.sum()).checksum();
    Headers {
        network: A::Header::new(key.source, key.destination, TCP, TCP_LENGTH),
        tcp,
    }
}

#[inline(always)]
fn pseudo_sum<A: Address>(key: &FlowKey<A>) -> Sum {
    tcp::pseudo_sum(key.source, key.destination, TCP_LENGTH)
}
