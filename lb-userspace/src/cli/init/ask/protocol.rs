//! Finds out whether the servers speak HTTP with their clients.

use std::time::Duration;

use lb_checks::probe::inspect::probe_port;
use lb_config::System;
use lb_engine::Outcome;
use tokio::time::timeout;

use super::{Survey, UNKNOWN_PATH};
use crate::cli::init::approach::Approach;
use crate::cli::init::keys::asks_another_program;
use crate::cli::init::server_line::Resolved;
use crate::cli::init::target::Target;

/// A server with another protocol may wait for more bytes, which delays `lb init` by this time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// What the port for clients speaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientProtocol {
    /// HTTP/1 without TLS.
    Http,
    /// Only HTTP/2 without TLS, as gRPC.
    Http2,
    Https,
    /// The text says what shows that.
    Other(String),
    /// The port has not answered, for this reason.
    Unknown(String),
}

impl ClientProtocol {
    /// Returns the protocol of the server that has answered first. Only sends a request if neither the
    /// system nor the check shows it, and never a login.
    pub async fn of(target: &Target, survey: &Survey) -> Self {
        if let Some(other) = Self::of_system(survey.system()) {
            return other;
        }
        let contact = &survey.contact;
        let [address, check_address] = contact.server.addresses();
        if address == check_address {
            return match contact.tls {
                Some(true) => Self::Https,
                _ if survey.health.is_some() => Self::Http2,
                _ => Self::Http,
            };
        }
        if let Err(why) = probe_port(address, ANSWER_TIMEOUT).await {
            return Self::Unknown(format!("{address}: {why}"));
        }
        let mut server = contact.server.clone();
        server.line.check_port = Some(address.port());
        let request = |tls| {
            let approach = Approach::anonymous(survey.system(), Some(tls), target);
            timeout(ANSWER_TIMEOUT, request_status(approach, &server))
        };
        let Ok(status) = request(false).await else {
            return Self::Unknown(format!("{address}: no answer within {ANSWER_TIMEOUT:?}"));
        };
        let may_need_tls = match status {
            // Many servers with TLS answer a request without it with status 400.
            Ok(status) => status == 400,
            Err((Outcome::OnlyHttp2, _)) => return Self::Http2,
            // The answer only improves an error message, and the server would log the attempt.
            Err(_) => target.access.http.is_some(),
        };
        if may_need_tls && matches!(request(true).await, Ok(Ok(_))) {
            return Self::Https;
        }
        status.map_or_else(
            |(_, why)| Self::Other(format!("{address}: {why}")),
            |_| Self::Http,
        )
    }

    /// Returns what the command line shows about a cluster that does not answer.
    pub fn of_silent_cluster(system: &System, target: &Target) -> Self {
        let checks_client_port =
            system.check_port().is_none() && target.access.check_port.is_empty();
        match Self::of_system(system) {
            Some(other) => other,
            None if checks_client_port && target.access.wants_tls() => Self::Https,
            None if checks_client_port && target.access.grpc_service.is_some() => Self::Http2,
            None => Self::Unknown("no server answers".to_owned()),
        }
    }

    /// Returns `None` if the servers of this system can speak HTTP.
    fn of_system(system: &System) -> Option<Self> {
        (!system.check_type().is_http() || asks_another_program(system))
            .then(|| Self::Other(format!("they run {}", system.title)))
    }
}

async fn request_status(approach: Approach, server: &Resolved) -> Result<u16, (Outcome, String)> {
    let inspector = approach.inspector(server);
    let inspector = inspector.map_err(|why| (Outcome::NotChecked, why))?;
    inspector.status(UNKNOWN_PATH).await
}
