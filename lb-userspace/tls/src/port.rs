//! TLS for the clients of a service.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lb_api::Urgency;
use lb_config::{Alpn, Service, ServiceName};
use parking_lot::Mutex;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, ServerConfig, ServerConnection,
    SignatureScheme,
};

use crate::clients::{ClientCaFile, ClientCas};
use crate::explain::explain_client_error;
use crate::provider::{
    crypto_provider, offered_protocols, prefers_large_curve, provider_without_large_curves,
};
use crate::report::{Counters, REQUESTS_MANUAL};
use crate::rules::PairFiles;
use crate::service::is_same;
use crate::signature::{verify_tls12, verify_tls13};
use crate::{Failure, FileError, Renewed, Report};

/// How long the status shows the last client whose handshake has failed.
const NOTE_TIME: Duration = Duration::from_mins(1);

/// TLS for the clients of a service, with the latest files.
pub struct Port {
    pair: Arc<Renewed<PairFiles>>,
    client_cas: Option<Arc<Renewed<ClientCaFile>>>,
    alpn: Vec<Alpn>,
    tickets: Mutex<Option<TicketPeriod>>,
    counters: Arc<Counters>,
}

/// The settings for as long as their tickets may be used. A resumed handshake verifies no certificate,
/// and gets a new ticket. So a client would keep its access for ever, unless the key of the tickets
/// changes with the CAs and their revocation lists, and when a certificate or CA of a client expires.
struct TicketPeriod {
    usual: Arc<ServerConfig>,
    /// The same, for a client that prefers P-384 or P-521.
    with_large_curves: Arc<ServerConfig>,
    /// The version of the CAs, and the verifier that uses them.
    clients: Option<(u64, Arc<ClientVerifier>)>,
}

impl Port {
    /// Reads the files of `service`. Returns `None` if it has no `tls`.
    pub(crate) fn read(service: &Service) -> Result<Option<Self>, FileError> {
        let Some((tls, pair)) = service.tls.as_ref().zip(PairFiles::of_port(service)) else {
            return Ok(None);
        };
        Ok(Some(Self {
            pair: Renewed::start(pair)?,
            client_cas: ClientCaFile::of(service).map(Renewed::start).transpose()?,
            alpn: tls.alpn.clone(),
            tickets: Mutex::default(),
            counters: Arc::default(),
        }))
    }

    /// Returns the port that follows `old` in a reload. It is `old` if nothing has changed, so that its
    /// tickets stay valid.
    pub(crate) fn succeed(&self, old: &Arc<Self>) -> Arc<Self> {
        let keeps_pair = self.pair.is_same(&old.pair);
        if self.alpn == old.alpn && keeps_pair && is_same(&self.client_cas, &old.client_cas) {
            return Arc::clone(old);
        }
        Arc::new(Self {
            pair: Arc::clone(if keeps_pair { &old.pair } else { &self.pair }),
            client_cas: self.client_cas.clone(),
            alpn: self.alpn.clone(),
            tickets: Mutex::default(),
            counters: Arc::clone(&old.counters),
        })
    }

    /// Begins the handshake with a client. The caller must still pass its first bytes, `hello`, to the result.
    ///
    /// # Errors
    /// Those of rustls.
    pub fn accept(&self, hello: &[u8]) -> Result<ServerConnection, Error> {
        let needs_large_curves = prefers_large_curve(hello);
        let mut tickets = self.tickets.lock();
        let period = match &mut *tickets {
            Some(period) if self.is_current(period) => period,
            outdated => outdated.insert(self.begin_period()?),
        };
        let config = Arc::clone(match needs_large_curves {
            true => &period.with_large_curves,
            false => &period.usual,
        });
        drop(tickets);
        ServerConnection::new(config)
    }

    fn is_current(&self, period: &TicketPeriod) -> bool {
        let clients = period.clients.as_ref().zip(self.client_cas.as_ref());
        clients.is_none_or(|((version, verifier), cas)| {
            *version == cas.version()
                && verifier
                    .first_expiry
                    .lock()
                    .is_none_or(|end| SystemTime::now() <= end)
        })
    }

    fn begin_period(&self) -> Result<TicketPeriod, Error> {
        let clients = self.client_cas.as_deref().map(ClientVerifier::start);
        let ticketer = Ticketer::new()?;
        let configure = |provider| {
            let builder = ServerConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()?;
            let builder = match &clients {
                None => builder.with_no_client_auth(),
                Some((_, verifier)) => builder.with_client_cert_verifier(verifier.clone()),
            };
            let mut config = builder.with_cert_resolver(self.pair.clone());
            config.alpn_protocols = offered_protocols(&self.alpn);
            config.ignore_client_order = true;
            // The client stores its session, so a flood of handshakes takes no memory here. Each resumption
            // gives it the next ticket, so one is enough.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.ticketer = Arc::clone(&ticketer);
            config.send_tls13_tickets = 1;
            Ok::<_, Error>(Arc::new(config))
        };
        Ok(TicketPeriod {
            usual: configure(provider_without_large_curves())?,
            with_large_curves: configure(crypto_provider())?,
            clients,
        })
    }

    /// Counts a handshake that has succeeded.
    pub fn count_success(&self) {
        self.counters.count_success();
    }

    /// Counts a handshake that has failed.
    pub fn count_failure(&self, client: IpAddr, failure: Failure<'_>) {
        let why = match failure {
            Failure::Tls(error) => explain_client_error(error),
            Failure::PlainText => "it does not use TLS: let it use https://".to_owned(),
            // Port scans and health checks end like this, and would hide the other causes.
            Failure::TimedOut | Failure::Closed => {
                return self.counters.count_failure(failure.cause());
            }
        };
        self.counters.count_failure(failure.cause());
        self.counters.set_last_failure(format!("{client}: {why}"));
    }

    pub(crate) fn add_to(&self, service: &ServiceName, report: &mut Report) {
        report.add_pair(&self.pair);
        if let Some(cas) = &self.client_cas {
            report.add_problem(cas);
            report.add_warnings(&cas.get().warnings());
            if let Some(validity) = cas.get().next_expiry() {
                report.add_certificate(
                    Some(service),
                    "tls.client_ca_file",
                    &cas.source().file,
                    validity,
                );
            }
        }
        report
            .status
            .handshakes
            .push(self.counters.read(service, None));
        if let Some(why) = self.counters.last_failure(NOTE_TIME) {
            let what = format!("A client of {service} has failed its TLS handshake.");
            report.add_concern(Urgency::Note, what, format!("{why}."), REQUESTS_MANUAL);
        }
    }
}

/// Verifies clients, and remembers when the first of their certificates or CAs expires.
#[derive(Debug)]
struct ClientVerifier {
    cas: Arc<ClientCas>,
    subjects: Vec<DistinguishedName>,
    first_expiry: Mutex<Option<SystemTime>>,
}

impl ClientVerifier {
    /// Returns the version of the CAs, and a verifier that uses them.
    fn start(cas: &Renewed<ClientCaFile>) -> (u64, Arc<Self>) {
        let (version, cas) = (cas.version(), cas.get());
        let verifier = Self {
            subjects: cas.roots.subjects(),
            cas,
            first_expiry: Mutex::default(),
        };
        (version, Arc::new(verifier))
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let end = self.cas.verify(end_entity, intermediates, now)?;
        let mut first = self.first_expiry.lock();
        *first = Some(first.map_or(end, |first| first.min(end)));
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}
