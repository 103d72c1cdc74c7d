//! Tests connections through `lb`: server selection, data transfer, refusals, timeouts and
//! counters.

mod counters;
mod expiry;
mod refusals;
mod reports;
mod retries;
mod starts;
mod steering;
mod transfers;
