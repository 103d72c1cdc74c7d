//! Keeps the test of a known fault running until the fault is fixed.

/// Runs `case`, which must return an error because of `fault`. Prints a line that `cargo xtask test`
/// counts.
///
/// `case` may only return an error for this fault. It must panic for any other problem, so that a
/// broken set-up fails the test.
///
/// # Panics
/// `case` succeeds.
#[track_caller]
pub fn expect_failure<E>(fault: &str, case: impl FnOnce() -> Result<(), E>) {
    assert!(
        case().is_err(),
        "this fault seems to be fixed, so remove `expect_failure` from the test: {fault}"
    );
    eprintln!("EXPECTED FAILURE: {fault}");
}
