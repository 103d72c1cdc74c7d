//! Tests of cases other than plain TCP with NAT: MTUs, fragments, servers on this host, and
//! connections that are steered in `connect()`, before any packet is sent. Each test runs with IPv4
//! and IPv6.

/// Defines each test for both address families.
macro_rules! on_both_families {
    ($($test:ident)+) => {
        mod ipv4 { $(#[test] fn $test() { super::$test::<lb_common::wire::addr::Ipv4>(); })+ }
        mod ipv6 { $(#[test] fn $test() { super::$test::<lb_common::wire::addr::Ipv6>(); })+ }
    };
}

mod bonds;
mod closing;
mod connect;
mod fixtures;
mod fragments;
mod lease;
mod local;
mod mtu;
mod multipath;
mod peers;
mod resets;
mod retries;
mod send_proxy;
