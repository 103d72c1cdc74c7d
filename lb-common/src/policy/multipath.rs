//! Makes both ends of a connection use ordinary TCP instead of Multipath TCP (RFC 8684).
//!
//! A RST only ends one path of a Multipath TCP connection, so an idle client would not notice that
//! its server is no longer the leader. If the server does not recognize the option for Multipath
//! TCP in the SYN, both ends fall back to ordinary TCP (RFC 8684, 3.7).

use crate::policy::context::PacketContext;
use crate::tables::Tables;
use crate::wire::addr::Address;
use crate::wire::checksum;
use crate::wire::tcp::TcpOptions;

/// Hides the option for Multipath TCP in a SYN that is forwarded, by changing the option's kind to
/// one that servers ignore. Returns false if the SYN has no such option.
#[inline(always)]
pub fn hide_multipath<A: Address, T: Tables<A>>(_: &T, context: &mut PacketContext<A>) -> bool {
    let options = &mut context.options;
    let length = context.options_length as usize;
    let Some(offset) = options.find(length, TcpOptions::MULTIPATH) else {
        return false;
    };
    let delta = options.set_byte(offset, TcpOptions::EXPERIMENT);
    let rewrite = &mut context.rewrite;
    rewrite.port_delta = checksum::plus(rewrite.port_delta, delta);
    context.has_new_options = 1;
    true
}
