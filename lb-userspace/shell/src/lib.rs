//! The IO of the agent, together with [`lb_host`], [`lb_kernel`], [`lb_proxy`] and [`lb_checks`]. It
//! sends events to [`lb_engine`], and executes the actions.
//!
//! A folder imports only from the folders above it in this list:
//!
//! - [`paths`]: what spans both data paths: the queue, and their counters and connections
//! - [`kubernetes`]: the pods of Services, from the API of Kubernetes
//! - [`peers`]: replication of connections to the other balancers
//! - [`operator`]: admin socket, web port, connection log, history, `lb trace`
//! - [`agent`]: the start and the main loop

pub mod paths;

pub mod kubernetes;

pub mod peers;

pub mod operator;

pub mod agent;

#[cfg(test)]
mod fixtures;
