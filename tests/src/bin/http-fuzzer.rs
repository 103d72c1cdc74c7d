//! A coverage-guided fuzzer (libFuzzer) for the framing of HTTP/1, with hyper as its oracle.
//!
//! `cargo xtask fuzz` builds it with instrumentation and runs it.

#![no_main]

use lb_tests::{framing, fuzz_seeds};

libfuzzer_sys::fuzz_target!(init: fuzz_seeds::write(framing::seeds()), |input: &[u8]| {
    if let Err(error) = framing::check_fuzz_input(input) {
        panic!("{error:?}");
    }
});
