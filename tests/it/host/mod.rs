//! `lb` on an unfriendly host: failed starts, scarce resources, other programs, unusual routes, and
//! addresses, links and NICs that come and go.

mod clocks;
mod fallback;
mod features;
pub mod filters;
mod firewall;
mod judgment;
mod listeners;
mod nics;
mod ordinary_user;
mod own_cgroup;
pub mod path_check;
mod pid_namespace;
mod pins;
mod predecessors;
mod private_clients;
mod resources;
mod routes;
mod rules;
mod settings;
mod shared_source;
mod sharing;
mod starts;
mod vip_conflicts;
mod vips;
mod wildcards;
