//! Access to packets in the kernel's buffers, with bounds checks.

mod jumbogram;
mod socket_lookup;
mod tc;
mod xdp;

use aya_ebpf::programs::{TcContext, XdpContext};
use lb_common::datapath::{Packet, PacketResult};
use lb_common::packet::nat::PartialChecksum;
use lb_common::packet::options_offset;
use lb_common::tables::flow::FlowKey;
use lb_common::tables::layout::Pod;
use lb_common::tables::queue::QueuedFrame;
use lb_common::wire::addr::Address;
use lb_common::wire::eth::{EthernetHeader, VlanTag};
use lb_common::wire::tcp::TcpOptions;
pub use socket_lookup::{has_socket, is_own_lookup};
pub use tc::TcPacket;
pub use xdp::XdpPacket;

use crate::kernel;

/// A packet at a hook, with everything that differs between the hooks.
pub trait Hook: Packet {
    /// Returns what to do with partial checksums.
    fn partial_checksum(&self) -> PartialChecksum;
    /// Returns the length of the frame in bytes.
    fn length(&self) -> usize;
    /// Makes the headers of an ICMP error accessible. Without this call, only the headers of a TCP
    /// packet are guaranteed to be accessible.
    #[inline(always)]
    fn pull_headers(&mut self) {}
    /// Copies the frame and its VLAN tag. Returns `None` if the frame is too long.
    fn copy_frame(&self, to: &mut QueuedFrame) -> Option<()>;
    /// Returns true if the packets with this key belong to a connection of the host's own TCP.
    fn has_connection<A>(&self, key: &FlowKey<A>) -> bool;
    /// Returns true if this hook only processes the SYNs that XDP passes to it for the firewall.
    #[inline(always)]
    fn follows_xdp() -> bool {
        false
    }
    /// Returns true if the packet is a copy from [`Self::queue_copy`], and makes it an ordinary
    /// packet. Returns `None` if the hook cannot copy packets.
    #[inline(always)]
    fn take_copy_mark(&mut self) -> Option<bool> {
        None
    }
    /// Queues a copy of the packet, which arrives at this hook after the host has processed the
    /// packet.
    #[inline(always)]
    fn queue_copy(&mut self) {}
    /// Hides the jumbo payload option of BIG TCP. Returns false if there is none. Otherwise, the caller
    /// must restore or remove the option.
    #[inline(always)]
    fn hide_jumbo_option(&mut self) -> bool {
        false
    }
    /// Restores a hidden option. Returns false if there is none.
    #[inline(always)]
    fn restore_jumbo_option(&mut self) -> bool {
        false
    }
    /// Removes a hidden option. Returns false if there is none.
    #[inline(always)]
    fn remove_jumbo_option(&mut self) -> bool {
        false
    }
    /// Returns the return code of the program. It is never negative, except for -1.
    fn return_code(&self, result: &PacketResult) -> i32;
}

/// The packet that the program was called for.
pub struct Frame<C> {
    context: C,
    /// Length of the frame in bytes. It is stored, because the verifier rejects the code that the
    /// compiler creates if the length is computed from the pointers in several places.
    length: usize,
    /// Offset of the network header in bytes.
    network: usize,
}

impl<C: Buffer> Frame<C> {
    /// Returns the packet of this context.
    #[inline(always)]
    pub fn new(context: C) -> Self {
        Self {
            length: context.length(),
            context,
            network: EthernetHeader::LENGTH,
        }
    }

    /// Finds the network header. Returns the Ethernet type.
    #[inline(always)]
    fn find_network(&mut self) -> Option<u16> {
        let (ether_type, network) = self.context.ether_type()?;
        // From here on, the verifier treats packets with and without VLAN tags as the same case.
        self.network = kernel::hide_value(network, self.length);
        Some(ether_type)
    }

    /// See [`Packet::options`].
    #[inline(always)]
    fn options_at<A: Address>(&mut self, length: usize) -> Option<&mut TcpOptions> {
        // The verifier only accepts pointers that are derived from the pointer that was compared
        // with the end of the frame. `opaque` forces the compiler to derive the pointers to all
        // words in this way.
        let offset = kernel::opaque((self.network + options_offset::<A>(length)) as u32) & 127;
        let options = self.context.at::<TcpOptions>(offset as usize)?;
        // SAFETY: `at` has checked the range, `&mut self` excludes other references, and for the
        // alignment see `Buffer::windows`. Every bit pattern is a valid value.
        Some(unsafe { &mut *options })
    }

    /// Returns the number of bytes from the network header on.
    #[inline(always)]
    fn bytes_from_network(&self) -> usize {
        self.length - self.network
    }
}

/// The memory of a packet, as the context of a program describes it. It belongs to the program
/// until the program returns. If a helper moves the packet, the context describes its new place.
pub trait Buffer {
    /// Returns the address of the first byte.
    fn start(&self) -> usize;
    /// Returns the address after the last byte.
    fn end(&self) -> usize;
    /// Returns the length of the frame in bytes, including parts that are elsewhere in memory.
    #[inline(always)]
    fn length(&self) -> usize {
        self.end() - self.start()
    }

    /// Returns a pointer to the `T` at this offset, or `None` if the frame is too short.
    #[inline(always)]
    fn at<T>(&self, offset: usize) -> Option<*mut T> {
        let start = self.start() + offset;
        if start + size_of::<T>() > self.end() {
            return None;
        }
        Some(start as *mut T)
    }

    /// Returns the Ethernet type after the VLAN tags, and the offset of the network header.
    #[inline(always)]
    fn ether_type(&self) -> Option<(u16, usize)> {
        let mut network = EthernetHeader::LENGTH;
        // SAFETY: `at` has checked the range; every bit pattern is a valid header.
        let mut ether_type = unsafe { (*self.at::<EthernetHeader>(0)?).ether_type };
        for _ in 0..VlanTag::MAX {
            if !VlanTag::follows(ether_type) {
                break;
            }
            // SAFETY: `at` has checked the range; every bit pattern is a valid tag.
            ether_type = unsafe { (*self.at::<VlanTag>(network)?).ether_type };
            network += VlanTag::LENGTH;
        }
        Some((ether_type, network))
    }

    /// Returns the Ethernet header, and the headers at the offset `network`. `None` if the frame is
    /// too short.
    ///
    /// # Safety
    /// While these references are in use, there are no others, and no helper is called that moves
    /// the packet. `network` is an offset after the Ethernet header.
    #[inline(always)]
    unsafe fn windows<'a, T: Pod>(
        &self,
        network: usize,
    ) -> Option<(&'a mut EthernetHeader, &'a mut T)> {
        let eth = self.at::<EthernetHeader>(0)?;
        let headers = self.at::<T>(network)?;
        // The headers need even addresses, and begin at them: XDP buffers have a headroom of 256
        // bytes, and socket buffers start at 2 modulo 4 (NET_IP_ALIGN) or 0.
        // SAFETY: `at` has checked both ranges, which do not overlap. The caller promises that
        // there are no other references. Every bit pattern is a valid header.
        Some(unsafe { (&mut *eth, &mut *headers) })
    }
}

impl Buffer for XdpContext {
    #[inline(always)]
    fn start(&self) -> usize {
        self.data()
    }

    #[inline(always)]
    fn end(&self) -> usize {
        self.data_end()
    }
}

impl Buffer for TcContext {
    #[inline(always)]
    fn start(&self) -> usize {
        self.data()
    }

    #[inline(always)]
    fn end(&self) -> usize {
        self.data_end()
    }

    #[inline(always)]
    fn length(&self) -> usize {
        self.len() as usize
    }
}
