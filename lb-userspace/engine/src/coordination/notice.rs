//! What a balancer reports to the other balancers, apart from its connections: ADR 49.
//!
//! A notice is always complete, so a balancer that was disconnected only needs the latest notice.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use lb_api::{DrainingTarget, Fitness};
use lb_config::{PoolName, ReportedCommand, ServiceName};
use serde::{Deserialize, Deserializer, Serialize};

use crate::{FirstChoice, Leader, Testimony};

/// The state that a balancer publishes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Notice {
    /// See [`lb_config::CommandLog::shared_time_ms`].
    pub shared_time_ms: u64,
    /// The commands of operators.
    #[serde(deserialize_with = "known_commands")]
    pub commands: Vec<ReportedCommand>,
    /// `None` until the main loop of the agent runs.
    pub outlook: Option<Outlook>,
}

/// Skips the commands of a newer release, so that the rest of its notice still counts.
fn known_commands<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<ReportedCommand>, D::Error> {
    let commands = Vec::<serde_json::Value>::deserialize(input)?.into_iter();
    Ok(commands
        .filter_map(|command| serde_json::from_value(command).ok())
        .collect())
}

/// The part of a notice that does not change with time alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outlook {
    /// How well the balancer can serve clients.
    pub fitness: Fitness,
    /// The VIPs that its host has.
    pub vips: BTreeSet<IpAddr>,
    /// Its paused services.
    pub paused: BTreeSet<ServiceName>,
    /// Its draining targets that still have connections.
    pub draining: Vec<DrainingTarget>,
    /// See [`lb_config::Config::digests`].
    pub digests: Arc<BTreeMap<String, u64>>,
    /// The leader of each pool with roles.
    pub leaders: BTreeMap<PoolName, Option<Leader>>,
    /// What it knows about the cluster of each pool.
    pub clusters: BTreeMap<PoolName, Testimony>,
    /// Its choices for the services with `algorithm = "first"`.
    pub choices: BTreeMap<ServiceName, FirstChoice>,
    /// For each of `choices`, the shared time since which the balancer has had a choice.
    pub choices_since_ms: BTreeMap<ServiceName, u64>,
}
