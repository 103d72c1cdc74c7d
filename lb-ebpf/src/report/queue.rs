//! Copies of frames for the agent's queue.

use aya_ebpf::helpers::generated::bpf_skb_load_bytes;
use aya_ebpf::macros::map;
use aya_ebpf::maps::RingBuf;
use aya_ebpf::programs::{TcContext, XdpContext};
use lb_common::tables::event::Urgency;
use lb_common::tables::queue::QueuedFrame;

use super::spend_budget;
use crate::kernel;
use crate::packet::Buffer as _;

/// Packets of connections that wait for a server: room for about 3700.
#[map]
static QUEUED_FRAMES: RingBuf = RingBuf::with_byte_size(1 << 20, 0);

type FrameBytes = [u8; QueuedFrame::LENGTH_MAX];

#[repr(C)]
struct Entry {
    frame: QueuedFrame,
    bytes: FrameBytes,
}

/// The context of a program, from which its frame can be copied.
pub trait FrameSource {
    /// Copies the first `length` bytes of the frame. Returns `None` if they do not fit.
    fn copy_to(&self, to: &mut FrameBytes, length: u32) -> Option<()>;
}

impl FrameSource for XdpContext {
    /// Linux 5.15 has no helper for this.
    #[inline(always)]
    fn copy_to(&self, to: &mut FrameBytes, length: u32) -> Option<()> {
        let mut copy_word = |offset: u32| {
            // The verifier needs the limit on the very register that is added to the pointers.
            let offset = kernel::opaque(offset) as usize;
            if offset > QueuedFrame::LENGTH_MAX - size_of::<u16>() {
                return None;
            }
            let from = self.at::<u16>(offset)?;
            // SAFETY: both ranges were checked, and frames and entries begin at even addresses.
            unsafe { to.as_mut_ptr().add(offset).cast::<u16>().write(from.read()) };
            Some(())
        };
        for word in 0..length / 2 {
            copy_word(word * 2)?;
        }
        let last = kernel::opaque(length.wrapping_sub(1)) as usize & (QueuedFrame::LENGTH_MAX - 1);
        // SAFETY: `at` has checked the range.
        *to.get_mut(last)? = unsafe { self.at::<u8>(last)?.read() };
        Some(())
    }
}

impl FrameSource for TcContext {
    #[inline(always)]
    fn copy_to(&self, to: &mut FrameBytes, length: u32) -> Option<()> {
        // From this form, the verifier learns both limits of the length.
        let last = kernel::opaque(length.wrapping_sub(1)) & (QueuedFrame::LENGTH_MAX as u32 - 1);
        let (skb, to) = (self.skb.skb.cast(), to.as_mut_ptr().cast());
        // SAFETY: the kernel called us with this context, and `to` has room for the bytes.
        let status = unsafe { bpf_skb_load_bytes(skb, 0, to, last + 1) };
        (status == 0 && last + 1 == length).then_some(())
    }
}

/// Sends the frame in `context` to the agent's queue. The frame is lost if it is too long, the
/// buffer is full or the budget is used up. The agent then gets the client's next packet instead.
#[inline(always)]
pub fn send_queued_frame(context: &impl FrameSource, frame: &QueuedFrame) {
    if frame.length > QueuedFrame::LENGTH_MAX as u32 || spend_budget(Urgency::Queued).is_none() {
        return;
    }
    let Some(mut reserved) = QUEUED_FRAMES.reserve::<Entry>(0) else {
        return;
    };
    // SAFETY: the kernel's buffer is initialized memory, and every bit pattern is a valid entry.
    let entry = unsafe { reserved.assume_init_mut() };
    entry.frame = *frame;
    match context.copy_to(&mut entry.bytes, frame.length) {
        Some(()) => reserved.submit(0),
        None => reserved.discard(0),
    }
}
