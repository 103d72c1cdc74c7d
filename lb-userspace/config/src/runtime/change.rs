//! Changes to a server at run time, made by an operator.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::name::{PoolName, ServerName};
use crate::model::{AdminState, Endpoint};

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
        /// 1 to 256, or 0 for no new connections.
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

impl Change {
    /// Maximum of the deadline of a drain.
    pub const DEADLINE_MAX: Duration = Duration::from_hours(24);

    /// Checks the values that the command line checks in its arguments.
    ///
    /// # Errors
    /// The field that is out of range, and the allowed values.
    pub fn check_ranges(&self) -> Result<(), String> {
        let longest = Self::DEADLINE_MAX.as_millis();
        let problem = match self {
            Self::State {
                deadline_ms: Some(deadline),
                ..
            } if u128::from(*deadline) > longest => {
                &format!("deadline_ms: {deadline} is out of range; write at most {longest}")
            }
            Self::Add {
                check_port: Some(0),
                ..
            } => "check_port: 0 is out of range; write 1 to 65535",
            Self::Add {
                max_connections: Some(0),
                ..
            } => "max_connections: 0 is out of range; write at least 1, or omit the field",
            Self::Add {
                address: Endpoint::Address(address),
                ..
            } if address.port() == 0 => "address: port 0 is out of range; write 1 to 65535",
            _ => return Ok(()),
        };
        Err(problem.to_owned())
    }
}
