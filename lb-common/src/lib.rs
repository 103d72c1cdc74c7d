//! Code that the kernel program and the agent of `lb` share: table layouts, packet parsing and the
//! load balancing policy.
//!
//! A module imports only from the modules above it in this list:
//!
//! - [`base`]: hashing, atomic operations, and the list of verdict reasons
//! - [`wire`]: packet headers and addresses
//! - [`tables`]: keys and values of the BPF maps, and the [`Tables`](tables::Tables) trait, through
//!   which the policy reads and writes them
//! - [`packet`]: rewriting a packet in its buffer
//! - [`policy`]: the decision about a packet or a `connect()`, in steps
//! - [`datapath`]: the whole path of a packet
//! - [`dry_run`]: the decision for a SYN without its effects, for `lb trace`
//! - [`fake`]: tables and packets in ordinary memory, for tests
//!
//! The policy does no IO, reads no clock and allocates no memory. It is generic over the `Tables`
//! trait, so the same code runs in the kernel and in ordinary tests.

#![cfg_attr(target_arch = "bpf", feature(asm_experimental_arch))]
#![cfg_attr(not(any(test, feature = "fake", feature = "user")), no_std)]

pub mod base;
pub mod wire;

pub mod tables;

pub mod packet;

pub mod policy;

pub mod datapath;

pub mod dry_run;

#[cfg(feature = "fake")]
pub mod fake;
