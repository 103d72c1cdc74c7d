//! What `lb` shows: counters, logs, events, traces, the web page and metrics.

pub mod connection_log;
mod counters;
mod endurance;
mod history;
mod tools;
mod top;
mod traces;
