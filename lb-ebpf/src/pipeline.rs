//! Processes a packet with `lb_common`, in the same way for every hook. The functions that access
//! the packet are subprograms, and the steps of the policy between them are global functions. So
//! each has its own stack, and they run one after the other.
//!
//! Each function returns a number, even if the caller does not need it. Otherwise, the register for
//! the return value could still contain a pointer to the stack, which the verifier rejects.

use core::marker::PhantomData;

use lb_common::datapath::{self, FastPath, Packet, PacketResult};
use lb_common::packet::header_segment::Edit;
use lb_common::policy::firewall::{Judgment, judge, judged_service};
use lb_common::policy::steer::{self, PacketContext, PolicySteps};
use lb_common::policy::{connection_log, fragment, icmp, relay};
use lb_common::tables::SharedTables as _;
use lb_common::tables::flow::Direction;
use lb_common::tables::verdict::{PacketAction, Reason, Verdict};
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_common::wire::eth::EthernetHeader;
use lb_common::wire::network::NetworkHeader as _;
use lb_common::wire::tcp::Flags;

use crate::packet::Hook;
use crate::policy::Policy;
use crate::replicate::has_peer;
use crate::tables::{AddressFamily, Maps};
use crate::{admission, firewall, kernel, log, probe, report};

// Results of `fast_path_or_parse` that are not return codes.
/// The packet is parsed into its context, and the full policy must decide.
const NEEDS_POLICY: i32 = i32::MIN;
/// The packet context contains a verdict, which must still be applied.
const HAS_VERDICT: i32 = NEEDS_POLICY + 1;

/// Processes a packet that arrives. Returns the return code of the program.
#[inline(always)]
pub fn steer<P: Hook>(packet: &mut P) -> i32 {
    match packet.ether_type() {
        None => pass(packet, Reason::Truncated),
        Some(EthernetHeader::IPV4) => process_packet::<Ipv4, P>(packet),
        Some(EthernetHeader::IPV6) => process_packet::<Ipv6, P>(packet),
        Some(_) => pass(packet, Reason::NotIp),
    }
}

#[inline(never)]
fn pass<P: Hook>(packet: &P, reason: Reason) -> i32 {
    // XDP has counted the packet.
    if P::follows_xdp() {
        return pass_uncounted(packet);
    }
    let result = PacketResult::not_sent(Verdict::without_service(reason));
    finish(packet, packet.length(), &result)
}

#[inline(always)]
fn pass_uncounted<P: Hook>(packet: &P) -> i32 {
    let verdict = Verdict::without_service(Reason::NotOurs);
    packet.return_code(&PacketResult::not_sent(verdict))
}

/// Returns true if the hook only gets whole TCP segments. The verifier knows the answer, and skips the
/// code for all other packets.
#[inline(always)]
fn has_only_segments<P: Hook>() -> bool {
    admission::is_admission() || P::follows_xdp()
}

/// Counts the verdict on a packet that had `length` bytes when it arrived. Returns the return code
/// of the program.
#[inline(always)]
fn finish<P: Hook>(packet: &P, length: usize, result: &PacketResult) -> i32 {
    report::count(&result.verdict, length);
    packet.return_code(result)
}

#[inline(always)]
fn process_packet<A: AddressFamily, P: Hook>(packet: &mut P) -> i32
where
    Policy<A>: PolicySteps,
{
    if !A::is_used() {
        let reason = datapath::unused_family_reason::<A, P>(packet);
        return pass(packet, reason);
    }
    if log::tracks_connections() && !P::follows_xdp() {
        count_bytes::<A, P>(packet);
    }
    if firewall::is_obeyed()
        && !P::follows_xdp()
        && let Some((_, headers)) = packet.headers::<A>()
        && headers.tcp.flags.intersects(Flags::FIN | Flags::RST)
    {
        report_close::<A, P>(packet);
    }

    let mut result = fast_path_or_parse::<A, P>(packet);
    if result > HAS_VERDICT {
        return result;
    }
    if may_be_jumbogram::<A, P>(packet) && packet.hide_jumbo_option() {
        result = parse_again::<A, P>(packet);
    }
    let code = process_parsed::<A, P>(packet, result);
    if may_be_jumbogram::<A, P>(packet) {
        packet.restore_jumbo_option();
    }
    code
}

#[inline(always)]
fn may_be_jumbogram<A: AddressFamily, P: Hook>(packet: &P) -> bool {
    A::Header::ETHER_TYPE == EthernetHeader::IPV6 && packet.is_big()
}

#[inline(never)]
fn parse_again<A: AddressFamily, P: Hook>(packet: &mut P) -> i32 {
    match parse::<A, P>(packet) {
        true => NEEDS_POLICY,
        false => HAS_VERDICT,
    }
}

/// Continues with this `result` of [`fast_path_or_parse`]. Returns the return code of the program.
#[inline(always)]
fn process_parsed<A: AddressFamily, P: Hook>(packet: &mut P, result: i32) -> i32
where
    Policy<A>: PolicySteps,
{
    if firewall::is_obeyed() && result == NEEDS_POLICY {
        let result = ask_firewall::<A, P>(packet);
        if result > HAS_VERDICT {
            return result;
        }
    }
    let length = packet.length();
    let refusals = run_policy::<A, P>(packet, result);
    let Some(context) = Maps::context::<A>() else {
        return pass(packet, Reason::Unfinished);
    };
    let reason = context.verdict.reason;
    if !has_only_segments::<P>() && matches!(reason, Reason::Fragment | Reason::NotTcp) {
        let ifindex = match reason {
            Reason::Fragment => process_fragment::<A, P>(packet),
            _ => process_error::<A, P>(packet),
        };
        // The steps have changed the context through references of their own.
        let unfinished = Verdict::without_service(Reason::Unfinished);
        let verdict = Maps::context::<A>().map_or(unfinished, |context| context.verdict);
        return finish_policy(packet, length, &PacketResult { verdict, ifindex });
    }
    // The host's NAT may have given a connection of the proxy other ports. If not, the host answers as
    // for any listening socket.
    if firewall::is_obeyed()
        && !has_only_segments::<P>()
        && context.is_unknown()
        && !context.tag.is_detour()
        && !firewall::was_forwarded(&context.segment.key)
    {
        count_unknown(context, length);
        return pass_uncounted(packet);
    }
    admission::refuse_instead_of_waiting(context);
    if !admission::is_admission() {
        report_to_queue::<A, P>(packet, context);
    }
    if firewall::is_obeyed() {
        report_reset(context);
    }
    if may_be_jumbogram::<A, P>(packet) && datapath::replaces_network_header(context) {
        packet.remove_jumbo_option();
    }
    if context.has_new_options != 0 {
        write_options::<A, P>(packet, context);
    }
    if has_edit(context) {
        apply_edit::<A, P>(packet, context);
    }
    let ifindex = match context.verdict.reason {
        reason if !has_only_segments::<P>() && refusals != 0 && reason.is_forwarded() => {
            forward_error::<A, P>(packet, context)
        }
        _ => apply_verdict::<A, P>(packet, context),
    };
    if has_peer() && refusals == 0 && context.has_tag() {
        write_tag::<A, P>(packet, context);
    }
    let verdict = context.verdict;
    finish_policy(packet, length, &PacketResult { verdict, ifindex })
}

/// Same as [`finish`]. The code for all verdicts is large, so the program has only one copy of it.
#[inline(never)]
fn finish_policy<P: Hook>(packet: &P, length: usize, result: &PacketResult) -> i32 {
    finish(packet, length, result)
}

#[inline(never)]
fn count_unknown<A: AddressFamily>(context: &PacketContext<A>, length: usize) -> bool {
    report::count(&context.verdict, length);
    report::count_policy_verdict(&context.verdict) && A::send_event()
}

/// Lets the host's firewall judge a parsed SYN. Returns the return code of the program, or
/// [`NEEDS_POLICY`]. A SYN is only counted once, with the verdict on its copy.
#[inline(never)]
fn ask_firewall<A: AddressFamily, P: Hook>(packet: &mut P) -> i32 {
    let Some(context) = Maps::context::<A>() else {
        return pass(packet, Reason::Unfinished);
    };
    let Some(service) = judged_service(&Maps, context) else {
        return match P::follows_xdp() {
            true => pass_uncounted(packet),
            false => NEEDS_POLICY,
        };
    };
    let Some(is_copy) = packet.take_copy_mark() else {
        return pass_uncounted(packet);
    };
    let reason = match judge(&Maps, &context.segment, is_copy, context.now) {
        Judgment::Proxied => return pass_uncounted(packet),
        Judgment::Accepted => return NEEDS_POLICY,
        Judgment::AskHost => {
            packet.queue_copy();
            return pass_uncounted(packet);
        }
        Judgment::Duplicate => Reason::SynLost,
        Judgment::Blocked => Reason::Firewall,
    };
    let verdict = Verdict::for_service(reason, service);
    context.verdict = verdict;
    report::count_event(&verdict);
    A::send_event();
    finish(packet, packet.length(), &PacketResult::not_sent(verdict))
}

#[inline(never)]
fn report_close<A: AddressFamily, P: Packet>(packet: &mut P) -> bool {
    // After this call, the compiler must read the packet's bounds from its context again. Otherwise,
    // it passes them as 32-bit arguments, which the verifier rejects.
    let Some(context) = Maps::context::<A>() else {
        return false;
    };
    let Some((_, headers)) = packet.headers::<A>() else {
        return false;
    };
    context.segment.key = headers.key();
    firewall::report_close(&context.segment.key)
}

/// Like [`report_close`], if the client gets a RST: it will then send no FIN.
#[inline(never)]
fn report_reset<A: AddressFamily>(context: &PacketContext<A>) -> bool {
    let is_from_server = context.verdict.direction == Direction::Reply;
    match context.verdict.action() {
        PacketAction::Reset => firewall::report_close(&context.segment.key),
        PacketAction::Transmit
            if is_from_server && context.segment.flags.intersects(Flags::RST) =>
        {
            firewall::report_close(&context.rewrite.to.reversed())
        }
        _ => false,
    }
}

/// Passes a packet of an unknown connection to the host if it belongs to a socket: one of the proxy,
/// or of the program that had the port before. Returns true in that case.
#[inline(never)]
fn leave_to_host<A: AddressFamily, P: Hook>(packet: &P, context: &mut PacketContext<A>) -> bool {
    let key = &context.segment.key;
    let is_of_host = packet.has_connection(key) || firewall::is_proxied(key);
    if is_of_host {
        context.verdict = Verdict::without_service(Reason::NotOurs);
    }
    is_of_host
}

/// Runs the full policy, if the `result` of [`fast_path_or_parse`] asks for it or the packet is an
/// ICMP error that refuses a connection. Returns 1 for such an error, and 0 for other packets.
///
/// The verifier checks the caller's remaining functions again for each value that it knows, and
/// they are half of its work. So this function has its own stack, and hides its result.
#[inline(never)]
fn run_policy<A: AddressFamily, P: Hook>(packet: &mut P, result: i32) -> usize
where
    Policy<A>: PolicySteps,
{
    let is_refusal =
        result == HAS_VERDICT && !admission::is_admission() && parse_refusal::<A, P>(packet);
    if result == NEEDS_POLICY || is_refusal {
        steer::steer(&mut Policy::<A>(PhantomData));
    }
    let is_of_host = !has_only_segments::<P>()
        && result == NEEDS_POLICY
        && (Maps::context::<A>().filter(|context| context.is_unknown()))
            .is_some_and(|context| leave_to_host::<A, P>(packet, context));
    if has_peer()
        && result == NEEDS_POLICY
        && !is_of_host
        && let Some(context) = Maps::context::<A>().filter(|context| context.may_be_relayed())
    {
        relay::<A, P>(packet, context);
    }
    kernel::hide_value(usize::from(is_refusal), packet.length())
}

#[inline(never)]
fn count_bytes<A: AddressFamily, P: Packet>(packet: &mut P) -> bool {
    connection_log::count_bytes::<A, _, _>(packet, &Maps).is_some()
}

/// Runs the fast path, and returns the return code of the program. If the fast path cannot decide,
/// parses the packet, and returns [`NEEDS_POLICY`] or [`HAS_VERDICT`].
#[inline(never)]
fn fast_path_or_parse<A: AddressFamily, P: Hook>(packet: &mut P) -> i32 {
    // The queue only has whole TCP segments of a client's handshake, so the verifier can skip the
    // code for all other packets.
    if admission::is_admission() {
        return match parse::<A, P>(packet) {
            true => NEEDS_POLICY,
            false => pass(packet, Reason::Unfinished),
        };
    }
    if P::follows_xdp() {
        let is_syn = packet.headers::<A>().is_some_and(|(eth, headers)| {
            headers.tcp.flags.is_initial_syn() && Maps.own_mac(eth.destination).is_some()
        });
        return match is_syn && parse::<A, P>(packet) {
            true => NEEDS_POLICY,
            false => pass_uncounted(packet),
        };
    }
    let partial = packet.partial_checksum();
    // A tunnel header does not count. Without tunnels, no register has to keep the length.
    let original_length = Maps.has_tunnels().then(|| packet.length());
    match datapath::fast_path::<A, _, _>(packet, &Maps, partial, kernel::now) {
        FastPath::Forwarded(result) => {
            if result.verdict.reason == Reason::Closing {
                report::count_event(&result.verdict);
            }
            finish(packet, original_length.unwrap_or(packet.length()), &result)
        }
        FastPath::NotForwarded(reason) => pass(packet, reason),
        FastPath::NeedsPolicy if parse::<A, P>(packet) => NEEDS_POLICY,
        FastPath::NeedsPolicy => HAS_VERDICT,
    }
}

#[inline(always)]
fn parse<A: AddressFamily, P: Packet>(packet: &mut P) -> bool {
    let Some(context) = Maps::context::<A>() else {
        return false;
    };
    let needs_policy = datapath::parse(packet, context, kernel::now());
    admission::prepare(context);
    needs_policy
}

#[inline(never)]
fn relay<A: AddressFamily, P: Packet>(packet: &P, context: &mut PacketContext<A>) -> bool {
    relay::relay(packet, &Maps, context)
}

#[inline(never)]
fn relay_reply<A: AddressFamily, P: Packet>(packet: &P) -> bool {
    Maps::context::<A>().is_some_and(|context| datapath::relay_reply(packet, &Maps, context))
}

#[inline(never)]
fn write_tag<A: AddressFamily, P: Hook>(packet: &mut P, context: &PacketContext<A>) -> bool {
    let partial = packet.partial_checksum();
    datapath::write_tag(packet, context, partial)
}

#[inline(never)]
fn write_options<A: AddressFamily, P: Packet>(packet: &mut P, context: &PacketContext<A>) -> bool {
    datapath::write_options(packet, context)
}

#[inline(always)]
fn has_edit<A>(context: &PacketContext<A>) -> bool {
    Maps.sends_headers() && context.edit.kind != Edit::None
}

#[inline(never)]
fn apply_edit<A: AddressFamily, P: Hook>(packet: &mut P, context: &mut PacketContext<A>) -> bool {
    let partial = packet.partial_checksum();
    datapath::apply_edit(packet, context, partial)
}

#[inline(never)]
fn apply_verdict<A: AddressFamily, P: Hook>(packet: &mut P, context: &mut PacketContext<A>) -> u32 {
    let partial = packet.partial_checksum();
    let ifindex = datapath::apply_verdict(packet, context, partial);
    if context.verdict.reason == Reason::Established {
        probe::note_handshake(context.verdict.target);
    }
    if report::count_policy_verdict(&context.verdict) {
        A::send_event();
    }
    ifindex
}

/// Gives the agent's queue what it needs of the packet. Must be called before the packet is changed.
#[inline(never)]
fn report_to_queue<A: AddressFamily, P: Hook>(packet: &P, context: &PacketContext<A>) -> bool {
    let reported = match context.verdict.reason {
        Reason::Queued => report::queue::send_packet(packet, context),
        Reason::Opened | Reason::Redispatched | Reason::SynUnanswered
            if context.verdict.mode.sees_replies() =>
        {
            report::queue::store_syn(packet, context)
        }
        Reason::RefusalWithheld => report::queue::send_refusal(context),
        _ => None,
    };
    reported.is_some()
}

#[inline(never)]
fn parse_refusal<A: AddressFamily, P: Hook>(packet: &mut P) -> bool {
    packet.pull_headers();
    Maps::context::<A>().is_some_and(|context| icmp::parse_refusal(packet, &Maps, context))
}

/// Translates an ICMP error about one of our connections, and leaves other packets unchanged.
#[inline(always)]
fn process_error<A: AddressFamily, P: Hook>(packet: &mut P) -> u32
where
    Policy<A>: PolicySteps,
{
    if !parse_error::<A, P>(packet) || !Policy::<A>(PhantomData).check_error() {
        return 0;
    }
    Maps::context::<A>().map_or(0, |context| forward_error::<A, P>(packet, context))
}

#[inline(never)]
fn parse_error<A: AddressFamily, P: Hook>(packet: &mut P) -> bool {
    packet.pull_headers();
    Maps::context::<A>().is_some_and(|context| icmp::parse_error(packet, context))
}

#[inline(never)]
fn forward_error<A: AddressFamily, P: Hook>(packet: &mut P, context: &mut PacketContext<A>) -> u32 {
    let ifindex = icmp::forward_error(packet, context);
    if report::count_policy_verdict(&context.verdict) {
        A::send_event();
    }
    ifindex
}

#[inline(always)]
fn process_fragment<A: AddressFamily, P: Hook>(packet: &mut P) -> u32
where
    Policy<A>: PolicySteps,
{
    let Some(is_first) = parse_fragment::<A, P>(packet) else {
        return 0;
    };
    steer::steer_fragment(&mut Policy::<A>(PhantomData));
    forward_fragment::<A, P>(packet, is_first)
}

#[inline(never)]
fn parse_fragment<A: AddressFamily, P: Hook>(packet: &mut P) -> Option<bool> {
    packet.pull_headers();
    fragment::parse_fragment(packet, &Maps, Maps::context::<A>()?)
}

#[inline(never)]
fn forward_fragment<A: AddressFamily, P: Packet>(packet: &mut P, is_first: bool) -> u32 {
    Maps::context::<A>().map_or(0, |context| {
        fragment::forward_fragment(packet, context, is_first)
    })
}

/// Processes a packet that leaves this host, and returns the return code that `finish` selects.
/// `finish` gets `None` if the packet is not a reply of a server on this host. The result has a NIC
/// only if the packet does not continue on its way.
#[inline(always)]
pub fn steer_reply<P: Hook>(packet: &mut P, finish: impl Fn(Option<PacketResult>) -> i32) -> i32 {
    match packet.ether_type() {
        Some(EthernetHeader::IPV4) => finish(process_reply::<Ipv4, P>(packet)),
        Some(EthernetHeader::IPV6) if Ipv6::is_used() => {
            if packet.is_big() {
                packet.hide_jumbo_option();
            }
            let code = finish(process_reply::<Ipv6, P>(packet));
            if packet.is_big() {
                packet.restore_jumbo_option();
            }
            code
        }
        _ => finish(None),
    }
}

#[inline(always)]
fn process_reply<A: AddressFamily, P: Hook>(packet: &mut P) -> Option<PacketResult>
where
    Policy<A>: PolicySteps,
{
    let has_verdict = A::is_used()
        && parse_reply::<A, P>(packet)
        && (steer::steer_reply(&mut Policy::<A>(PhantomData))
            || (has_peer() && relay_reply::<A, P>(packet)));
    if !has_verdict {
        return None;
    }
    let context = Maps::context::<A>()?;
    // This hook cannot send a RST back, so a packet that would be answered with a RST is dropped.
    context.verdict.silent = true;
    if context.verdict.reason == Reason::RefusalWithheld {
        report_refusal(context);
    }
    if may_be_jumbogram::<A, P>(packet) && datapath::replaces_network_header(context) {
        packet.remove_jumbo_option();
    }
    if context.has_new_options != 0 {
        write_options::<A, P>(packet, context);
    }
    if has_edit(context) {
        apply_edit::<A, P>(packet, context);
    }
    let mut ifindex = apply_verdict::<A, P>(packet, context);
    if has_peer() && context.has_tag() {
        write_tag::<A, P>(packet, context);
    }
    let reason = context.verdict.reason;
    if reason.is_forwarded() && !matches!(reason, Reason::HeaderRepeated | Reason::Relayed) {
        ifindex = redirect_reply::<A, P>(packet, context);
    }
    let verdict = context.verdict;
    Some(PacketResult { verdict, ifindex })
}

#[inline(never)]
fn redirect_reply<A: AddressFamily, P: Packet>(packet: &mut P, context: &PacketContext<A>) -> u32 {
    datapath::redirect_reply(packet, context)
}

#[inline(never)]
fn report_refusal<A: AddressFamily>(context: &PacketContext<A>) -> bool {
    report::queue::send_refusal(context).is_some()
}

#[inline(never)]
fn parse_reply<A: AddressFamily, P: Packet>(packet: &mut P) -> bool {
    Maps::context::<A>()
        .is_some_and(|context| datapath::parse_reply(packet, &Maps, context, kernel::now()))
}
