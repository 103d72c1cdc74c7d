//! Counts handshakes, and describes them and the certificates for `lb status` and the metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

use lb_api::{Concern, HandshakeCounts, HandshakeFailure, OwnCertificate, TlsStatus, Urgency};
use lb_config::{FileReference, ServerName, ServiceName};
use parking_lot::Mutex;

use crate::explain::classify;
use crate::rules::{PairFiles, Usage};
use crate::{Renewed, Source, Validity, Warning};

pub(crate) const REQUESTS_MANUAL: &str = "reference/certificates.md#failed-handshakes";
const FILES_MANUAL: &str = "reference/certificates.md#files";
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
        self.add_warnings(&pair.warnings);
        let (validity, name) = pair.first_to_expire();
        if let Some(state) = validity.describe_problem() {
            let what = format!("The {name} from {} {state}.", pair.file.path.display());
            let fix = match validity.not_before > SystemTime::now() {
                true => "Check the clock of this host.",
                false => "Renew it. lb uses the new file within 10 s.",
            };
            self.add_concern(Urgency::Soon, what, fix.to_owned(), EXPIRY_MANUAL);
        }
        self.add_certificate(service, key, &pair.file, validity);
    }

    pub(crate) fn add_warnings(&mut self, warnings: &[Warning]) {
        for Warning { urgency, what, fix } in warnings {
            let manual = match urgency {
                Urgency::Note => FILES_MANUAL,
                Urgency::Now | Urgency::Soon => EXPIRY_MANUAL,
            };
            self.add_concern(*urgency, format!("{what}:"), format!("{fix}."), manual);
        }
    }

    pub(crate) fn add_certificate(
        &mut self,
        service: Option<&ServiceName>,
        key: &str,
        file: &FileReference,
        validity: Validity,
    ) {
        self.status.certificates.push(OwnCertificate {
            service: service.cloned(),
            key: key.to_owned(),
            file: file.path.display().to_string(),
            expiry: validity.to_status(),
        });
    }
}
