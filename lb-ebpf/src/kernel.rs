//! Wrappers of kernel helpers, and functions that help the verifier.

use aya_ebpf::helpers::generated::{
    bpf_get_prandom_u32, bpf_jiffies64, bpf_ktime_get_coarse_ns, bpf_ktime_get_ns, bpf_redirect,
};
pub use lb_common::base::pod::opaque;
use lb_common::tables::clock::Clock;
use lb_common::tables::flow::Tick;

/// The clock for packets. Like all statics that the kernel program writes, it is in the section
/// `.data.state`, because the agent replaces `.data` as a whole.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".data.state")]
static mut CLOCK: Clock = Clock {
    jiffy_ns: 0,
    offset_ns: 0,
};

#[inline(always)]
fn clock() -> Clock {
    // SAFETY: the static is valid, and each of its words is stored as a whole. Volatile, because
    // another program changes it.
    unsafe { core::ptr::read_volatile(&raw const CLOCK) }
}

#[inline(always)]
fn jiffies() -> u64 {
    // SAFETY: the helper takes nothing and only reads the counter; the verifier replaces it by a
    // load.
    unsafe { bpf_jiffies64() }
}

/// Returns the current time, with the precision of a jiffy of the kernel (1 to 10 ms).
#[inline(always)]
pub fn now() -> Tick {
    clock().tick_at(jiffies())
}

/// Returns the time of [`now`] in nanoseconds, which do not wrap.
#[inline(always)]
pub fn now_ns() -> u64 {
    let jiffies = jiffies();
    clock().nanoseconds(jiffies)
}

/// Sets the clock for packets to the monotonic time. `jiffy` is the length of a jiffy in
/// nanoseconds.
#[inline(always)]
pub fn set_clock(jiffy: u64) {
    let clock = Clock {
        jiffy_ns: jiffy,
        ..clock()
    };
    // SAFETY: the helper takes nothing and only reads the clock.
    let new_clock = clock.synchronize(jiffies(), unsafe { bpf_ktime_get_coarse_ns() });
    // SAFETY: the static is valid, and no other code writes it. The first word only changes before
    // packets arrive, so later readers see either the old or the new clock.
    unsafe { core::ptr::write_volatile(&raw mut CLOCK, new_clock) };
}

/// Returns the exact time in microseconds since the host started.
#[inline(always)]
pub fn now_us() -> u64 {
    // SAFETY: the helper takes nothing and only reads the clock.
    unsafe { bpf_ktime_get_ns() / 1000 }
}

/// Returns the value of a static that the agent sets before it loads the program.
///
/// Such a static must name its section, `.rodata`. Otherwise the compiler merges it with constants
/// that have the same value, and the agent changes these, too.
#[inline(always)]
pub fn setting<T: Copy>(value: &'static T) -> T {
    // SAFETY: a reference is valid. Volatile, because the compiler cannot see that the agent
    // changes the value.
    unsafe { core::ptr::read_volatile(value) }
}

/// Returns a random number.
#[inline(always)]
pub fn random() -> u32 {
    // SAFETY: the helper takes nothing and changes nothing of ours.
    unsafe { bpf_get_prandom_u32() }
}

/// Copies eight bytes with two instructions. The compiler would copy each byte by itself.
///
/// # Safety
/// `from` must be readable and `to` writable. They need no alignment.
#[inline(always)]
pub unsafe fn copy_unaligned(from: *const u64, to: *mut u64) {
    #[cfg(target_arch = "bpf")]
    // SAFETY: the caller promises that both pointers are valid.
    unsafe {
        core::arch::asm!(
            "{word} = *(u64 *)({from} + 0)",
            "*(u64 *)({to} + 0) = {word}",
            word = out(reg) _,
            from = in(reg) from,
            to = in(reg) to,
            options(nostack),
        );
    }
    #[cfg(not(target_arch = "bpf"))]
    // SAFETY: the caller promises that both pointers are valid.
    unsafe {
        to.write_unaligned(from.read_unaligned());
    }
}

/// Sends the packet to a NIC after the program has returned. Returns the return code for that.
///
/// Its type tells the verifier that it is small. Otherwise, the verifier would mistake it for a request
/// for the full policy, and check that again for each way through the fast path.
#[inline(always)]
pub fn redirect(ifindex: u32, flags: u32) -> u8 {
    // SAFETY: the helper only stores where the packet goes.
    unsafe { bpf_redirect(ifindex, flags.into()) as u8 }
}

/// Returns `number`, which is less than 32, but hides its value from the verifier. So the verifier
/// checks the following code once, and not for each possible number. `unknown` is any word with a
/// value that the verifier does not know.
#[inline(always)]
pub fn hide_value(number: usize, unknown: usize) -> usize {
    #[cfg(target_arch = "bpf")]
    let number = {
        let mut number = number;
        // SAFETY: changes nothing, because the second instruction reverses the first.
        unsafe {
            core::arch::asm!(
                "{0} ^= {1}",
                "{0} ^= {1}",
                inout(reg) number,
                in(reg) unknown,
                options(pure, nomem, nostack),
            );
        }
        number
    };
    #[cfg(not(target_arch = "bpf"))]
    let _ = unknown;
    number & 31
}
