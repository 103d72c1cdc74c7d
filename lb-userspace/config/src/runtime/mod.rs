//! What operators change while the agent runs. It is stored apart from the configuration file.

pub mod change;
pub mod clock;
pub mod command;
pub mod command_log;
pub mod overrides;
pub mod pauses;
mod private_clients;
mod reads;
pub(crate) mod renames;
pub(crate) mod wildcards;
