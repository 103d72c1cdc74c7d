//! The agent and the command line of `lb`.
//!
//! - `shell` does the agent's IO. [`lb_engine`] decides which servers are used.
//! - `cli` is the command line.

pub mod cli;
pub mod shell;
