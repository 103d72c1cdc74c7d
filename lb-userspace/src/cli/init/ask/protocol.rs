//! Finds out whether the servers speak HTTP with their clients.

use std::time::Duration;

use lb_checks::probe::inspect::probe_port;
use lb_config::System;
use lb_engine::Outcome;
use lb_tls::is_about_client_certificate;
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
    /// HTTP with TLS.
    Tls {
        /// True if the port is known to speak gRPC.
        is_grpc: bool,
        /// True if the port has rejected a client without a certificate.
        needs_certificate: bool,
    },
    /// The text says what shows that.
    Other(String),
    /// The port has not answered, for this reason.
    Unknown(String),
}

impl ClientProtocol {
    /// Returns true if the port is known to need TLS.
    pub const fn has_tls(&self) -> bool {
        matches!(self, Self::Tls { .. })
    }

    /// Returns true if the port is known to reject a client without a certificate.
    pub const fn needs_certificate(&self) -> bool {
        matches!(
            self,
            Self::Tls {
                needs_certificate: true,
                ..
            }
        )
    }

    /// Returns true if the clients are known to speak gRPC.
    pub const fn is_grpc(&self) -> bool {
        matches!(self, Self::Http2 | Self::Tls { is_grpc: true, .. })
    }

    /// Returns the protocol of the server that has answered first. Only sends a request if neither the
    /// system nor the check shows it, and never a login.
    pub async fn of(target: &Target, survey: &Survey) -> Self {
        if let Some(other) = Self::of_system(survey.system()) {
            return other;
        }
        let contact = &survey.contact;
        let [address, check_address] = contact.server.addresses();
        let mut server = contact.server.clone();
        server.line.check_port = Some(address.port());
        let request_with_tls = || {
            let approach = Approach::without_certificate(survey.system(), target);
            timeout(ANSWER_TIMEOUT, request_status(approach, &server))
        };
        if address == check_address {
            // The server would log a rejection, so it is only asked if the result matters.
            let access = &target.access;
            let is_in_doubt = access.http.is_some() && access.cert_file.is_some();
            return match contact.tls {
                Some(true) => Self::Tls {
                    is_grpc: survey.health.is_some(),
                    needs_certificate: is_in_doubt
                        && (request_with_tls().await).is_ok_and(|it| demands_certificate(&it)),
                },
                _ if survey.health.is_some() => Self::Http2,
                _ => Self::Http,
            };
        }
        if let Err(why) = probe_port(address, ANSWER_TIMEOUT).await {
            return Self::Unknown(format!("{address}: {why}"));
        }
        let plain = Approach::anonymous(survey.system(), Some(false), target);
        let Ok(status) = timeout(ANSWER_TIMEOUT, request_status(plain, &server)).await else {
            return Self::Unknown(format!("{address}: no answer within {ANSWER_TIMEOUT:?}"));
        };
        let may_need_tls = match status {
            // Many servers with TLS answer a request without it with status 400.
            Ok(status) => status == 400,
            Err((Outcome::OnlyHttp2, _)) => return Self::Http2,
            // The server would log the attempt, so it is only made if the result matters.
            Err(_) => target.access.http.is_some(),
        };
        if may_need_tls && let Ok(answer) = request_with_tls().await {
            let is_grpc = matches!(answer, Err((Outcome::OnlyHttp2, _)));
            let needs_certificate = demands_certificate(&answer);
            if answer.is_ok() || is_grpc || needs_certificate {
                return Self::Tls {
                    is_grpc,
                    needs_certificate,
                };
            }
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
            None if checks_client_port && target.access.wants_tls() => Self::Tls {
                is_grpc: target.access.grpc_service.is_some(),
                needs_certificate: false,
            },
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

fn demands_certificate(answer: &Result<u16, (Outcome, String)>) -> bool {
    matches!(answer, Err((Outcome::TlsFailed, why)) if is_about_client_certificate(why))
}

async fn request_status(approach: Approach, server: &Resolved) -> Result<u16, (Outcome, String)> {
    let inspector = approach.inspector(server);
    let inspector = inspector.map_err(|why| (Outcome::NotChecked, why))?;
    inspector.status(UNKNOWN_PATH).await
}
