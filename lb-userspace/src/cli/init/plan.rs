//! The settings of a configuration with one pool, a write service, a read service, and that of `--http`.

use ipnet::IpNet;
use lb_config::{CheckType, System};
use toml::{Table, Value};

use super::ask::{Network, Reach};
use super::peers::PeerLayout;
use super::server_line::ServerLine;
use super::target::{AccessOptions, Reads};

/// The result of step 2, and all that step 3 needs.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub pool: PoolPlan,
    pub network: Network,
    /// The next port is for reads.
    pub write_port: u16,
    /// True if the configuration needs the kernel program.
    pub has_hook: bool,
    pub peers: Option<PeerLayout>,
}

impl Plan {
    /// Returns true if only programs on this host can connect to the services.
    pub fn listens_on_loopback(&self) -> bool {
        self.peers.is_none() && self.network.reach == Reach::Loopback
    }
}

/// The only part that can change while the agent runs.
#[derive(Clone, Debug)]
pub(super) struct PoolPlan {
    pub system: &'static System,
    pub servers: Vec<ServerLine>,
    /// Whether the check port uses TLS. `None` if the system decides.
    pub tls: Option<bool>,
    /// True if the service of `--http` reaches the servers with TLS.
    pub has_server_tls: bool,
    /// True if the servers are known to reject a client without a certificate.
    pub servers_verify_clients: bool,
    pub access: AccessOptions,
    /// The networks to which the servers restrict their clients, if they do.
    pub admitted_clients: Vec<IpNet>,
    /// True if the login is only for the question for the sessions.
    pub has_session_login: bool,
    /// Replaces the system's value.
    pub discover: Option<Value>,
    /// Replaces the system's `identity.cluster`.
    pub cluster_id: Option<Value>,
    /// The name that a comment offers for `identity.expect`.
    pub cluster_name: Option<String>,
    pub role: RolePlan,
    pub offers: Offers,
}

impl PoolPlan {
    /// Returns true if there are a write service and a read service. They cannot ask for a certificate,
    /// so they would bypass `--http-client-ca` unless the servers ask for one.
    pub const fn has_layer_4_ports(&self) -> bool {
        self.access.http_client_ca.is_none() || self.servers_verify_clients
    }

    /// Returns true if checks with HTTP or gRPC use TLS.
    pub fn checks_with_tls(&self) -> bool {
        let by_default = self.access.wants_tls() || self.system.check_type() == CheckType::Https;
        self.tls.unwrap_or(by_default)
    }

    /// Returns true if followers get the reads at the port of `--http`. There, a client cannot choose,
    /// so data that may be stale needs `--reads followers`.
    pub fn spreads_http_reads(&self) -> bool {
        match self.access.reads {
            _ if self.access.fresh_reads => true,
            Some(reads) => reads == Reads::Followers,
            None => self.system.init.has_current_followers,
        }
    }
}

/// Settings for a Raft service that only the operator can judge, so the file has them as comments.
#[derive(Clone, Debug, Default)]
pub(super) struct Offers {
    /// For `check.path`.
    pub readiness_path: Option<&'static str>,
    /// True if the clients speak gRPC, whose reads only `read_paths` can name.
    pub read_paths: bool,
}

/// How the servers show their roles, as far as that differs from the system's defaults.
#[derive(Clone, Debug, Default)]
pub(super) struct RolePlan {
    /// The table `role`.
    pub keys: Table,
    /// The comment above that table.
    pub comment: Vec<String>,
    /// The value of `check.last_resort`.
    pub last_resort: Option<Table>,
    /// True if a follower that is cut off from its leader gives the same answer as before.
    pub hides_cut_off: bool,
}
