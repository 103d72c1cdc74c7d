//! The configuration: the command line ([`raw`]), and the checked settings.

pub mod raw;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};

use crate::cluster::{Member, NodeId};
use crate::role::RoleTimeouts;
use raw::{Peer, ServeArgs};

/// The checked settings of a node.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The id of this node.
    pub id: NodeId,
    /// The data directory.
    pub data: PathBuf,
    /// The addresses to listen on. Other nodes use the addresses in `cluster[&id]`.
    pub bind: Member,
    /// The members of the initial cluster.
    pub cluster: BTreeMap<NodeId, Member>,
    /// True if the node waits until an existing cluster adds it, instead of creating a cluster.
    pub join: bool,
    /// The settings of openraft.
    pub raft: openraft::Config,
    /// How long a client waits for a quorum.
    pub write_timeout: Duration,
    /// How long the node continues to serve after SIGTERM.
    pub drain: Duration,
    /// The CPU time that each read uses up.
    pub read_cost: Option<Duration>,
}

impl Settings {
    /// Checks the command line and converts it to settings.
    ///
    /// # Errors
    /// If an option is invalid, or contradicts another one.
    pub fn from_args(args: &ServeArgs) -> anyhow::Result<Self> {
        let cluster = check_cluster(&args.peers)?;
        let own_member = cluster.get(&args.id).with_context(|| {
            format!(
                "--id {} is not among the --peer entries; list the whole initial cluster, this node included",
                args.id
            )
        })?;
        ensure!(
            !args.write_timeout.is_zero(),
            "--write-timeout must not be zero"
        );
        Ok(Self {
            id: args.id,
            data: args.data.clone(),
            bind: bind_addresses(own_member, args.listen),
            cluster,
            join: args.join,
            raft: check_raft(args)?,
            write_timeout: args.write_timeout,
            drain: args.drain,
            read_cost: args.read_cost,
        })
    }

    /// Returns how long a node keeps reporting its role: the leader after a quorum last confirmed
    /// it, and a replica after the leader's last message.
    ///
    /// A leader keeps its role for `election_max`. A follower rejects other candidates for that
    /// long after a leader's message, and starts an election half a heartbeat later at the
    /// earliest. The leader measures the time from the moment it sends the message, so its role
    /// ends before another node can become leader.
    ///
    /// A replica keeps its role three times as long. This covers an ordinary election, so that
    /// reads which do not need a leader continue.
    pub fn role_timeouts(&self) -> RoleTimeouts {
        RoleTimeouts {
            quorum_age_max: self.leader_lease(),
            contact_age_max: self.leader_lease() * 3,
        }
    }

    /// Returns how long voters reject other candidates after a leader's message. This is a rule of
    /// openraft.
    pub fn leader_lease(&self) -> Duration {
        Duration::from_millis(self.raft.election_timeout_max)
    }

    /// Returns the interval of the leader's heartbeats.
    pub fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.raft.heartbeat_interval)
    }
}

fn check_cluster(peers: &[Peer]) -> anyhow::Result<BTreeMap<NodeId, Member>> {
    let mut cluster = BTreeMap::new();
    let mut addresses = BTreeSet::new();
    for Peer { id, member } in peers {
        for address in [member.raft, member.api, member.health] {
            ensure!(
                address.port() != 0,
                "address {address} has port 0; the other nodes must know the port"
            );
            ensure!(
                addresses.insert(address),
                "address {address} is used twice in the --peer entries"
            );
        }
        let previous = cluster.insert(*id, member.clone());
        ensure!(previous.is_none(), "--peer {id} is given twice");
    }
    Ok(cluster)
}

fn bind_addresses(member: &Member, listen: Option<IpAddr>) -> Member {
    let bind =
        |address: SocketAddr| SocketAddr::new(listen.unwrap_or(address.ip()), address.port());
    Member {
        raft: bind(member.raft),
        api: bind(member.api),
        health: bind(member.health),
    }
}

fn check_raft(args: &ServeArgs) -> anyhow::Result<openraft::Config> {
    let (heartbeat, election_min, election_max) =
        (args.heartbeat, args.election_min, args.election_max);
    ensure!(
        heartbeat >= Duration::from_millis(1) && heartbeat * 2 < election_min,
        "--heartbeat {heartbeat:?} must be at least 1ms and less than half of --election-min {election_min:?}"
    );
    ensure!(
        election_min < election_max,
        "--election-min {election_min:?} must be less than --election-max {election_max:?}"
    );
    let config = openraft::Config {
        cluster_name: "raft-node".into(),
        heartbeat_interval: millis(heartbeat),
        election_timeout_min: millis(election_min),
        election_timeout_max: millis(election_max),
        // Elections are started by `election.rs`.
        enable_elect: false,
        // Otherwise a follower that has lost entries gets none until the leader changes, but still
        // reports the role of a replica.
        allow_log_reversion: Some(true),
        // The default, 200 ms, is too short for a snapshot of a few megabytes. A follower still
        // receives heartbeats while it installs a snapshot.
        install_snapshot_timeout: 30_000,
        snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(args.snapshot_every),
        // The log keeps `snapshot_every` entries from before the snapshot, and up to as many newer
        // ones. A follower that lags by less than twice `snapshot_every` gets entries instead of a
        // snapshot.
        max_in_snapshot_log_to_keep: args.snapshot_every,
        replication_lag_threshold: args.snapshot_every.saturating_mul(2),
        ..openraft::Config::default()
    };
    config.validate().context("openraft rejects the settings")
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
