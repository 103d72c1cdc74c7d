//! Changes the segments of a connection that gets a header of the PROXY protocol.

use crate::base::pod::split;
use crate::packet::Packet;
use crate::packet::nat::Rewrite;
use crate::wire::addr::Address;
use crate::wire::checksum::{ChecksumForm, PartialChecksum, Sum};
use crate::wire::network::{NetworkHeader, TCP};
use crate::wire::proxy_header::{Header, HeaderSegment};
use crate::wire::tcp::{Flags, TcpHeader, pseudo_sum};

/// The start of the options with timestamps, in the layout of RFC 7323, appendix A.
const TIMESTAMPS: u32 = u32::from_ne_bytes([1, 1, 8, 10]);
/// Four options that do nothing.
const NO_OPTIONS: u32 = u32::from_ne_bytes([1; 4]);
/// Length of the options in a segment with the header, in bytes.
const OPTIONS_LENGTH: usize = 12;
/// The window in a repeated header. The client's window is not known, and its next segment
/// corrects the value.
const WINDOW: u16 = 512;

/// How a segment changes, apart from its addresses and ports.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Edit {
    /// It does not change.
    None = 0,
    /// It gets other numbers.
    Numbers,
    /// It gets other numbers, and loses its data.
    SynWithoutData,
    /// It becomes the segment with the header.
    Header,
    /// It becomes the segment with the header, and goes back to the server that sent it.
    RepeatedHeader,
}

/// The change of a segment.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentEdit {
    /// The kind of change.
    pub kind: Edit,
    /// What is added to the sequence number that an ICMP error from the server's side quotes.
    pub quoted_shift: u32,
    /// The new sequence number.
    pub sequence: u32,
    /// The new acknowledgment number.
    pub acknowledgment: u32,
    /// The sum over the bytes after the TCP header that the policy knows: those of [`Self::header`],
    /// or the options of a SYN.
    pub sum: Sum,
    /// The header of the connection.
    pub header: Header,
}

impl SegmentEdit {
    /// No change.
    pub const NONE: Self = Self {
        kind: Edit::None,
        quoted_shift: 0,
        sequence: 0,
        acknowledgment: 0,
        sum: Sum(0),
        header: Header::EMPTY,
    };

    /// Returns true if [`rebuild`] takes the place of the usual rewrite.
    #[inline(always)]
    pub const fn rebuilds(&self) -> bool {
        !matches!(self.kind, Edit::None | Edit::Numbers)
    }
}

/// Turns the packet into the segment that `edit` describes, with the addresses of `rewrite`. A SYN
/// keeps its options.
#[inline(always)]
pub fn rebuild<A: Address, P: Packet>(
    packet: &mut P,
    edit: &SegmentEdit,
    rewrite: &Rewrite<A>,
    partial: PartialChecksum,
) -> Option<()> {
    let form = packet.checksum_form::<A>(partial)?;
    let mut tcp = packet.headers::<A>()?.1.tcp;
    let (sum, payload_length) = match edit.kind {
        Edit::SynWithoutData => (Sum::default(), 0),
        _ => (
            write_payload::<A, P>(packet, edit, &mut tcp, form)?,
            edit.header.length() as u16,
        ),
    };
    let length = tcp.length().wrapping_add(payload_length);
    packet.shorten(usize::from(A::Header::LENGTH) + usize::from(length))?;
    let to = &rewrite.to;
    (tcp.source, tcp.destination) = (to.source_port, to.destination_port);
    tcp.set_numbers(edit.sequence, edit.acknowledgment);
    let pseudo = pseudo_sum(to.source, to.destination, length);
    tcp.checksum = match form {
        ChecksumForm::Partial => pseudo.fold(),
        ChecksumForm::Complete => pseudo.add(tcp.sum()).add(sum).add(edit.sum).checksum(),
    };
    let (eth, headers) = packet.headers::<A>()?;
    headers.network = A::Header::new(to.source, to.destination, TCP, length);
    headers.tcp = tcp;
    if rewrite.is_local == 0 {
        eth.set_next_hop(rewrite.hop);
    }
    Some(())
}

/// Writes the options and the header to the packet, and adapts `tcp` to them. Returns the sum over
/// the options.
#[inline(always)]
fn write_payload<A: Address, P: Packet>(
    packet: &mut P,
    edit: &SegmentEdit,
    tcp: &mut TcpHeader,
    form: ChecksumForm,
) -> Option<Sum> {
    // If the connection has timestamps, the server may drop a segment without them.
    let mut options = [NO_OPTIONS; 3];
    if usize::from(tcp.length()) >= size_of::<TcpHeader>() + OPTIONS_LENGTH
        && let Some(found) = packet.options::<A>(OPTIONS_LENGTH)
        && let [TIMESTAMPS, value, echo] = found.last_words()
    {
        options = match edit.kind {
            Edit::RepeatedHeader => [TIMESTAMPS, echo, value],
            _ => [TIMESTAMPS, value, echo],
        };
    }
    if edit.kind == Edit::RepeatedHeader {
        tcp.window = WINDOW.to_be();
    }
    tcp.data_offset = ((size_of::<TcpHeader>() + OPTIONS_LENGTH) << 2) as u8;
    (tcp.flags, tcp.urgent) = (Flags::ACK | Flags::PSH, 0);
    packet.reserve::<A>(size_of::<HeaderSegment<A::Header>>(), form)?;
    let (_, segment) = packet.window::<HeaderSegment<A::Header>>()?;
    edit.header.copy_to(&mut segment.payload);
    let mut sum = Sum::default();
    for (place, option) in segment.options.iter_mut().zip(options) {
        *place = split(option);
        sum = sum.add_u32(option);
    }
    Some(sum)
}
