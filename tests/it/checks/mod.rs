//! How `lb` finds servers, and learns their health.

mod client_connections;
mod host_names;
pub mod kernel_reports;
mod members;
mod other_sources;
