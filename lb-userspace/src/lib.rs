//! The command line of `lb`. The agent is in [`lb_shell`].
//!
//! These are two crates, so that only the agent needs the time of a full optimization.

pub mod cli;
