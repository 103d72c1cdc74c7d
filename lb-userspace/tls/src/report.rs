//! Counts handshakes, and describes them and the certificates for `lb status` and the metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

use lb_api::{Concern, HandshakeCounts, HandshakeFailure, OwnCertificate, TlsStatus, Urgency};
use lb_config::{FileReference, ServerName, ServiceName};
use parking_lot::Mutex;

use crate::explain::classify;
use crate::rules::{PairFiles, Usage};
use crate::{Renewed, Source, Validity, format_date};

pub(crate) const REQUESTS_MANUAL: &str = "reference/certificates.md#failed-handshakes";
const EXPIRY_MANUAL: &str = "reference/certificates.md#expiry";
const RENEWAL_MANUAL: &str = "reference/certificates.md#renewal";

/// Minimum time between two lines in the log about one server.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

/// Why a handshake has failed.
#[derive(Clone, Copy, Debug)]
pub enum Failure<'a> {
    /// One end has rejected the other.
    Tls(&'a rustls::Error),
    /// The client has begun with something else.
    PlainText,
    /// The client has begun its handshake, and not finished it in time.
    TimedOut,
    /// The peer has closed or reset the connection in the middle of the handshake.
    Closed,
}

impl Failure<'_> {
    pub(crate) fn cause(self) -> HandshakeFailure {
        match self {
            Self::Tls(error) => classify(error),
            Self::PlainText => HandshakeFailure::PlainText,
            Self::TimedOut => HandshakeFailure::Timeout,
            Self::Closed => HandshakeFailure::Closed,
        }
    }
}

/// The handshakes with the clients of a service, or with one of its servers.
#[derive(Default)]
pub(crate) struct Counters {
    completed: AtomicU64,
    failed: [AtomicU64; HandshakeFailure::ALL.len()],
    last_failure: Mutex<Option<(Instant, String)>>,
    last_log: Mutex<Option<Instant>>,
}

impl Counters {
    pub(crate) fn count_success(&self) {
        self.completed.fetch_add(1, Relaxed);
    }

    pub(crate) fn count_failure(&self, cause: HandshakeFailure) {
        self.failed[cause as usize].fetch_add(1, Relaxed);
    }

    pub(crate) fn set_last_failure(&self, why: String) {
        *self.last_failure.lock() = Some((Instant::now(), why));
    }

    pub(crate) fn clear_last_failure(&self) {
        *self.last_failure.lock() = None;
    }

    /// Returns the explanation of the last failure, if it has happened `within` this time.
    pub(crate) fn last_failure(&self, within: Duration) -> Option<String> {
        let (time, why) = self.last_failure.lock().clone()?;
        (time.elapsed() < within).then_some(why)
    }

    /// Returns true at most once in [`LOG_INTERVAL`].
    pub(crate) fn is_log_due(&self) -> bool {
        let mut last = self.last_log.lock();
        let is_due = last.is_none_or(|last| last.elapsed() >= LOG_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }

    pub(crate) fn read(
        &self,
        service: &ServiceName,
        server: Option<&ServerName>,
    ) -> HandshakeCounts {
        let counts = self.failed.iter().map(|count| count.load(Relaxed));
        let failed = HandshakeFailure::ALL.iter().copied().zip(counts);
        HandshakeCounts {
            service: service.clone(),
            server: server.cloned(),
            completed: self.completed.load(Relaxed),
            failed: failed.filter(|&(_, count)| count > 0).collect(),
        }
    }
}

/// The state of the certificates and handshakes.
#[derive(Debug, Default)]
pub struct Report {
    /// For the API and the metrics.
    pub status: TlsStatus,
    /// For the operator.
    pub concerns: Vec<Concern>,
}

impl Report {
    pub(crate) fn add_concern(
        &mut self,
        urgency: Urgency,
        what: String,
        mend: String,
        manual: &str,
    ) {
        let concern = Concern {
            urgency,
            what,
            mend,
            manual: manual.to_owned(),
        };
        // Several services can have the same file.
        if !self.concerns.contains(&concern) {
            self.concerns.push(concern);
        }
    }

    /// Adds a warning if the files of `value` have changed, and cannot be used.
    pub(crate) fn add_problem(&mut self, value: &Renewed<impl Source>) {
        if let Some(problem) = value.problem() {
            let what = format!(
                "The previous {} is still in use:",
                value.source().describe()
            );
            self.add_concern(Urgency::Soon, what, format!("{problem}."), RENEWAL_MANUAL);
        }
    }

    pub(crate) fn add_pair(&mut self, pair: &Renewed<PairFiles>) {
        self.add_problem(pair);
        let (service, key) = match &pair.source().usage {
            Usage::Web => (None, "web.certificate"),
            Usage::Port(service) => (Some(service), "tls.certificate"),
            Usage::Requests { service, .. } => (Some(service), "server_tls.certificate"),
        };
        let pair = pair.get();
        self.add_certificate(service, key, &pair.file, pair.summary.validity);
    }

    pub(crate) fn add_certificate(
        &mut self,
        service: Option<&ServiceName>,
        key: &str,
        file: &FileReference,
        validity: Validity,
    ) {
        let (file, now) = (file.path.display().to_string(), SystemTime::now());
        let (start, end) = (
            format_date(validity.not_before),
            format_date(validity.not_after),
        );
        let renew = "Renew it. lb uses the new file within 10 s.";
        let warning = if validity.not_after < now {
            Some((format!("expired on {end}"), renew))
        } else if validity.expires_soon() {
            Some((format!("expires on {end}"), renew))
        } else {
            (validity.not_before > now).then(|| {
                (
                    format!("is not valid before {start}"),
                    "Check the clock of this host.",
                )
            })
        };
        if let Some((state, fix)) = warning {
            let what = format!("The certificate from {file} {state}.");
            self.add_concern(Urgency::Soon, what, fix.to_owned(), EXPIRY_MANUAL);
        }
        self.status.certificates.push(OwnCertificate {
            service: service.cloned(),
            key: key.to_owned(),
            file,
            expiry: validity.to_status(),
        });
    }
}
