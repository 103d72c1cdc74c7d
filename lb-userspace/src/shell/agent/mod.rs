//! The running agent.
//!
//! `start` starts it, with the `last_valid` file if necessary, and `run` is the main loop.
//! `reload` applies a new configuration, also for the `config_watcher`. It consists of several
//! `layers`: the configuration file (`config_reader`), the addresses of host names (`host_cache`),
//! the `members` that clusters report, the `pods` of Kubernetes, the operator's `overrides`, and the
//! `pauses` of services.
//! `data_paths` passes the decisions to the `kernel_path` and the proxy.
//! `queries` and `commands` answer the admin API. `sweeps` reports how full the tables are,
//! `unanswered` detects that no server answers, and `state_files` restores removed state files.
//! `coordination` shares commands with the other balancers, and `handover` ends the pause of a
//! planned switch. `detach` removes a data path that has no running agent.

mod commands;
pub mod config_reader;
mod config_watcher;
pub mod container;
mod coordination;
mod data_paths;
pub mod detach;
mod handover;
pub mod haproxy_file;
pub mod host_cache;
mod host_network;
mod kernel_path;
mod last_valid;
pub mod layers;
pub mod members;
pub mod options;
pub mod overrides;
mod pauses;
mod peers;
mod pods;
mod queries;
pub mod reload;
pub mod run;
mod signals;
mod start;
mod state_files;
mod supervisor;
mod sweeps;
mod unanswered;
