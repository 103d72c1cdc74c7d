//! A coverage-guided fuzzer (libFuzzer) for the parsers, the handling of ICMP errors, and the data
//! path on the host. It runs without a sanitizer, because the code under test has no `unsafe` code
//! that could corrupt memory.
//!
//! `cargo xtask fuzz` builds it with instrumentation and runs it.

#![no_main]

use lb_tests::fuzz_seeds;
use lb_tests::rows::fuzz_input;

libfuzzer_sys::fuzz_target!(init: fuzz_seeds::write(fuzz_input::seeds()), |input: &[u8]| {
    if let Err(error) = fuzz_input::check(input) {
        panic!("{error:?}");
    }
});
