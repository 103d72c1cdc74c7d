//! What all failover benchmarks share: a lab with three nodes, the [`Way`]s to them, the
//! [`Testbed`] with its [`Balancers`] and [`Client`]s, the rounds, and the [`Table`] of results.

mod balancers;
mod client;
mod hosts;
mod requests;
mod rounds;
mod table;
mod testbed;
mod way;

pub use self::balancers::{
    Balancers, Haproxy, backup_lines, lb_init, sends_only_to, server_lines, start_lb,
};
pub use self::client::{Client, Output, new_lines};
pub use self::hosts::{NODES, in_lab, output_of, set_link, third_host, third_namespace};
pub use self::requests::{Copies, DOUBLED, Kind, LOST, Requests, count_each};
pub use self::rounds::{Results, collect_rounds, measure_scenarios, play_rounds};
pub use self::table::Table;
pub use self::testbed::{Polling, Testbed};
pub use self::way::Way;
