//! What happens to the connections of targets that get no new ones.

use lb_config::{ServerName, ServiceName};
use serde::{Deserialize, Serialize};

/// The row of the manual's table of open connections that applies to a target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FateStatus {
    /// Target ID in the BPF maps.
    pub id: u32,
    /// Name of the service. If it is no longer configured: its VIP and port.
    pub service: ServiceName,
    /// True if the target is for the reads of the service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_for_reads: bool,
    /// Name of the server. If it is no longer configured: its address.
    pub server: ServerName,
    /// Open connections.
    pub connections: u64,
    /// Number of the row.
    pub row: u32,
    /// What the row says about the server.
    pub cause: String,
    /// What the connections do, with the settings of the service.
    pub fate: String,
}
