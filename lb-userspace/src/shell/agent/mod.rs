//! The running agent.
//!
//! `run` is the main loop. `reload` applies a new configuration, which consists of several
//! `layers`: the configuration file (`config_reader`), the addresses of host names (`host_cache`),
//! the `members` that clusters report, the operator's `overrides`, and the `pauses` of services.
//! `data_paths` passes the decisions to the `kernel_path` and the proxy.
//! `queries` answers requests that need the main loop. `sweeps` reports how full the tables are,
//! `unanswered` detects that no server answers, and `state_files` restores removed state files.
//! `detach` removes a data path that has no running agent.

pub mod config_reader;
mod data_paths;
pub mod detach;
pub mod host_cache;
mod host_network;
mod kernel_path;
pub mod layers;
pub mod members;
pub mod options;
pub mod overrides;
mod pauses;
mod peers;
mod queries;
pub mod reload;
pub mod run;
mod state_files;
mod sweeps;
mod unanswered;
