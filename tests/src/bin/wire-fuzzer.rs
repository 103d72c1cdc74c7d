//! A coverage-guided fuzzer (libFuzzer) for the parsers, the handling of ICMP errors, and the data
//! path on the host. It runs without a sanitizer, because the code under test has no `unsafe` code
//! that could corrupt memory.
//!
//! `cargo xtask fuzz` builds it with instrumentation and runs it.

#![no_main]

use std::env;
use std::path::Path;

use lb_tests::rows::fuzz_input;

/// Environment variable with the directory for the initial inputs. If it is not set, none are
/// written.
const SEEDS: &str = "LB_FUZZ_SEEDS";

fn seed() {
    if let Some(directory) = env::var_os(SEEDS) {
        fuzz_input::write_seeds(Path::new(&directory)).expect("the seeds can be written");
    }
}

libfuzzer_sys::fuzz_target!(init: seed(), |input: &[u8]| {
    if let Err(error) = fuzz_input::check(input) {
        panic!("{error:?}");
    }
});
