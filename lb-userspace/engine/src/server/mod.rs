//! The state of one server, apart from its role.
//!
//! `health` counts passed and failed checks. `agent_check` stores the weight and state from agent
//! checks, which a program on the server answers. `circuit` takes a server out of service after
//! failed client connections. `slow_start` increases the server's share of new connections step by
//! step. `stalls` excludes stalls of the agent from the servers' timeouts.

pub mod agent_check;
pub(crate) mod circuit;
pub(crate) mod health;
pub(crate) mod slow_start;
pub(crate) mod stalls;
