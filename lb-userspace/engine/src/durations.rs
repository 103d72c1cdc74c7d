//! The fixed durations that decide when an open connection ends.

use std::time::Duration;

/// How long a failure must last until it ends connections. HAProxy's usual checks take as long, and
/// Patroni needs longer to replace a leader whose daemon has died.
pub const FAILURE_TIME: Duration = Duration::from_secs(10);

/// How long the connections of a working server stay while a better server exists. An election and a
/// spike of lag end sooner.
pub const GRACE_TIME: Duration = Duration::from_secs(20);

/// The silence after an answer that ends a session with a lagging server, if the server cannot
/// report the session.
pub const STALE_SILENCE: Duration = Duration::from_millis(500);

/// With `[peers]`, a new agent ends no drain before this time. An operator may have ended the drain
/// on another balancer while no agent ran here, and that command has to arrive first.
pub const COMMAND_WAIT: Duration = Duration::from_secs(2);
