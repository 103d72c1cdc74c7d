//! Tests that need root. Each one creates a lab of network namespaces and runs the project's
//! binaries in it.
//!
//! Each folder tests one feature. The names of its modules, such as `variants` or `extended`, say
//! when a test runs: see "Tiers" in `tests/README.md`.

mod balancing;
mod bench;
mod checks;
mod clouds;
mod containers;
mod examples;
mod fixture;
mod forwarding;
mod host;
mod kernel;
mod lab;
mod leader;
mod limits;
mod local_clients;
mod monitoring;
mod operations;
mod other_kernels;
mod packaging;
mod pair;
mod proxy;
mod queue;
mod send_proxy;
