//! What balancers report about their readiness. The engine decides who is ready.

use std::collections::BTreeSet;

use lb_config::ServiceName;
use serde::{Deserialize, Serialize};

use super::{Status, Urgency};

/// How well a balancer can serve clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fitness {
    /// The worst condition that applies to the balancer, apart from `without_target`.
    pub grade: Grade,
    /// True if its host has a VIP.
    pub has_vip: bool,
    /// The services without a target.
    pub without_target: BTreeSet<ServiceName>,
}

/// The conditions of a balancer, from the worst to the best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Grade {
    /// Clients cannot reach it, or its agent hangs.
    Unreachable,
    /// It has not checked all servers yet.
    Starting,
    /// No server answers its checks, or the forwarded packets of clients.
    NoServer,
    /// A service has no target, and the caller has named it, or another balancer serves it.
    NoTarget,
    /// A feature of the configuration does not work.
    FailedFeature,
    /// It has not received the open connections of the other balancers yet.
    NotSynced,
    /// None of these conditions applies.
    #[default]
    #[serde(other)]
    Fit,
}

/// What a balancer with `[peers]` knows about itself, for the comparison with the other balancers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// How well it can serve clients.
    pub fitness: Fitness,
    /// Time since `fitness` has changed.
    pub fitness_since_ms: u64,
    /// True if it has reached the servers while no other balancer answered.
    pub is_last: bool,
    /// True if it has lost the servers together with a working balancer. Then the cause is more
    /// likely its own network.
    pub may_be_isolated: bool,
    /// True if the host of a server has refused the last check, which shows that the network works.
    pub is_refused: bool,
    /// True if exactly one balancer should have the VIP.
    pub has_moving_vip: bool,
    /// True if one balancer is active at a time, and another one has the VIP.
    pub is_standby: bool,
}

impl Status {
    /// Returns the message about a feature of the configuration that could not start, if any.
    #[must_use]
    pub fn failed_feature(&self) -> Option<&str> {
        let mut concerns = self.host_concerns.iter();
        let failure = concerns.find(|concern| concern.urgency == Urgency::Now)?;
        Some(&failure.what)
    }
}
