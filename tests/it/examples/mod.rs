//! Runs the examples in `examples/`: their scripts start the servers, and `lb` uses their
//! `lb.toml`. Examples with a primary and replicas share one failover test ([`failover`]), and a
//! [`Dialect`] implements the client protocol of each. Examples with a `haproxy.cfg` are compared
//! with HAProxy ([`haproxy_comparison`]).
//!
//! The servers are packages of Debian and conda-forge, which `cargo xtask test servers` installs.

mod certificates;
mod clients;
mod commands;
mod consul;
mod d_engine;
mod dialect;
mod etcd;
mod failover;
mod galera;
mod grpc;
mod haproxy_comparison;
mod haproxy_socket;
mod imported;
mod keepalived_init;
mod kube_apiserver;
mod models;
mod mongodb;
mod mysql;
mod mysql_group;
mod nomad;
mod one_host;
mod own_service;
pub mod patroni;
mod postgresql;
mod proxy_protocol;
mod rabbitmq;
mod raft;
mod redis;
mod redis_password;
mod redis_without_sentinel;
pub mod rest;
pub mod servers;
mod sessions;
mod sql;
mod sql_init;
mod sql_logins;
mod sql_site;
mod systems;
mod three_hosts;
mod tls;
mod tutorial;
mod vault;
mod versions;
mod whole_life;
mod zookeeper;

use std::process::Command;

use dialect::Dialect;
use lb_tests::binaries;

/// Checks the file with the `lb` binary. A unit test is not enough, because unit tests are built
/// with more features of the dependencies than the binary.
#[test]
fn the_program_accepts_every_key() {
    let file = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../lb-userspace/examples/every-key.toml"
    );
    let lb = binaries::find("lb").unwrap();
    let check = Command::new(lb)
        .args(["check", "--offline", "-f"])
        .arg(file)
        .output();
    let check = check.unwrap();
    assert!(check.status.success(), "{check:?}");
}
