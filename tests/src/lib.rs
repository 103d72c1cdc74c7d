//! Shared code of the tests in `it/`. Also re-exports the modules of the crate `lb-lab`, which
//! builds the lab: a test network of namespaces.
//!
//! - [`chaos`]: injects many faults at once and checks the results.
//! - [`containers`]: runs Kubernetes and Docker without changing the machine.
//! - [`framing`]: compares the framing of HTTP/1 with hyper.
//! - [`fuzz_seeds`]: writes the initial inputs of a fuzzer.
//! - [`rows`]: test cases for the data path. Each case ("row") has a packet, the tables and the
//!   expected result.
//! - [`machine`]: runs local programs on another kernel, in a virtual machine.
//! - [`traffic`]: the lab's clients, and raw frames.
//! - [`modified_program`]: an `lb` with a modified kernel program.

pub mod chaos;
pub mod containers;
pub mod framing;
pub mod fuzz_seeds;
pub mod machine;
pub mod modified_program;
pub mod rows;
pub mod traffic;

pub use lb_lab::wait;
pub use lb_lab::{
    balancer, binaries, browser, cluster, deployment, expected_failure, fake, http,
    kernel_features, lab, privilege, privileged,
};
