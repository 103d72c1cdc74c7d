//! Changes to a server at run time, made by an operator.

use serde::{Deserialize, Serialize};

use super::{AdminState, Endpoint, PoolName, ServerName};

/// One change: the body of `POST /v1/overrides`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "lowercase", deny_unknown_fields)]
pub enum Change {
    /// Changes the weight.
    Weight {
        /// The server's pool.
        pool: PoolName,
        /// The server.
        server: ServerName,
        /// 1 to 256.
        weight: u32,
    },
    /// Changes the administrative state. `ready` reverts an earlier `drain` or `maint`.
    State {
        /// The server's pool.
        pool: PoolName,
        /// The server.
        server: ServerName,
        /// `ready`, `drain` or `maint`.
        state: AdminState,
        /// With `drain`: how long open connections may continue. Default: `drain_timeout` of the
        /// service.
        #[serde(default)]
        deadline_ms: Option<u64>,
    },
    /// Adds a server that is not in the configuration file.
    Add {
        /// The pool.
        pool: PoolName,
        /// The server's name.
        server: ServerName,
        /// The destination of its connections.
        address: Endpoint,
        /// 1 to 256.
        #[serde(default)]
        weight: Option<u32>,
        /// The port for health checks. Default: the check port of the pool.
        #[serde(default)]
        check_port: Option<u16>,
        /// Maximum number of open connections.
        #[serde(default)]
        max_connections: Option<u32>,
    },
    /// Removes a server from the pool.
    Remove {
        /// The server's pool.
        pool: PoolName,
        /// The server.
        server: ServerName,
    },
    /// Removes the overrides of one server, of a pool, or of all pools.
    Clear {
        /// The pool, or `None` for all pools.
        #[serde(default)]
        pool: Option<PoolName>,
        /// The server, or `None` for all servers of the pool.
        #[serde(default)]
        server: Option<ServerName>,
    },
}
