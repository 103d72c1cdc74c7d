//! Types for the roles of servers.

use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Serialize, Serializer};

use super::condition::{Condition, Extractor};
use super::{StatusRange, print};
use crate::words;

words! {
    /// What stands behind a server's claim to lead.
    #[derive(Default)]
    pub enum Evidence {
        /// An election. So the terms of replicas can prove that a leader is deposed.
        #[default]
        Election = "election",
        /// An election, without which no server ever starts to lead. So the later claim is the newer
        /// one, even without terms.
        Raft = "raft",
        /// A lock. Only a term in which a server has led proves that.
        Lock = "lock",
        /// Only the server's own settings. So a replica and a former leader can make the claim, too.
        Claim = "claim",
    }
}

/// How a server reports its role, term and lag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RoleCheck {
    /// How to get the role.
    #[serde(flatten)]
    pub source: RoleSource,
    /// The statuses with which a healthy follower answers the request for its role. If there are any, a
    /// replica that meets a condition needs one of them. Without a test for replicas, one is enough.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub follower_status: Vec<StatusRange>,
    /// What stands behind a claim to lead.
    pub evidence: Evidence,
    /// Matches if a replica has no connection to its source.
    pub disconnected: Option<Condition>,
    /// Where to find the term. Defaults to `/term` in JSON, or the header `X-Raft-Term`.
    pub term: Option<Extractor>,
    /// Where to find the node ID of the leader. Defaults to `/leader` or `X-Raft-Leader`.
    pub leader_node: Option<Extractor>,
    /// Where to find the server's own node ID. Defaults to `/id` or `X-Raft-Node`.
    pub node: Option<Extractor>,
    /// Where to find the replication lag. Defaults to `/lag` or `X-Raft-Lag`.
    pub lag: Option<Extractor>,
    /// Where to find the position in the replication log. The lag of a replica that reports none is
    /// its distance to the leader's position.
    pub position: Option<Extractor>,
    /// The limit for the lag, if any. Replicas get no reads if their lag is greater or unknown.
    pub max_lag: Option<u64>,
    /// The path of a streaming response, in which the server sends a line of JSON for each change.
    pub watch: Option<String>,
    /// `None` if the pool does not use Redis Sentinels.
    pub sentinel: Option<Sentinel>,
    /// The different values of `replica` in the pool's services.
    #[serde(skip)]
    pub replica_tests: Vec<Arc<ReplicaTest>>,
}

impl RoleCheck {
    /// Allowed values of `max_lag`. The unit depends on the servers: entries, bytes or seconds.
    pub(crate) const LAG_RANGE: RangeInclusive<u64> = 0..=1 << 53;

    /// Returns the check without a limit of lag, which does not change what an answer means.
    #[must_use]
    pub fn without_lag_limits(mut self) -> Self {
        self.max_lag = None;
        if let RoleSource::Paths {
            replica: Some(page),
            ..
        } = &mut self.source
            && let Some((path, _)) = split_lag_limit(&page.path)
        {
            page.path = path.to_owned();
        }
        self
    }

    /// Returns true if the key `replica` is set.
    pub const fn finds_replicas(&self) -> bool {
        match &self.source {
            RoleSource::Paths { replica, .. } => replica.is_some(),
            RoleSource::Answer { replica, .. } => replica.is_some(),
            RoleSource::Services { replica, .. } => replica.is_some(),
        }
    }

    /// Returns true if the key `follower_status` is set.
    pub const fn has_follower_status(&self) -> bool {
        match &self.source {
            RoleSource::Services {
                follower_status, ..
            } => follower_status.is_some(),
            _ => !self.follower_status.is_empty(),
        }
    }

    /// Returns true if gRPC's health service reports the role.
    pub const fn uses_grpc(&self) -> bool {
        matches!(self.source, RoleSource::Services { .. })
    }

    /// Returns true if `follower_status` has this status.
    pub fn is_follower_status(&self, status: u16) -> bool {
        let mut ranges = self.follower_status.iter();
        ranges.any(|range| range.contains(status))
    }

    /// Returns a role check with a path for each role. The leader's path is tried first.
    pub fn from_paths(leader: &str, replica: &str) -> Self {
        Self {
            source: RoleSource::Paths {
                leader: RolePage::new(leader),
                replica: Some(RolePage::new(replica)),
            },
            follower_status: Vec::new(),
            evidence: Evidence::default(),
            disconnected: None,
            term: None,
            leader_node: None,
            node: None,
            lag: None,
            position: None,
            max_lag: None,
            watch: None,
            sentinel: None,
            replica_tests: Vec::new(),
        }
    }
}

/// Splits a path such as Patroni's `/replica?lag=16MB` into `/replica` and the limit.
pub(crate) fn split_lag_limit(path: &str) -> Option<(&str, u64)> {
    let (path, limit) = path.split_once("?lag=")?;
    let mut units = [("kB", 10), ("MB", 20), ("GB", 30)].into_iter();
    let with_unit = units.find_map(|(unit, shift)| Some((limit.strip_suffix(unit)?, shift)));
    let (number, shift) = with_unit.unwrap_or((limit, 0));
    Some((path, number.parse::<u64>().ok()?.checked_mul(1 << shift)?))
}

/// A path that returns status 200 if the server has the role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RolePage {
    /// The path on the check port.
    pub path: String,
    /// A condition on the response. If it is `None`, the status is sufficient.
    #[serde(flatten)]
    pub condition: Option<Condition>,
}

impl RolePage {
    /// Returns a page without a condition.
    pub fn new(path: &str) -> Self {
        Self {
            path: path.to_owned(),
            condition: None,
        }
    }
}

/// How to get the role of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum RoleSource {
    /// One path for each role.
    Paths {
        /// Returns 200 if the server is the leader, for example `/primary`.
        #[serde(serialize_with = "print::role_page")]
        leader: RolePage,
        /// Returns 200 if the server can serve reads, for example `/replica`.
        #[serde(serialize_with = "print::optional_role_page")]
        replica: Option<RolePage>,
    },
    /// A single response shows the role: the response to an HTTP request, or to the check.
    Answer {
        /// The HTTP request. If it is `None`, the response to the check is used.
        #[serde(flatten)]
        page: Option<RoleRequest>,
        /// The condition for the leader. It is evaluated first.
        leader: Condition,
        /// The condition for a replica.
        replica: Option<Condition>,
    },
    /// One service of gRPC's health service for each role.
    Services {
        /// Is SERVING if the server is the leader.
        leader: GrpcService,
        /// Is SERVING if the server can serve reads.
        replica: Option<GrpcService>,
        /// The status of the leader's service on a healthy follower.
        follower_status: Option<FollowerStatus>,
    },
}

/// A service that is SERVING if the server has the role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GrpcService {
    /// Its name. The empty name stands for the whole server.
    pub service: String,
}

words! {
    /// The values of `follower_status` with a gRPC check.
    pub enum FollowerStatus {
        /// The server knows the service, and does not offer it now.
        NotServing = "NOT_SERVING",
    }
}

/// The HTTP request for the role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RoleRequest {
    /// The path on the check port.
    pub path: String,
    /// The JSON body of a POST request, or `None` for a GET request.
    pub post: Option<String>,
}

/// Which Redis Sentinels report the primary and its term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sentinel {
    /// Those that monitor the primary under this name. `lb status` reports their silence.
    Named(String),
    /// Any that monitor the servers.
    IfPresent,
}

impl Serialize for Sentinel {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Named(name) => out.serialize_str(name),
            Self::IfPresent => out.serialize_bool(true),
        }
    }
}

/// A further test that the replicas of a service must pass, such as Patroni's `/sync`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum ReplicaTest {
    /// A path that must return status 200.
    Page(#[serde(serialize_with = "print::role_page")] RolePage),
    /// A condition on the response that has shown the role.
    Condition(Condition),
}
