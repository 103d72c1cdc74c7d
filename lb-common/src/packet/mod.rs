//! Access to a packet in its buffer, as a trait. The kernel program implements it for XDP buffers
//! and socket buffers, and tests use a vector.

pub mod emit;
pub mod header_segment;
pub mod nat;
pub mod too_big;
pub mod tunnel;

use crate::base::pod::Pod;
use crate::packet::nat::{ChecksumStep, Rewrite};
use crate::wire::addr::Address;
use crate::wire::checksum::{ChecksumForm, PartialChecksum, Sum};
use crate::wire::eth::EthernetHeader;
use crate::wire::frame::Headers;
use crate::wire::key::FlowKey;
use crate::wire::network::NetworkHeader;
use crate::wire::tcp::TcpOptions;

/// A packet in its buffer. Methods that change the packet return `None` if this fails, for example
/// because the frame is too short. The packet then gets the reason `Unfinished`.
pub trait Packet {
    /// Returns the Ethernet type after the VLAN tags, or `None` if the frame is too short. Must be
    /// called once, before all other methods.
    fn ether_type(&mut self) -> Option<u16>;
    /// Returns the number of bytes from the network header on.
    fn available(&self) -> usize;
    /// Returns the index of the NIC that the packet arrived on.
    fn ifindex(&self) -> u32;
    /// Returns the Ethernet header and the headers `T`, which begin with the network header. `None`
    /// if the frame is too short.
    fn window<T: Pod>(&mut self) -> Option<(&mut EthernetHeader, &mut T)>;
    /// Returns the Ethernet header, and the network and TCP header. `None` if the frame is too
    /// short.
    #[inline(always)]
    fn headers<A: Address>(&mut self) -> Option<(&mut EthernetHeader, &mut Headers<A::Header>)> {
        self.window()
    }
    /// Returns the TCP options, which are `length` bytes long. `None` if the frame is too short.
    fn options<A: Address>(&mut self, length: usize) -> Option<&mut TcpOptions>;
    /// Must be called if the one's complement sum over the whole packet has changed by `delta`,
    /// because the kernel may have stored this sum with the packet.
    #[inline(always)]
    fn update_packet_sum(&mut self, _delta: u16) {}
    /// Returns the one's complement sum over `length` bytes from the TCP header on. `None` if the
    /// frame is shorter, or if `length` is more than the hook can sum.
    fn transport_sum<A: Address>(&self, length: u16) -> Option<Sum>;
    /// Returns `length`, the length of this packet. If the kernel will split the packet into
    /// several segments (GSO), returns the length of the longest segment instead.
    #[inline(always)]
    fn longest_segment<A: Address>(&mut self, length: u32) -> u32 {
        length
    }
    /// Returns true if a packet may consist of several segments although
    /// [`Self::longest_segment`] returns its whole length.
    #[inline(always)]
    fn may_be_merged(&self) -> bool {
        false
    }
    /// Returns true if the packet may be one of [BIG TCP](crate::wire::big_tcp).
    #[inline(always)]
    fn is_big(&self) -> bool {
        false
    }
    /// Returns true if a socket of this host would get a packet with this key.
    #[inline(always)]
    fn has_socket<A: Address>(&self, _: &FlowKey<A>) -> bool {
        false
    }
    /// Rewrites the packet: addresses, ports, TTL and checksums.
    #[inline(always)]
    fn rewrite<A: Address>(
        &mut self,
        rewrite: &Rewrite<A>,
        partial: PartialChecksum,
    ) -> Option<()> {
        let (eth, headers) = self.headers::<A>()?;
        let deltas = (rewrite.address_delta, rewrite.port_delta);
        let checksum_step = Self::update_checksum(headers, deltas, partial);
        rewrite_frame(eth, headers, rewrite);
        self.finish_checksum(rewrite, checksum_step)
    }
    /// Updates the TCP checksum for a rewrite, as far as this is possible with the headers alone.
    /// Returns what is left to do: see [`nat::update_checksum`].
    #[inline(always)]
    fn update_checksum<N: NetworkHeader>(
        headers: &mut Headers<N>,
        deltas: (u16, u16),
        partial: PartialChecksum,
    ) -> ChecksumStep {
        nat::update_checksum(headers, deltas, partial)
    }
    /// Completes the TCP checksum after [`Self::update_checksum`].
    #[inline(always)]
    fn finish_checksum<A: Address>(
        &mut self,
        _: &Rewrite<A>,
        checksum_step: ChecksumStep,
    ) -> Option<()> {
        match checksum_step {
            ChecksumStep::None => Some(()),
            ChecksumStep::ComputeSum => {
                let length = self.headers::<A>()?.1.tcp_length();
                let checksum = self.transport_sum::<A>(length)?.checksum();
                self.headers::<A>()?.1.tcp.checksum = checksum;
                Some(())
            }
        }
    }
    /// Turns the segment into the RST that answers it.
    #[inline(always)]
    fn reset<A: Address>(&mut self, partial: PartialChecksum) -> Option<()> {
        let headers = self.headers::<A>()?.1;
        emit::reset::<A>(headers, headers.checksum_form(partial));
        self.truncate::<A>()
    }
    /// Returns the one's complement sum over the headers, using the value that the TCP checksum has
    /// on the wire.
    #[inline(always)]
    fn quoted_sum<A: Address>(&mut self, partial: PartialChecksum) -> Option<Sum> {
        let headers = self.headers::<A>()?.1;
        Some(headers.quoted_sum(headers.checksum_form(partial)))
    }
    /// Removes everything after the TCP header without options.
    #[inline(always)]
    fn truncate<A: Address>(&mut self) -> Option<()> {
        self.shorten(Headers::<A::Header>::LENGTH)
    }
    /// Removes everything after `length` bytes from the network header on.
    fn shorten(&mut self, length: usize) -> Option<()>;
    /// Makes the packet `length` bytes long, from the network header on. The caller must write all
    /// of these bytes. `form` is the form of the TCP checksum.
    fn reserve<A: Address>(&mut self, length: usize, form: ChecksumForm) -> Option<()>;
    /// Returns the form of the TCP checksum. The caller must restore or overwrite the checksum field
    /// afterwards.
    #[inline(always)]
    fn checksum_form<A: Address>(&mut self, partial: PartialChecksum) -> Option<ChecksumForm> {
        Some(self.headers::<A>()?.1.checksum_form(partial))
    }
    /// Inserts `header` before the network header. `header` must itself begin with a network header
    /// of the same address family.
    fn prepend<T: Pod>(&mut self, header: &T) -> Option<()>;
    /// Returns false if the program was loaded without the code for tunnels.
    #[inline(always)]
    fn can_encapsulate() -> bool {
        true
    }
    /// Encapsulates the packet in another one, with the header `outer`.
    #[inline(always)]
    fn encapsulate<N: NetworkHeader>(&mut self, outer: &N) -> Option<()> {
        self.prepend(outer)
    }
}

/// Returns the offset of [`TcpOptions`] from the start of the network header, for a packet with
/// `length` bytes of options.
#[inline(always)]
pub const fn options_offset<A: Address>(length: usize) -> usize {
    Headers::<A::Header>::LENGTH - TcpOptions::LENGTH_MAX + length
}

/// Rewrites the headers, and sets the Ethernet addresses if the packet leaves this host.
#[inline(always)]
pub(crate) fn rewrite_frame<A: Address>(
    eth: &mut EthernetHeader,
    headers: &mut Headers<A::Header>,
    rewrite: &Rewrite<A>,
) {
    if rewrite.is_local == 0 {
        eth.set_next_hop(rewrite.hop);
    }
    nat::rewrite_headers(headers, rewrite);
}
