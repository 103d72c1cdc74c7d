//! The running agent.
//!
//! `logging` sets up its log. `start` starts it, with the `last_valid` file if necessary.
//! `attach` takes over from the previous agent, and `abandoned` watches the other data paths.
//! `run` is the main loop, which passes all input to the engine, and `actions` executes the engine's
//! actions: `data_paths` passes them to the `kernel_path` and the proxy, and `reports` to the log.
//! `queries` and `replies` answer the admin API, and `peers` the other balancers.
//! `config_reader` reads the file for a reload, also for the `config_watcher`, and validates its `named_files`.
//! `sweeps` reports how full the tables are, and `unanswered` detects that no server answers.
//! `path_check` probes the kernel path to each server.
//! `ports` finds other programs on the ports of the services.
//! `build` knows how this program was compiled.
//! `detach` removes a data path that has no running agent.

mod abandoned;
mod actions;
mod attach;
pub mod build;
pub mod config_reader;
mod config_watcher;
pub mod container;
mod data_paths;
pub mod detach;
mod gateways;
pub mod haproxy_file;
pub mod host_network;
mod kernel_path;
mod last_valid;
pub mod logging;
pub mod named_files;
mod open_work;
pub mod options;
mod path_check;
mod peers;
pub mod ports;
mod queries;
mod rebalance;
mod replies;
mod reports;
pub mod run;
mod sessions;
mod shared_source;
mod signals;
mod start;
mod supervisor;
mod sweeps;
pub mod trial;
mod unanswered;
