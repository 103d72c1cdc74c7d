//! The dry run for `lb trace`: runs the policy on a SYN that was never sent, and only reads the
//! tables.
//!
//! The agent loads this program when it is needed, with its own copy of each map that is not
//! adopted. So the packet context and the trace are not shared with other programs. Runs do not
//! overlap.

use core::marker::PhantomData;

use aya_ebpf::programs::XdpContext;
use lb_common::datapath::Packet as _;
use lb_common::dry_run::{DryTables, parse_syn, store_result};
use lb_common::policy::admit::AdmitResult;
use lb_common::policy::context::PacketContext;
use lb_common::policy::handshake::{HandshakeResult, Search};
use lb_common::policy::steer::{self, PolicySteps};
use lb_common::policy_steps;
use lb_common::tables::SharedTables as _;
use lb_common::tables::trace::Trace;
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_common::wire::network::NetworkHeader as _;
use lb_common::wire::tcp::Flags;

use crate::kernel;
use crate::packet::XdpPacket;
use crate::policy::{Policy, policy};
use crate::tables::{AddressFamily, Maps};

/// Parameter of [`Policy`] in place of the address family. It selects the steps that change
/// nothing.
pub struct DryRun<A>(A);

policy_steps!(policy!(Policy<DryRun<Ipv4>>, "_trace_v4", tables_and_context::<Ipv4>, false;));
policy_steps!(policy!(Policy<DryRun<Ipv6>>, "_trace_v6", tables_and_context::<Ipv6>, false;));

/// Returns the trace that the running dry run fills in.
#[inline(always)]
fn trace_entry<'a, A: AddressFamily>() -> Option<&'a mut Trace<A>> {
    A::MAPS
        .traces
        .get_ptr_mut(0)
        // SAFETY: the element exists as long as the map. Runs do not overlap, and no step keeps its
        // reference while another step uses one.
        .map(|trace| unsafe { &mut *trace })
}

/// Returns the tables and the packet context.
#[inline(always)]
fn tables_and_context<'a, A: AddressFamily>()
-> Option<(DryTables<'a, A, Maps>, &'a mut PacketContext<A>)> {
    let tables = DryTables::new(&Maps, trace_entry()?);
    Some((tables, Maps::context()?))
}

/// Runs the policy on the SYN in `input`, and stores the result in TRACES. Returns the number of
/// the verdict's reason, or `u32::MAX` if `input` is not a packet of this address family.
#[inline(always)]
pub fn trace<A: AddressFamily>(input: XdpContext) -> u32
where
    Policy<DryRun<A>>: PolicySteps,
{
    let mut packet = XdpPacket::new(input);
    let Some(trace) = trace_entry::<A>() else {
        return u32::MAX;
    };
    *trace = Trace::default();
    if packet.ether_type() != Some(A::Header::ETHER_TYPE) {
        return u32::MAX;
    }
    let Some((tables, context)) = tables_and_context::<A>() else {
        return u32::MAX;
    };
    if parse_syn(&mut packet, &tables, context, kernel::now()) {
        steer::steer(&mut Policy::<DryRun<A>>(PhantomData));
    }
    let (Some(trace), Some(context)) = (trace_entry::<A>(), Maps::context::<A>()) else {
        return u32::MAX;
    };
    store_result(trace, context);
    u32::from(trace.reason)
}
