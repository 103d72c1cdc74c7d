//! Runs code under `loom`, with a fence for each call of `lb_common::base::order`. The tests use only
//! relaxed loads and stores, like the kernel program, so these calls are all the order that there is.
//!
//! `loom` knows no address dependencies. The fence for `read_after` orders more loads than the
//! dependency does, so `tests/it/kernel/order` checks where the dependency leads.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::panic::Location;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lb_common::base::order::MODEL_FENCE;

/// The file and the line of a call.
type Call = (&'static str, u32);

// All threads of a model run in the thread of its test.
thread_local! {
    static SEEN: RefCell<BTreeSet<Call>> = RefCell::default();
    static REMOVED: RefCell<BTreeSet<Call>> = RefCell::default();
}

fn fence(ordering: Ordering, location: &'static Location<'static>) {
    let call = (location.file(), location.line());
    SEEN.with_borrow_mut(|seen| seen.insert(call));
    if !REMOVED.with_borrow(|removed| removed.contains(&call)) {
        loom::sync::atomic::fence(ordering);
    }
}

/// Returns true if `model` returns true for all orders in which its threads can run, and in which
/// they can see each other's stores. The number of switches between the threads is limited.
pub fn holds_in_all_orders(model: impl Fn() -> bool + Send + Sync + 'static) -> bool {
    let holds = Arc::new(AtomicBool::new(true));
    let result = Arc::clone(&holds);
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(3);
    MODEL_FENCE.set(Some(fence));
    builder.check(move || _ = result.fetch_and(model(), Ordering::Relaxed));
    MODEL_FENCE.set(None);
    holds.load(Ordering::Relaxed)
}

/// Asserts that `holds` returns true, and that it returns false without any one of the calls in
/// `file`. The calls in the other files of `lb-common/src` have no effect meanwhile, so that their
/// fences cannot hide a missing dependency.
pub fn assert_needs_each_call(file: &str, holds: impl Fn() -> bool) {
    assert!(holds(), "a wrong result is possible");
    let (calls, others): (BTreeSet<Call>, _) = (SEEN.take().into_iter())
        .filter(|(path, _)| path.contains("lb-common/src/"))
        .partition(|(path, _)| path.ends_with(file));
    assert!(!calls.is_empty(), "{file} orders nothing");
    let holds_without = |call: Option<Call>| {
        REMOVED.set(others.iter().copied().chain(call).collect());
        let result = holds();
        REMOVED.take();
        result
    };
    assert!(others.is_empty() || holds_without(None), "needs {others:?}");
    for call in calls {
        assert!(!holds_without(Some(call)), "no model needs {call:?}");
        println!("without {call:?}, a wrong result is possible");
    }
}
