//! Admits connections from the agent's queue.
//!
//! The agent loads a second copy of the program `lb`, with ADMITS set, and runs it on a packet that
//! it has stored. So these connections get the same verdict as any other. The program returns the
//! verdict, and the agent sends the frame.
//!
//! This copy gets few packets. So it has no prefetches and no shortcuts: the verifier would need more
//! time for them than they save.

use lb_common::datapath::PacketResult;
use lb_common::policy::context::PacketContext;
use lb_common::tables::queue::{Admission, AdmissionTarget, ReservedIndex};
use lb_common::tables::tried::TriedServers;
use lb_common::tables::variables;
use lb_common::tables::verdict::{Reason, Verdict};

use crate::kernel;
use crate::maps::variable;
use crate::tables::read;

/// Nonzero if this copy of the program admits connections from the queue.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".rodata")]
static ADMITS: u8 = 0;

/// Returns true if this copy of the program admits connections from the queue. The verifier knows
/// the answer, and removes the code for the other case.
#[inline(always)]
pub fn is_admission() -> bool {
    kernel::setting(&ADMITS) != 0
}

/// Called before the policy. Marks a connection from the queue, so that the rate limit does not
/// count it again.
#[inline(always)]
pub fn prepare<A>(context: &mut PacketContext<A>) {
    if is_admission() {
        context.tried = TriedServers::QUEUED;
    }
}

/// Called after the policy: if the connection would have to wait again, turns the verdict into a
/// refusal. The agent can then send this refusal if it decides to end the wait.
#[inline(always)]
pub fn refuse_instead_of_waiting<A>(context: &mut PacketContext<A>) {
    if is_admission() && context.verdict.reason == Reason::Queued {
        context.verdict.reason = context.verdict.refusal;
    }
}

/// Stores the server and the service of the verdict for the agent.
#[inline(always)]
pub fn store_target(verdict: &Verdict) {
    if is_admission()
        && let Some(stored) = variable(variables::ADMISSION)
    {
        let target = AdmissionTarget {
            target: verdict.target,
            service: verdict.service,
            reserved: 0,
        };
        // SAFETY: the element exists as long as the map. The agent runs the program again only
        // after it has read the element.
        unsafe { stored.write(target) };
    }
}

/// Returns the return code of the program.
#[inline(always)]
pub fn return_code(result: &PacketResult) -> i32 {
    Admission::return_code(&result.verdict, result.ifindex) as i32
}

/// Returns how many connections were admitted from the queue, but are not counted yet. Returns 0 in
/// the copy of the program that is attached to NICs.
#[inline(always)]
pub fn reserved(index: ReservedIndex) -> u32 {
    if !is_admission() {
        return 0;
    }
    read(variables::reserved(index))
}
