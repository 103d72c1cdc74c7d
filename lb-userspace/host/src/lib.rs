//! What the agent needs from its host: its own [`process`], and the [`network`] around it.

pub mod network;
pub mod process;
