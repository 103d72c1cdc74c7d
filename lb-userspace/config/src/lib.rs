//! The validated configuration. The engine and the `shell` use it without further checks.
//!
//! A [`Config`] that was read from a file follows all rules of `docs/reference/configuration.md`: all
//! references between tables exist, addresses are usable, listeners are unique, durations are in
//! range, and everything fits the kernel's tables. This crate only reads the configuration file
//! itself, and the files of its systems. `cli` applies the options of the command line.
//!
//! A folder imports only from the folders above it in this list:
//!
//! - `base`: names, addresses and texts
//! - `model`: the types and their defaults
//! - `parser`: TOML values, and problems with their positions
//! - `read`: the reader of each table, and checks across tables
//! - `runtime`: overrides, pauses, the log of commands, and wildcards

mod base;
mod model;
mod parser;
mod read;
mod runtime;

pub use base::name::{
    NAME_LENGTH_MAX, PoolName, ServerName, ServiceName, check_grpc_service, check_interface_name,
    is_valid_name,
};
pub use base::{text, toml_text, word};
pub use model::*;
pub use parser::limits::{FILE_MAX, read_file};
pub use parser::other_balancers::Program;
pub use parser::problem::{LoadError, Problem, explain_io_error};
pub use runtime::change::Change;
pub use runtime::clock::{Clock, StartTime};
pub use runtime::command::Command;
pub use runtime::command_log::{CommandLog, DueCommand, Finished, ReportedCommand, Stamp};
pub use runtime::overrides::{Override, Overrides, ServerKey};
pub use runtime::pauses::{Pauses, find_listeners};
pub use runtime::renames::Renames;
pub use runtime::wildcards::wildcard_of;
