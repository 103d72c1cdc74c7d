//! The table of behaviour: for each system and each single event, how long clients are affected.

mod pages;
mod stopwatch;

use std::time::Duration;

use lb_engine::TICK;
pub use pages::{Page, pages};
use stopwatch::Stopwatch;

use crate::checker::{PlainBalancer, Service, View};
use crate::servers::{Host, Servers, System};
use crate::{incidents, seconds, world};

/// What has not happened within this time counts as "never".
const OBSERVATION: Duration = seconds(90);

/// The title, the system, and its features.
const SETUPS: [(&str, System, &str); 12] = [
    ("raft-node", System::RaftNode, ""),
    ("etcd", System::Etcd, ""),
    ("Raft", System::Raft, ""),
    ("Raft with only `/primary`", System::Raft, "only-primary"),
    (
        "Raft with `follower_status`",
        System::Raft,
        "only-primary follower-reads",
    ),
    ("Patroni", System::Patroni, "login"),
    ("Patroni without a login", System::Patroni, ""),
    ("Redis", System::Redis, ""),
    ("Redis without Sentinels", System::Redis, "no-sentinels"),
    ("PostgreSQL", System::Postgresql, ""),
    ("MySQL", System::Mysql, ""),
    ("Galera", System::Galera, ""),
];

/// A service, and the server whose connections are watched. n1 leads, and n2 is a replica.
type Clients = (Service, Host);
const ON_LEADER: &[Clients] = &[(Service::Write, 1), (Service::Read, 1)];
const ON_REPLICA: &[Clients] = &[(Service::Read, 2)];
const ON_BOTH: &[Clients] = &[(Service::Write, 1), (Service::Read, 1), (Service::Read, 2)];

/// The title, the steps in the notation of [`incidents`], and the clients.
const EVENTS: [(&str, &str, &[Clients]); 11] = [
    ("leader crashes", "Crash 0, FAILOVER", ON_LEADER),
    ("leader loses power", "PowerOff 0, FAILOVER", ON_LEADER),
    ("leader hangs", "Hang 0, FAILOVER", ON_LEADER),
    ("leader is cut off", "Isolate 0, FAILOVER", ON_LEADER),
    ("leader stalls for 8 s", "Busy 0", ON_LEADER),
    ("replica crashes", "Crash 1", ON_REPLICA),
    ("replica loses power", "PowerOff 1", ON_REPLICA),
    ("replica hangs", "Hang 1", ON_REPLICA),
    ("replica is cut off", "Isolate 1", ON_REPLICA),
    ("replica lags", "Lag 0 0 1000000", ON_REPLICA),
    ("switchover", "Switchover 0", ON_BOTH),
];

struct Row {
    setup: &'static str,
    event: &'static str,
    times: Stopwatch,
}

/// Simulates all events.
fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for (setup, system, features) in SETUPS {
        for (event, steps, clients) in EVENTS {
            let stopwatches = measure(system, features, steps, clients);
            for (index, times) in stopwatches.into_iter().enumerate() {
                if index == 0 || times.has_connections {
                    rows.push(Row {
                        setup,
                        event,
                        times,
                    });
                }
            }
        }
    }
    rows
}

/// Returns a stopwatch for each of the `clients`, or none if the system has no such event.
fn measure(system: System, features: &str, steps: &str, clients: &[Clients]) -> Vec<Stopwatch> {
    // The event is halfway between two checks of the plain balancer. `LbResume` only lets time pass.
    let steps = format!("4.5 {steps}, {} LbResume 0", OBSERVATION.as_secs());
    let scenario = incidents::scenario(system, features, &steps);
    let event = scenario.steps[0];
    if !system.has_step(event.kind) {
        return Vec::new();
    }
    let start = world::WARM_UP + event.delay;
    let (mut plain, mut stopwatches) = (PlainBalancer::default(), Vec::new());
    let mut observer = |servers: &Servers, view: &View| {
        plain.advance(servers, view);
        if servers.now + TICK == start {
            for &(service, host) in clients {
                stopwatches.push(Stopwatch::start(service, host, view, &plain));
            }
        } else if servers.now < start + OBSERVATION {
            for stopwatch in &mut stopwatches {
                stopwatch.advance(servers.now - start, servers, view, &plain);
            }
        }
    };
    let run = world::observe(&scenario, None, &mut observer);
    assert_eq!(run.failures, [], "--steps '{}'", scenario.to_line());
    stopwatches
}
