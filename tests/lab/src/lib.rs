//! A lab of network namespaces for tests and benchmarks, and the programs that run in it. The
//! binary `lab` is the interactive version.
//!
//! - [`lab`]: network namespaces, veths and a switch. Dropping the lab removes them.
//! - [`cluster`], [`balancer`]: run `raft-node` and `lb` in a lab.
//! - [`deployment`]: starts a lab with a Raft cluster and `lb`.
//! - [`traffic`]: clients that write, read, connect and transfer data, and record the results.
//! - [`fake`]: test servers with responses that the test controls.
//! - [`browser`]: a headless browser.
//! - [`http`]: a small HTTP client.
//! - [`expected_failure`]: marks the test of a known fault.
//!
//! This crate does not depend on the other crates of the project. It uses their public interfaces:
//! processes, configuration, packets and JSON.

pub mod balancer;
pub mod binaries;
pub mod browser;
mod capabilities;
pub mod cluster;
pub mod deployment;
pub mod expected_failure;
pub mod fake;
pub mod http;
pub mod kernel_features;
pub mod lab;
pub mod privilege;
mod server_exits;
pub mod traffic;
pub mod wait;
