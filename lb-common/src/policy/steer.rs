//! The policy: decides what to do with a packet, based on its headers and the tables.
//!
//! It does not access the packet or the clock, so the same code runs in the kernel, in tests and in
//! a fuzzer. Invariants:
//! - A flow is only in FLOWS together with the other flow of its connection, except between their
//!   two insertions.
//! - The key of a reply flow belongs to one connection at a time.
//! - An established connection never changes its target.
//! - Each open connection is counted once.

use core::hint::cold_path;

use crate::base::rounds::rounds;
use crate::policy::admit::{AdmitResult, PORT_ATTEMPTS};
use crate::policy::choose::TARGET_ATTEMPTS;
pub use crate::policy::context::PacketContext;
use crate::policy::context::{MAY_BE_MULTIPATH, MAY_EXCEED_MSS, MAY_HAVE_HEADER, reset_verdict};
use crate::policy::handshake::{HandshakeResult, Search};
use crate::policy::{closing, connection_count, header_guard, quiet};
use crate::tables::flow::{Direction, Flow, Progress, Tick};
use crate::tables::peers::Tag;
use crate::tables::pending_header::PendingHeader;
use crate::tables::target::{Generation, Mode};
use crate::tables::verdict::{Reason, Verdict};
use crate::tables::{FlowEntry, Tables};
use crate::wire::addr::Address;
use crate::wire::frame::{Headers, Segment};
use crate::wire::network::NetworkHeader as _;
use crate::wire::tcp::Flags;

/// Returns the flow and the target of a packet in the middle of a connection, or of a FIN. Nearly
/// all packets are of this kind, so they have a function of their own. Returns `None` if the packet
/// needs [`steer`].
#[inline(always)]
pub fn find_established<A: Address, T: Tables<A>>(
    tables: &T,
    headers: &Headers<A::Header>,
    clock: impl FnOnce() -> Tick,
) -> Option<(T::FlowEntry, T::TargetEntry)> {
    let flags = headers.tcp.flags;
    let is_for_fast_path =
        flags.is_plain_ack() || (flags.is_fin_with_ack() && !tables.reports_closing());
    if !is_for_fast_path || headers.network.hops() <= 1 {
        return None;
    }
    let entry = tables.flow_fast(headers)?;
    let flow = entry.get();
    if tables.generation(flow.target()) != flow.generation {
        return None;
    }
    let target = tables.target(flow.target())?;
    if (!tables.has_tunnels() && target.mode() == Mode::Ipip)
        || (target.proxy_version != 0 && header_guard::needs_policy(flags, &entry.get()))
        || (flags.intersects(Flags::FIN)
            && !closing::is_expected_fin(&entry, headers.tcp.acknowledgment()))
    {
        return None;
    }
    let now = match tables.time_within_lease() {
        Some(now) => now,
        None => {
            cold_path();
            if tables.lacks_agent(target.service) {
                return None;
            }
            clock()
        }
    };
    let packet = (headers.tcp.flags, headers.tcp.acknowledgment());
    quiet::record_packet(&entry, packet, || headers.tcp.window == 0, now);
    Some((entry, target))
}

/// Returns the reason for forwarding a packet of an established connection.
#[inline(always)]
pub(crate) const fn forwarding_reason(direction: Direction) -> Reason {
    match direction {
        Direction::Forward => Reason::Forward,
        Direction::Reply => Reason::Reply,
    }
}

/// Passes the list of the policy's steps to the macro `$define`, after `$arguments`. Each step is a
/// function of the module that is named before it.
#[macro_export]
macro_rules! policy_steps {
    ($define:ident!($($arguments:tt)*)) => {
        $define! {
            $($arguments)*
            short_path::answer_handshake() -> Search;
            short_path::complete_handshake() -> Search;
            steer::is_local_reply() -> bool;
            steer::check_established() -> bool;
            closing::track_segment() -> bool;
            handshake::find_half_open() -> Search;
            handshake::continue_handshake() -> HandshakeResult;
            handshake::remove_ended_handshake() -> bool;
            retry::retry_other_server() -> bool;
            retry::wait_after_refusal() -> bool;
            admit::admit(attempt) -> AdmitResult;
            admit::is_new_connection(is_admitted) -> bool;
            admit::try_next_server(attempt) -> bool;
            admit::open(attempt) -> bool;
            reclaim::reclaim(attempt) -> bool;
            probe::record_probe_answer() -> bool;
            context::prepare_rewrite() -> u32;
            fragment::check_fragment() -> bool;
            icmp::check_error() -> bool;
            mtu::clamp_mss() -> bool;
            multipath::hide_multipath() -> bool;
            send_proxy::find_pending_header() -> bool;
            send_proxy::write_header() -> bool;
            send_proxy::insert_header() -> bool;
            connection_log::log_verdict() -> bool;
            delivery::read_tag() -> bool;
            delivery::is_late_answer() -> bool;
            delivery::open_direct() -> bool;
            delivery::admit_delivered() -> bool;
            delivery::leaves_retry_to_sender() -> bool;
            delivery::choose_tag() -> bool;
            delivery::choose_way_back() -> bool;
        }
    };
}

macro_rules! define_steps {
    ($($module:ident::$step:ident($($argument:ident)?) -> $result:ty;)+) => {
        /// The steps of the policy for one packet. Each step continues with the packet context as
        /// the previous one has left it.
        ///
        /// In the kernel program, each step is a function with its own stack, which looks up the
        /// context by itself. All other code uses [`DirectSteps`].
        pub trait PolicySteps {
            /// Returns true if the connection log is on.
            fn is_logging(&self) -> bool;
            /// Returns false if no connection has a header of the PROXY protocol.
            fn sends_headers(&self) -> bool;
            /// Returns true if there are other balancers.
            fn has_peers(&self) -> bool;
            /// Returns false if all packets of a handshake take the general steps.
            fn has_short_path(&self) -> bool;
            /// Returns true if the packet comes from the agent's queue. Such packets skip the steps
            /// that only save time, so that the verifier need not check these steps a second time.
            fn is_from_queue(&self) -> bool;
            /// Returns true if the urgent pointer is not 0, so it may be a tag.
            fn has_urgent_pointer(&self) -> bool;
            /// See [`PacketContext::may_need_tag`].
            fn may_need_tag(&self) -> bool;
            /// Returns the TCP flags of the packet.
            fn flags(&self) -> Flags;
            $(
                #[doc = concat!("See [`", stringify!($step), "`](crate::policy::", stringify!($module), ").")]
                fn $step(&mut self $(, $argument: u32)?) -> $result;
            )+
        }

        impl<A: Address, T: Tables<A>> PolicySteps for DirectSteps<'_, A, T> {
            fn is_logging(&self) -> bool {
                !self.0.log_sampling().is_off()
            }
            fn sends_headers(&self) -> bool {
                self.0.sends_headers()
            }
            fn has_peers(&self) -> bool {
                self.0.has_peers()
            }
            fn has_short_path(&self) -> bool {
                self.0.has_short_path()
            }
            fn is_from_queue(&self) -> bool {
                false
            }
            fn has_urgent_pointer(&self) -> bool {
                self.1.urgent != 0
            }
            fn may_need_tag(&self) -> bool {
                self.1.may_need_tag()
            }
            fn flags(&self) -> Flags {
                self.1.segment.flags
            }
            $(
                fn $step(&mut self $(, $argument: u32)?) -> $result {
                    crate::policy::$module::$step(self.0, self.1 $(, $argument)?)
                }
            )+
        }
    };
}

policy_steps!(define_steps!());

/// Runs the steps with these tables and this packet context.
#[derive(Debug)]
pub struct DirectSteps<'a, A, T>(pub &'a T, pub &'a mut PacketContext<A>);

/// Runs the policy on a packet. After that, the packet context contains a verdict.
#[inline(always)]
pub fn steer(steps: &mut impl PolicySteps) {
    let is_tagged = steps.has_peers() && steps.has_urgent_pointer() && steps.read_tag();
    if is_tagged && steps.is_late_answer() {
        return;
    }
    if opens_connection(steps, is_tagged)
        && !(steps.has_peers() && steps.open_direct())
        && !open_with_any_port(steps)
        && reclaim_any(steps)
    {
        open_with_any_port(steps);
    }
    finish(steps);
    if steps.has_peers() && steps.may_need_tag() {
        steps.choose_tag();
    }
}

/// Returns true if the packet opens a connection and is admitted.
///
/// For a SYN, the target is selected before the tables are searched. Then all buckets of the new
/// connection are known, and the CPU reads them at the same time instead of one after the other.
#[inline(always)]
fn opens_connection(steps: &mut impl PolicySteps, is_tagged: bool) -> bool {
    let mut result = AdmitResult::Postponed;
    let mut is_new = false;
    if !steps.is_from_queue() && !is_tagged && steps.flags().is_initial_syn() {
        result = steps.admit(0);
        is_new = steps.is_new_connection(u32::from(result == AdmitResult::Admitted));
    }
    if !is_new {
        if is_established(steps) {
            return false;
        }
        let search = search_half_open(steps);
        if check_handshake(steps, search) {
            return false;
        }
        if is_tagged && steps.flags().is_initial_syn() {
            return steps.admit_delivered();
        }
        // Select the target again if the connection may already have tried a server, or if it may
        // have got room by replacing an old connection.
        if search != Search::NotFound || result != AdmitResult::Admitted {
            result = AdmitResult::Postponed;
        }
    }
    if result == AdmitResult::Postponed {
        result = steps.admit(1);
        // The agent only removes code that a setting excludes directly, so the first test is repeated.
        if !steps.is_from_queue() && is_new && result == AdmitResult::Admitted {
            // Called only to prefetch the buckets of the reply flow, now that its key is known.
            steps.is_new_connection(1);
        }
    }
    match result {
        AdmitResult::Admitted => true,
        AdmitResult::TargetFull => {
            any_attempt(TARGET_ATTEMPTS, |attempt| steps.try_next_server(attempt))
        }
        AdmitResult::Decided | AdmitResult::Postponed => {
            if !steps.is_from_queue() && steps.flags().is_syn_with_ack() {
                steps.record_probe_answer();
            }
            false
        }
    }
}

/// Sets the verdict for a packet of a connection in FLOWS. Returns false if there is no verdict.
#[inline(always)]
fn is_established(steps: &mut impl PolicySteps) -> bool {
    let is_found = steps.check_established();
    if is_found {
        steps.track_segment();
    }
    is_found
}

/// Prepares the rewrite of a packet that is forwarded, and writes to the connection log.
#[inline(always)]
fn finish(steps: &mut impl PolicySteps) {
    let needed = steps.prepare_rewrite();
    if needed & MAY_EXCEED_MSS != 0 {
        steps.clamp_mss();
    }
    if needed & MAY_BE_MULTIPATH != 0 {
        steps.hide_multipath();
    }
    if steps.sends_headers()
        && needed & MAY_HAVE_HEADER != 0
        && steps.find_pending_header()
        && steps.write_header()
    {
        steps.insert_header();
    }
    if steps.is_logging() {
        steps.log_verdict();
    }
}

/// Opens the connection. Returns false if all source ports that were tried are taken.
#[inline(always)]
fn open_with_any_port(steps: &mut impl PolicySteps) -> bool {
    any_attempt(PORT_ATTEMPTS, |attempt| steps.open(attempt))
}

/// Removes an expired connection to make room for the new connection. Returns false if nothing was
/// removed.
#[inline(always)]
fn reclaim_any(steps: &mut impl PolicySteps) -> bool {
    any_attempt(PORT_ATTEMPTS, |attempt| steps.reclaim(attempt))
}

/// Makes up to `count` attempts. Returns true as soon as one succeeds.
#[inline(always)]
fn any_attempt(count: u32, mut succeeds: impl FnMut(u32) -> bool) -> bool {
    for attempt in rounds(count) {
        if succeeds(attempt) {
            return true;
        }
    }
    false
}

/// Runs the policy on a packet that leaves this host. Returns true if it is a reply of a server on
/// this host and has a verdict.
#[inline(always)]
pub fn steer_reply(steps: &mut impl PolicySteps) -> bool {
    let is_handled = steps.is_local_reply()
        && (is_established(steps) || {
            let search = search_half_open(steps);
            check_handshake(steps, search)
        })
        && (!steps.has_peers() || steps.choose_way_back());
    if is_handled {
        finish(steps);
    }
    is_handled
}

/// Runs the policy on a fragment. Its verdict stays unchanged if it belongs to no connection.
#[inline(always)]
pub fn steer_fragment(steps: &mut impl PolicySteps) {
    if steps.check_fragment() {
        steps.prepare_rewrite();
    }
}

/// Searches PENDING, with the [short path](crate::policy::short_path) if the packet has one.
#[inline(always)]
fn search_half_open(steps: &mut impl PolicySteps) -> Search {
    match steps.flags() {
        _ if steps.is_from_queue() || !steps.has_short_path() => steps.find_half_open(),
        flags if flags.is_plain_ack() => steps.complete_handshake(),
        flags if flags.is_syn_with_ack() => steps.answer_handshake(),
        _ => steps.find_half_open(),
    }
}

/// Sets the verdict for a packet of an unfinished handshake. Returns false if there is no such
/// handshake, or if the packet may open a new connection.
#[inline(always)]
fn check_handshake(steps: &mut impl PolicySteps, search: Search) -> bool {
    if search != Search::Found {
        return search == Search::Decided;
    }
    let mut result = steps.continue_handshake();
    if result == HandshakeResult::Continues {
        return true;
    }
    steps.remove_ended_handshake();
    if result == HandshakeResult::Decided {
        return true;
    }
    if result == HandshakeResult::TableFull && reclaim_any(steps) {
        result = steps.continue_handshake();
    }
    let opens_new_connection = match result {
        HandshakeResult::Ended => true,
        HandshakeResult::Continues | HandshakeResult::Decided | HandshakeResult::TableFull => false,
        HandshakeResult::ServerFailed if steps.has_peers() && steps.leaves_retry_to_sender() => {
            false
        }
        HandshakeResult::ServerFailed => steps.retry_other_server() || steps.wait_after_refusal(),
    };
    steps.remove_ended_handshake();
    !opens_new_connection
}

/// Returns true if the packet is a reply of a server on this host.
#[inline(always)]
pub fn is_local_reply<A: Address, T: Tables<A>>(tables: &T, context: &PacketContext<A>) -> bool {
    let key = &context.segment.key;
    let is_local = |flow: &Flow<A>| {
        flow.direction() == Direction::Reply
            && tables
                .target(flow.target())
                .is_some_and(|target| target.mode() == Mode::Local)
    };
    match tables.flow(key) {
        Some(entry) => is_local(&entry.get()),
        None => tables
            .half_open(key)
            .is_some_and(|found| is_local(&found.flow)),
    }
}

/// Sets the verdict for a packet of an established connection. Returns false if there is no
/// verdict. Otherwise, the caller must continue with [`closing::track_segment`].
#[inline(always)]
pub fn check_established<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> bool {
    set_established_verdict(tables, context).is_some()
}

/// Sets the verdict on a packet that belongs to a connection in FLOWS. Returns `None` if there
/// is no such connection, or if the packet opens a new connection in its place. In the latter case,
/// the old connection is removed.
#[inline(always)]
fn set_established_verdict<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> Option<()> {
    let segment = &context.segment;
    // A SYN+ACK is nearly always found in PENDING, which is searched next.
    if segment.flags.intersects(Flags::SYN) {
        tables.prefetch(&segment.key);
    }
    let entry = tables.flow(&segment.key)?;
    // The copy is in the context, because the kernel's stack is too small for it.
    context.half_open.flow = entry.get();
    let flow = &context.half_open.flow;
    let target = tables.target(flow.target())?;
    let is_stale = tables.generation(flow.target()) != flow.generation;
    if replaces_connection(segment, context.tag, flow, is_stale) {
        if tables.log_sampling().tracks_connections() {
            tables.log_removed_connection(&flow.forward_key(|| segment.key, &target));
        }
        connection_count::remove_connection(tables, (&segment.key, flow), &target, &entry);
        return None;
    }
    let Segment { key, flags, .. } = segment;
    if is_stale {
        if quiet::drops_segment(tables, (segment, context.now), (flow, &entry), &target) {
            context.verdict = Verdict::for_flow(Reason::QuietClose, flow, &target);
            return Some(());
        }
        if flags.intersects(Flags::RST) {
            // This end has dropped the connection, so the agent need not reset it again.
            let mark = match flow.direction() {
                Direction::Forward => Progress::CLIENT_GONE,
                Direction::Reply => Progress::SERVER_GONE,
            };
            connection_count::update_progress(tables, (key, flow), &target, &entry, |_| mark);
        } else if flags.intersects(Flags::ACK)
            // The agent needs the numbers from before its FINs to send them again.
            && flow.generation != Generation::CLOSED_QUIETLY
        {
            entry.set_acknowledgment(segment.acknowledgment);
        }
        // If the server answers the client directly, only the client knows the sequence number that
        // resets the server.
        context.verdict = if flags.intersects(Flags::RST) && !flow.sees_all_replies(&target) {
            Verdict::for_flow(Reason::ResetRelayed, flow, &target)
        } else {
            reset_verdict(segment, flow, &target, Reason::CutOff)
        };
        return Some(());
    }
    let hop = context.return_hop;
    if flow.is_from_new_hop(hop)
        && PendingHeader::of_flow(flow).is_none()
        && !context.tag.is_detour()
    {
        if target.mode().sees_replies()
            && let Some(reply) = tables.flow(&flow.pair_key(key, &target))
        {
            reply.set_client_hop(hop);
        }
        entry.set_client_hop(hop);
    }
    context.verdict = Verdict::for_flow(forwarding_reason(flow.direction()), flow, &target);
    Some(())
}

/// Returns true if the packet replaces its connection by a new one, because the old one is closed
/// or `lb` has reset it, or because another balancer has selected a different server.
#[inline(always)]
fn replaces_connection<A: Address>(
    segment: &Segment<A>,
    tag: Tag,
    flow: &Flow<A>,
    is_stale: bool,
) -> bool {
    segment.flags.is_initial_syn()
        && !tag.is_detour()
        && (is_stale
            || (flow.direction() == Direction::Forward && flow.progress().is_closed())
            || tag.target().is_some_and(|target| target != flow.target()))
}
