//! Tests connections through `lb`: server selection, data transfer, refusals, timeouts and
//! counters.

mod counters;
mod expiry;
mod refusals;
mod reports;
mod retries;
mod site;
mod starts;
mod steering;
mod transfers;

pub use self::site::{Echo, Site, WAIT_TIMEOUT, nic, spec_for};
pub use self::starts::{attach_new_nic, ip};
