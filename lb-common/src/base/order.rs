//! The order in which other CPUs see loads and stores (docs/design/0051). Code that depends on this
//! order calls one of these operations, and says what it orders.
//!
//! | operation | kernel program for x86-64 | with the feature `weak-memory` | agent |
//! |---|---|---|---|
//! | [`publish`] | store | `xchg` | release fence, store |
//! | [`read_after`] | nothing | address dependency | acquire fence |
//! | [`barrier`] | nothing | fetching atomic on the stack | acquire and release fence |
//! | `full_barrier` | not available | not available | sequentially consistent fence |
//!
//! In the kernel program, each [atomic operation](crate::base::atomic) that returns a value is a
//! full barrier. A comparison that fails orders nothing, and a branch does not order loads.

#[cfg(not(target_arch = "bpf"))]
use core::sync::atomic::Ordering;

use crate::base::atomic::Word;
#[cfg(target_arch = "bpf")]
use crate::base::atomic::instructions;

#[cfg(target_arch = "bpf")]
const IS_WEAK: bool = cfg!(feature = "weak-memory");

/// Stores `value`. A CPU that sees this store or a later one can also see all earlier stores. That
/// CPU must order its loads, with [`read_after`] or [`barrier`].
#[inline(always)]
#[cfg_attr(feature = "fake", track_caller)]
pub fn publish<T>(word: impl Word<T>, value: T) {
    #[cfg(target_arch = "bpf")]
    match IS_WEAK {
        true => return word.exchange(value),
        false => instructions::compiler_barrier(),
    }
    #[cfg(not(target_arch = "bpf"))]
    fence(Ordering::Release);
    word.store(value);
}

/// The number 0, which a CPU only knows after a load has ended. A CPU cannot begin a load before it
/// knows the address, so adding this number to an address orders the two loads.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Dependency(u64);

impl Dependency {
    /// Returns `index`. Elements that are looked up with the result are read after the first load.
    #[inline(always)]
    pub const fn index(self, index: u32) -> u32 {
        index.wrapping_add(self.0 as u32)
    }

    /// Returns `pointer`. Loads through the result come after the first load.
    #[inline(always)]
    pub const fn pointer<T>(self, pointer: *mut T) -> *mut T {
        pointer.wrapping_byte_add(self.0 as usize)
    }
}

/// Orders the loads from which `loaded` was computed before the loads that use the result. This is
/// the only operation that is cheap enough for each packet.
///
/// Call this before `loaded` is compared. Afterwards, the compiler may replace it by a constant.
#[inline(always)]
#[cfg_attr(feature = "fake", track_caller)]
pub fn read_after(loaded: impl Into<u64>) -> Dependency {
    #[cfg(target_arch = "bpf")]
    if IS_WEAK {
        return Dependency(instructions::and_zero(loaded.into()));
    }
    #[cfg(not(target_arch = "bpf"))]
    fence(Ordering::Acquire);
    let _ = loaded;
    Dependency(0)
}

/// Orders earlier loads before later loads, and earlier stores before later stores.
#[inline(always)]
#[cfg_attr(feature = "fake", track_caller)]
pub fn barrier() {
    #[cfg(target_arch = "bpf")]
    match IS_WEAK {
        true => instructions::fetch_on_stack(),
        false => instructions::compiler_barrier(),
    }
    #[cfg(not(target_arch = "bpf"))]
    fence(Ordering::AcqRel);
}

/// Like [`barrier`], but also orders earlier stores before later loads. It includes the accesses of
/// this thread's system calls: the kernel updates an element of a BPF array with a plain copy.
#[cfg(not(target_arch = "bpf"))]
#[cfg_attr(feature = "fake", track_caller)]
pub fn full_barrier() {
    fence(Ordering::SeqCst);
}

#[cfg(not(target_arch = "bpf"))]
#[inline(always)]
#[cfg_attr(feature = "fake", track_caller)]
fn fence(ordering: Ordering) {
    #[cfg(feature = "fake")]
    if let Some(fence) = MODEL_FENCE.get() {
        return fence(ordering, core::panic::Location::caller());
    }
    core::sync::atomic::fence(ordering);
}

/// A fence of a model checker. The second argument is the place that uses the operation.
#[cfg(feature = "fake")]
pub type ModelFence = fn(Ordering, &'static core::panic::Location<'static>);

#[cfg(feature = "fake")]
std::thread_local! {
    /// Replaces the fences of this thread, so that a model checker sees the operations that the code
    /// under test really calls.
    pub static MODEL_FENCE: core::cell::Cell<Option<ModelFence>> = const { core::cell::Cell::new(None) };
}
