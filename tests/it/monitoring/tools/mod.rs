//! Tests with a browser, Prometheus and the monitoring tools for HAProxy.

mod haproxy_tools;
mod page;
mod prometheus;
mod show_stat;
