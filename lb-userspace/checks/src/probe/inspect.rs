//! Single requests to a server outside of the agent, with the code that the agent uses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lb_config::{Pool, Server, Snat};
use lb_engine::{CheckReport, Outcome};
use serde_json::Value as Json;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::check::{Check, CheckSettings};
use super::connect::{Purpose, SourcePorts, connect_in_time};
use super::discover::MemberListRequest;
use super::http::{Request, send_single, try_single};
use super::peer::{Peer, PoolCredentials};

/// The response to an HTTP request.
pub struct Page {
    /// The status code.
    pub status: u16,
    /// It may have secrets, so messages need [`Inspector::excerpt`].
    pub body: Vec<u8>,
    /// Why the body cannot be read, if the server has compressed it.
    pub encoding_problem: Option<String>,
}

/// A server that is being examined.
pub struct Inspector {
    check: Check,
    list: Option<MemberListRequest>,
    peer: Peer,
    /// The address for clients.
    address: SocketAddr,
    timeout: Duration,
}

impl Inspector {
    /// Prepares requests to `server` with the settings of `pool`.
    pub fn new(pool: &Pool, server: &Server) -> Self {
        let peer = PoolCredentials::new(pool).to_server(pool, server, source_ports());
        let check = Check::new(server, peer.clone(), &Arc::new(CheckSettings::new(pool)));
        let list = MemberListRequest::new(pool, server, &peer, check.database());
        Self {
            check,
            list,
            peer,
            address: server.address,
            timeout: pool.check.timeout,
        }
    }

    /// Sends a GET request to the check port.
    ///
    /// # Errors
    /// The reason why there is no response.
    pub async fn page(&self, path: &str) -> Result<Page, String> {
        self.peer
            .recognize()
            .await
            .map_err(|report| report.detail)?;
        let answer = timeout(self.timeout, send_single(&self.peer, Request::get(path))).await;
        let answer =
            answer.map_err(|_| format!("no complete answer within {:?}", self.timeout))??;
        Ok(Page {
            status: answer.status.as_u16(),
            encoding_problem: answer.encoding_problem(&self.peer),
            body: answer.body,
        })
    }

    /// Sends a GET request to the check port, and returns the status. The caller has to set a timeout,
    /// and the pool must have no secrets, because the server is not recognized first.
    ///
    /// # Errors
    /// The outcome, and the reason why there is no response.
    pub async fn status(&self, path: &str) -> Result<u16, (Outcome, String)> {
        let answer = try_single(&self.peer, Request::get(path)).await?;
        Ok(answer.status.as_u16())
    }

    /// Returns the start of a text of the server, on one line and without the secrets of the pool.
    pub fn excerpt(&self, text: &str) -> String {
        self.peer.excerpt(text)
    }

    /// Runs the health check once.
    pub async fn check(&self) -> CheckReport {
        self.check.run().await
    }

    /// Returns true if a check gets no answer while a client is connected, and sends nothing.
    pub async fn is_blocked_by_silent_client(&self) -> bool {
        let Ok(Ok(_client)) = timeout(self.timeout, TcpStream::connect(self.address)).await else {
            return false;
        };
        self.check().await.outcome.is_timeout()
    }

    /// Returns true if the server has asked for the password in plain text, and has not got it.
    pub fn was_denied_cleartext(&self) -> bool {
        self.peer.was_denied_cleartext.load(Relaxed)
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
