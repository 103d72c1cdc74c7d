//! Packets in XDP buffers.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::xdp_action::{XDP_DROP, XDP_PASS, XDP_TX};
use aya_ebpf::helpers::generated::{bpf_csum_diff, bpf_xdp_adjust_head, bpf_xdp_adjust_tail};
use aya_ebpf::programs::XdpContext;
use lb_common::datapath::{Packet, PacketResult};
use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::flow::FlowKey;
use lb_common::tables::layout::Pod;
use lb_common::tables::queue::QueuedFrame;
use lb_common::tables::verdict::PacketAction;
use lb_common::wire::addr::Address;
use lb_common::wire::checksum::{ChecksumForm, Sum};
use lb_common::wire::eth::{EthernetHeader, VlanTag};
use lb_common::wire::frame::Headers;
use lb_common::wire::network::NetworkHeader as _;
use lb_common::wire::tcp::TcpOptions;

use super::{Buffer as _, Frame, Hook, socket_lookup};
use crate::features::{self, FeatureSet};
use crate::{admission, kernel};

/// Largest number of bytes that are summed by one helper call.
const CHUNK: usize = 512;

/// Every segment has fewer chunks than this. Native XDP without fragments takes frames of up to
/// about 3500 bytes.
const CHUNKS: usize = 7;
/// No packet has this sum.
const INVALID_SUM: Sum = Sum(u64::MAX);

/// The packet that the program was called for.
pub type XdpPacket = Frame<XdpContext>;

impl XdpPacket {
    /// Copies a header to its new place after the frame was extended.
    #[inline(always)]
    fn copy<T: Pod>(&mut self, from: usize, to: usize) -> Option<()> {
        let (from, to) = (self.context.at::<T>(from)?, self.context.at::<T>(to)?);
        // SAFETY: `at` has checked both ranges, and the whole value is read before it is written.
        unsafe { to.write(from.read()) };
        Some(())
    }

    /// Inserts `length` bytes before the network header.
    #[inline(always)]
    fn extend_front(&mut self, length: usize) -> Option<()> {
        // SAFETY: the context is the one that the kernel called us with. `&mut self` excludes any
        // reference to the packet.
        let status = unsafe {
            bpf_xdp_adjust_head(self.context.as_ptr().cast(), (length as i32).wrapping_neg())
        };
        if status != 0 {
            return None;
        }
        self.length += length;
        self.copy::<EthernetHeader>(length, 0)?;
        for tag in 0..VlanTag::MAX {
            let offset = EthernetHeader::LENGTH + tag * VlanTag::LENGTH;
            if offset >= self.network {
                break;
            }
            self.copy::<VlanTag>(length + offset, offset)?;
        }
        Some(())
    }

    /// Returns the sum over `length` bytes from `start` on. `None` if the frame is shorter, or if
    /// `length` is too large.
    #[inline(always)]
    fn sum(&self, start: usize, length: usize) -> Option<Sum> {
        Some(self.sum_or_invalid(start, length)).filter(|&sum| sum != INVALID_SUM)
    }

    /// An `Option` would be returned in two registers, which older kernels reject.
    #[inline(never)]
    fn sum_or_invalid(&self, start: usize, length: usize) -> Sum {
        self.sum_of_pieces(start, length).unwrap_or(INVALID_SUM)
    }

    /// The position of each piece is computed from `length`, which the verifier does not know, and
    /// not from the previous pieces. So all paths to a piece look the same to the verifier, and it
    /// only follows one of them.
    #[inline(always)]
    fn sum_of_pieces(&self, start: usize, length: usize) -> Option<Sum> {
        if length >= CHUNK * CHUNKS {
            return None;
        }
        let bytes = Bytes {
            start: self.context.start() + start,
            end: self.context.end(),
        };
        let mut sum = 0;
        for chunk in 1..CHUNKS {
            if length < chunk * CHUNK {
                break;
            }
            sum = bytes.add::<CHUNK>(sum, (chunk - 1) * CHUNK)?;
        }
        macro_rules! add_pieces {
            ($($piece:literal)+) => {$(
                if length & $piece != 0 {
                    sum = bytes.add::<$piece>(sum, length & !($piece * 2 - 1))?;
                }
            )+};
        }
        add_pieces!(256 128 64 32 16 8 4);
        let mut total = Sum::default().add_u32(sum);
        if length & 2 != 0 {
            let word = bytes.at::<[u8; 2]>(length & !3)?;
            // SAFETY: `at` has checked the range.
            total = total.add_u16(u16::from_ne_bytes(unsafe { word.read() }));
        }
        if length & 1 != 0 {
            let last = bytes.at::<u8>(length & !1)?;
            // SAFETY: `at` has checked the range.
            total = total.add_u16(u16::from_ne_bytes([unsafe { last.read() }, 0]));
        }
        Some(total)
    }
}

/// A part of a packet. No helper moves the packet while this exists.
struct Bytes {
    start: usize,
    end: usize,
}

impl Bytes {
    /// Returns a pointer to the `T` at this offset, or `None` if it is not completely inside.
    #[inline(always)]
    fn at<T>(&self, offset: usize) -> Option<*mut T> {
        let at = self.start + offset;
        (at + size_of::<T>() <= self.end).then_some(at as *mut T)
    }

    /// Returns `sum` plus the sum of `LENGTH` bytes at this offset. `LENGTH` is a multiple of four.
    #[inline(always)]
    fn add<const LENGTH: usize>(&self, sum: u32, offset: usize) -> Option<u32> {
        let bytes = self.at::<[u8; LENGTH]>(offset)?;
        // The helper only fails for a length that is not a multiple of four.
        // SAFETY: `at` has checked the range, and the helper only reads it.
        let sum =
            unsafe { bpf_csum_diff(core::ptr::null_mut(), 0, bytes.cast(), LENGTH as u32, sum) };
        Some(sum as u32)
    }
}

/// Nonzero if packets are still socket buffers (generic XDP), so that the kernel completes partial
/// checksums. The agent sets this before it loads the program.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".rodata")]
static KEEP_PARTIAL_CHECKSUMS: u8 = 0;

impl Hook for XdpPacket {
    #[inline(always)]
    fn has_connection<A>(&self, key: &FlowKey<A>) -> bool {
        socket_lookup::has_connection(self.context.ctx.cast(), key)
    }

    #[inline(always)]
    fn partial_checksum(&self) -> PartialChecksum {
        if kernel::setting(&KEEP_PARTIAL_CHECKSUMS) == 0 {
            PartialChecksum::Finish
        } else {
            PartialChecksum::Keep
        }
    }

    #[inline(always)]
    fn length(&self) -> usize {
        self.length
    }

    /// Linux 5.15 has no helper for this.
    #[inline(always)]
    fn copy_frame(&self, to: &mut QueuedFrame) -> Option<()> {
        const WORD: usize = size_of::<u64>();
        (to.vlan_type, to.vlan_control) = (0, 0);
        let to = to.words.as_mut_ptr();
        let copy_word = |offset: usize| {
            // The verifier needs the limit on the very register that is added to the pointers.
            let offset = kernel::opaque(offset as u32) as usize;
            if offset > QueuedFrame::LENGTH_MAX - WORD {
                return None;
            }
            let from = self.context.at::<u64>(offset)?;
            // SAFETY: both ranges were checked.
            unsafe { kernel::copy_unaligned(from, to.byte_add(offset).cast()) };
            Some(())
        };
        // The last word may overlap the word before it.
        copy_word(self.length.wrapping_sub(WORD))?;
        for offset in (0..QueuedFrame::LENGTH_MAX).step_by(WORD) {
            if copy_word(offset).is_none() {
                break;
            }
        }
        Some(())
    }

    #[inline(always)]
    fn return_code(&self, result: &PacketResult) -> i32 {
        #[cfg(feature = "log")]
        log(&self.context, result.verdict.reason);
        if admission::is_admission() {
            return admission::return_code(result);
        }
        let action = match result.verdict.action() {
            PacketAction::Pass | PacketAction::Deliver => XDP_PASS,
            // XDP_TX can only send a packet by the NIC that it arrived on. Other NICs need a
            // redirect.
            PacketAction::Transmit | PacketAction::Reset | PacketAction::Notify
                if result.ifindex == self.ifindex() =>
            {
                XDP_TX
            }
            PacketAction::Transmit | PacketAction::Reset | PacketAction::Notify => {
                kernel::redirect(result.ifindex, 0).into()
            }
            PacketAction::Drop => XDP_DROP,
        };
        action as i32
    }
}

#[cfg(feature = "log")]
fn log(context: &XdpContext, reason: lb_common::tables::verdict::Reason) {
    aya_log_ebpf::debug!(context, "{} {}", reason.action().name(), reason.name());
}

impl Packet for XdpPacket {
    #[inline(always)]
    fn ether_type(&mut self) -> Option<u16> {
        self.find_network()
    }

    #[inline(always)]
    fn available(&self) -> usize {
        self.bytes_from_network()
    }

    #[inline(always)]
    fn ifindex(&self) -> u32 {
        // SAFETY: the context is the one that the kernel called us with.
        unsafe { (*self.context.ctx).ingress_ifindex }
    }

    #[inline(always)]
    fn window<T: Pod>(&mut self) -> Option<(&mut EthernetHeader, &mut T)> {
        // SAFETY: because of `&mut self`, there are no other references, and no helper moves the
        // packet; `network` is the offset that `ether_type` has found.
        unsafe { self.context.windows(self.network) }
    }

    #[inline(always)]
    fn has_socket<A: Address>(&self, key: &FlowKey<A>) -> bool {
        socket_lookup::has_socket(self.context.ctx.cast(), key)
    }

    #[inline(always)]
    fn options<A: Address>(&mut self, length: usize) -> Option<&mut TcpOptions> {
        self.options_at::<A>(length)
    }

    /// Generic XDP gets socket buffers, but has no access to their segment size.
    #[inline(always)]
    fn may_be_merged(&self) -> bool {
        kernel::setting(&KEEP_PARTIAL_CHECKSUMS) != 0
    }

    #[inline(always)]
    fn transport_sum<A: Address>(&self, length: u16) -> Option<Sum> {
        self.sum(
            self.network + A::Header::LENGTH as usize,
            usize::from(length),
        )
    }

    #[inline(always)]
    fn reserve<A: Address>(&mut self, length: usize, form: ChecksumForm) -> Option<()> {
        // The helper can also extend a packet, but some buffers have no room at their end.
        if self.shorten(length).is_some() {
            return Some(());
        }
        // The kernel has stored the position of a partial checksum, so its header must not move.
        if form == ChecksumForm::Partial {
            return None;
        }
        self.truncate::<A>()?;
        self.extend_front(length - Headers::<A::Header>::LENGTH)
    }

    #[inline(always)]
    fn shorten(&mut self, length: usize) -> Option<()> {
        let new_length = self.network + length;
        let excess = self.length as i32 - new_length as i32;
        // SAFETY: the kernel called us with this context, and `&mut self` excludes references.
        let status =
            unsafe { bpf_xdp_adjust_tail(self.context.as_ptr().cast(), excess.wrapping_neg()) };
        if status != 0 {
            return None;
        }
        self.length = new_length;
        Some(())
    }

    #[inline(always)]
    fn prepend<T: Pod>(&mut self, header: &T) -> Option<()> {
        self.extend_front(size_of::<T>())?;
        let header_start = self.context.at::<T>(self.network)?;
        // SAFETY: `at` has checked the range, and for the alignment see `Buffer::windows`.
        unsafe { header_start.write(*header) };
        Some(())
    }

    #[inline(always)]
    fn can_encapsulate() -> bool {
        features::has(FeatureSet::TUNNELS)
    }
}
