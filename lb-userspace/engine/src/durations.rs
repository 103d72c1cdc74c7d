//! The fixed durations that decide when an open connection ends.

use std::time::Duration;

/// How long a failure must last until it ends connections. HAProxy's usual checks take as long, and
/// Patroni needs longer to replace a leader whose daemon has died.
pub const FAILURE_TIME: Duration = Duration::from_secs(10);

/// Within this time, a server that is in touch with its cluster has learned of an election.
pub const ELECTION_TIME: Duration = Duration::from_secs(2);

/// How long a Raft node may be silent until its connections end. Its clients hold leases of about 10 s,
/// and need time to renew them on another node.
pub const RAFT_SILENCE: Duration = Duration::from_secs(2);

/// How long the connections of a working server stay while a better server exists. An election and a
/// spike of lag end sooner.
pub const GRACE_TIME: Duration = Duration::from_secs(20);

/// How long a server has to answer a probe of the path check. Five losses must fit into 5 s, and the RST
/// should come before the server repeats its answer after 1 s.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(700);

/// How long a replica may be over its limit of lag until its idle sessions move to another replica.
pub const LAG_TIME: Duration = Duration::from_secs(5);

/// How long a replica must stay current until its earlier lag no longer counts towards [`GRACE_TIME`].
pub const CATCH_UP_TIME: Duration = Duration::from_secs(10);

/// The longest time that a lagging server's client gets to read an answer from its receive buffer. The
/// buffer grows with the reader's speed, and holds the bytes of a few seconds.
pub const READ_TIME: Duration = Duration::from_secs(10);

/// With `[peers]`, a new agent ends no drain before this time. An operator may have ended the drain
/// on another balancer while no agent ran here, and that command has to arrive first.
pub const COMMAND_WAIT: Duration = Duration::from_secs(2);

/// The silence before an idle session is closed in a hurry. A pool that has just tested a connection
/// is about to use it. This also covers a delayed ACK, and the jiffies of the data paths' clocks.
pub const SHORT_SILENCE: Duration = Duration::from_millis(50);

/// The silence before an idle session is closed while no client waits. A request in autocommit is idle
/// between its statements, but rarely for this long. It shrinks from this time before a deadline.
pub const LONG_SILENCE: Duration = Duration::from_secs(4);

/// An ordinary request ends within this time. Reported work that lasts longer postpones a pause, and a
/// connection without a silence for this long is in steady use.
pub const REQUEST_TIME: Duration = Duration::from_secs(1);

/// The longest time for which the new connections of a pause wait for open ones. It must outlast the
/// `server_lifetime` of 2 s in the recipe for PgBouncer, and the transaction that is open then.
pub const HOLD_TIME: Duration = Duration::from_millis(3500);

/// Within this time, a server with bytes for a full window sends a window probe. The client's answer
/// to the probe shows the zero window.
pub const WINDOW_PROBE_TIME: Duration = Duration::from_secs(1);

/// After a start or a stall of this length, the lease waits for a check of each server, but at most for
/// this time. A server whose checks have a long timeout must not stop the writes of all pools.
pub const LEASE_WAIT: Duration = Duration::from_secs(10);
