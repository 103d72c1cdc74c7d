//! Single requests to a server outside of the agent, with the code that the agent uses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lb_config::{Pool, Server, Snat};
use lb_engine::CheckReport;
use serde_json::Value as Json;
use tokio::time::Instant;

use super::check::{Check, CheckSettings};
use super::connect::{Purpose, SourcePorts, connect_in_time};
use super::discover::MemberListRequest;
use super::peer::PoolCredentials;

/// A server that is being examined.
pub struct Inspector {
    check: Check,
    list: Option<MemberListRequest>,
}

impl Inspector {
    /// Prepares requests to `server` with the settings of `pool`.
    pub fn new(pool: &Pool, server: &Server) -> Self {
        let peer = PoolCredentials::new(pool).to_server(pool, server, source_ports());
        let check = Check::new(server, peer.clone(), &Arc::new(CheckSettings::new(pool)));
        let list = MemberListRequest::new(pool, server, &peer, check.database());
        Self { check, list }
    }

    /// Runs the health check once.
    pub async fn check(&self) -> CheckReport {
        self.check.run().await
    }

    /// Returns true if the server gets no login, because no request has recognized it.
    pub fn withholds_login(&self) -> bool {
        self.check.withholds_login()
    }

    /// Returns the response to the request in `discover`.
    ///
    /// # Errors
    /// The reason why there is none.
    pub async fn member_list(&self) -> Result<Json, String> {
        let list = self.list.as_ref().ok_or("the system has no member list")?;
        list.fetch().await
    }
}

/// Checks that a port accepts connections. The server's program does not notice this.
///
/// # Errors
/// The reason why it does not.
pub async fn probe_port(address: SocketAddr, limit: Duration) -> Result<(), String> {
    let time = (Instant::now() + limit, limit);
    let stream = connect_in_time(address, source_ports(), Purpose::ProbePort, None, time).await;
    stream.map(drop).map_err(|(_, why)| why)
}

pub(super) fn source_ports() -> SourcePorts {
    SourcePorts::outside(&Snat::default().ports)
}
