//! The compared ways from a client to the servers.

/// A balancer with its settings, or another way to find the leader. Each benchmark compares some of
/// them. Rows are in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Way {
    /// `lb` with the defaults of its `system`.
    Lb,
    /// `lb` with role updates from the nodes' `/watch`.
    Push,
    /// `lb` with health checks only.
    Poll,
    /// `lb` on the client's host, with role updates as in [`Push`](Self::Push).
    Connect,
    /// A service of `lb` that sends reads to the leader.
    LeaderReads,
    /// A service of `lb` with `fresh_reads`.
    FreshReads,
    /// A service of `lb` that sends reads to the followers.
    PlainReads,
    /// libpq tries all nodes.
    Libpq,
    /// A second copy of [`Libpq`](Self::Libpq). The difference between the two is the noise.
    Control,
    /// vip-manager moves an address to the primary.
    VipManager,
    /// The HAProxy of a benchmark that has only one.
    Haproxy,
    /// HAProxy with the same check interval as [`Poll`](Self::Poll).
    Tuned,
    /// HAProxy with the settings of Patroni's example.
    Usual,
}

impl Way {
    /// The ways of [`Balancers`](super::Balancers).
    pub const BOTH: [Self; 2] = [Self::Lb, Self::Haproxy];

    /// Returns the name in the result rows.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Lb => "lb",
            Self::Push => "lb, push",
            Self::Poll => "lb, poll",
            Self::Connect => "lb, in connect()",
            Self::LeaderReads => "lb, no reads",
            Self::FreshReads => "lb, fresh_reads",
            Self::PlainReads => "lb, reads",
            Self::Libpq => "libpq",
            Self::Control => "libpq, control",
            Self::VipManager => "vip-manager",
            Self::Haproxy => "HAProxy",
            Self::Tuned => "HAProxy, tuned",
            Self::Usual => "HAProxy, usual",
        }
    }

    /// Returns a name without spaces, for use in file names and keys.
    pub fn slug(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Returns true if `lb` is the balancer.
    pub fn is_lb(self) -> bool {
        self.name().split(',').next() == Some("lb")
    }
}
