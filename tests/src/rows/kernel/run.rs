//! Runs a program on one packet with BPF_PROG_TEST_RUN, and converts its result.
//!
//! At TC, a test run differs from a real NIC. It cannot pass partial checksums or incomplete
//! network headers to the program. All VLAN tags are in the packet data, although the kernel
//! normally removes the first tag. The result does not say to which NIC a packet is redirected.

use anyhow::{Result, bail};
use aya::programs::{TestRun, TestRunOptions, TestRunResult};
use lb_common::tables::verdict::{PacketAction, Reason};

use crate::rows::frame::{ETH, IP, IP6, checksum_partial};
use crate::rows::{ExitNic, ObservedPacket};

/// Maximum frame length of BPF_PROG_TEST_RUN for a program without support for fragments: a page
/// minus headroom and tailroom.
pub const FRAME_MAX: usize = 3520;

/// Maximum number of bytes that a program adds to a frame: the longest header of the PROXY protocol,
/// and timestamps.
const GROWTH: usize = 116;

const XDP_ABORTED: u32 = 0;
const XDP_DROP: u32 = 1;
const XDP_PASS: u32 = 2;
pub const XDP_TX: u32 = 3;
const XDP_REDIRECT: u32 = 4;
/// `TC_ACT_UNSPEC`, which is -1.
const TC_UNSPEC: u32 = u32::MAX;
const TC_DROP: u32 = 2;
const TC_REDIRECT: u32 = 7;

/// Returns true if BPF_PROG_TEST_RUN can pass `packet` to a TC program without changes.
#[must_use]
pub fn can_run_at_tc(packet: &[u8]) -> bool {
    let min_length = match packet.get(12..ETH) {
        Some([0x08, 0x00]) => ETH + IP,
        Some([0x86, 0xdd]) => ETH + IP6,
        _ => ETH,
    };
    packet.len() >= min_length && !checksum_partial(packet)
}

/// Runs `program` on `packet`. Returns its return value and the frame.
pub fn test_run<P>(program: &P, packet: &[u8]) -> Result<(u32, Vec<u8>)>
where
    P: for<'a> TestRun<Opts<'a> = TestRunOptions<'a>, Result = TestRunResult>,
{
    let mut frame = vec![0; packet.len() + GROWTH];
    let result = program.test_run(TestRunOptions {
        data_in: Some(packet),
        data_out: Some(&mut frame),
        ..TestRunOptions::new()
    })?;
    frame.truncate(result.data_size_out as usize);
    Ok((result.return_value, frame))
}

/// Converts the return value of an XDP program. `reason` is the counted verdict reason.
pub fn result_at_xdp(action: u32, frame: Vec<u8>, reason: Reason) -> Result<ObservedPacket> {
    let (action, exit) = match action {
        XDP_PASS => (action_if_passed(reason), ExitNic::None),
        XDP_TX => (action_if_sent(reason), ExitNic::SameNic),
        XDP_REDIRECT => (action_if_sent(reason), ExitNic::OtherNic),
        XDP_DROP => (PacketAction::Drop, ExitNic::None),
        XDP_ABORTED => bail!("the program aborted, and the counted reason is {reason:?}"),
        other => bail!("the program returned {other}, and the counted reason is {reason:?}"),
    };
    Ok(observed_packet(reason, action, exit, frame))
}

/// Converts the return value of a TC program. `reason` is the counted verdict reason.
pub fn result_at_tc(action: u32, frame: Vec<u8>, reason: Reason) -> Result<ObservedPacket> {
    let (action, exit) = match action {
        TC_UNSPEC => (action_if_passed(reason), ExitNic::None),
        TC_REDIRECT => (action_if_sent(reason), ExitNic::Unknown),
        TC_DROP => (PacketAction::Drop, ExitNic::None),
        other => bail!("the program returned {other}, and the counted reason is {reason:?}"),
    };
    Ok(observed_packet(reason, action, exit, frame))
}

/// Creates a result. A dropped packet has no frame.
fn observed_packet(
    reason: Reason,
    action: PacketAction,
    exit: ExitNic,
    frame: Vec<u8>,
) -> ObservedPacket {
    ObservedPacket {
        reason,
        action,
        exit,
        frame: (action != PacketAction::Drop).then_some(frame),
    }
}

/// Returns what happens to a packet that is passed to the host.
fn action_if_passed(reason: Reason) -> PacketAction {
    match reason.action() {
        PacketAction::Pass => PacketAction::Pass,
        PacketAction::Transmit
        | PacketAction::Deliver
        | PacketAction::Reset
        | PacketAction::Notify
        | PacketAction::Drop => PacketAction::Deliver,
    }
}

/// Returns what happens to a packet that is sent.
fn action_if_sent(reason: Reason) -> PacketAction {
    match reason.action() {
        answer @ (PacketAction::Reset | PacketAction::Notify) => answer,
        PacketAction::Pass
        | PacketAction::Transmit
        | PacketAction::Deliver
        | PacketAction::Drop => PacketAction::Transmit,
    }
}
