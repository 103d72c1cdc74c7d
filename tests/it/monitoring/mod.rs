//! What `lb` shows: counters, logs, events, traces, the web page and metrics.

pub mod connection_log;
mod counters;
mod endurance;
mod haproxy_tools;
mod history;
mod page;
mod prometheus;
mod show_stat;
mod top;
mod traces;
