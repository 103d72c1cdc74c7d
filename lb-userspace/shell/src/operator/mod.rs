//! Everything that operators and their tools use: the admin socket, HAProxy's stats socket, the web
//! port, the connection log, the history of events, and `lb trace`.

pub mod admin;
pub mod agent_view;
pub mod connection_log;
mod connections;
pub mod haproxy_socket;
pub mod history;
mod load_meter;
pub mod snapshot;
pub(crate) mod trace;
pub mod web;
