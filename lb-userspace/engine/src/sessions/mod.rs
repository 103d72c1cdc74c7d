//! Decides which connections of a drain are closed before its deadline: ADR 56.
//!
//! - `quiet`: what a data path knows about a connection
//! - `list`: what the server says about it
//! - `rule`: the decision, which all data paths and the simulator use
//! - `hold`: when `lb pause --drain` begins to hold new connections

mod hold;
mod list;
mod quiet;
mod rule;

pub use hold::{Hold, HoldPlan};
pub use list::{SessionAnswer, SessionList};
pub use quiet::{FlowSample, FlowWatch, LARGE_ANSWER, Silence};
pub use rule::{CloseRule, Question};
