//! Reads the credentials of checks again when their files change.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_config::{FileReference, HeaderSource, PoolName};
use lb_tls::{FileError, Renewed, Source};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tracing::warn;

use super::{CredentialSettings, Credentials};

/// Minimum time between two attempts to read the files for the first time.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_hours(24);

type FirstRead = Result<Arc<Renewed<PoolFiles>>, Arc<str>>;

/// The files with the credentials of a pool's checks.
#[derive(Debug)]
pub struct CredentialFiles {
    /// Name of the pool.
    pub pool: PoolName,
    /// The settings that name the files.
    pub settings: CredentialSettings,
    /// `None` until the first attempt has ended.
    first_read: watch::Sender<Option<FirstRead>>,
    /// When the next attempt may start. `None` during an attempt, and after a success.
    next_attempt: Mutex<Option<Instant>>,
    /// Time of the last warning about an expiring certificate.
    last_warning: Mutex<Option<Instant>>,
}

impl CredentialFiles {
    /// Returns the files of `settings`, or `None` if no credentials are configured.
    pub fn new(pool: &PoolName, settings: CredentialSettings) -> Option<Arc<Self>> {
        if settings.tls.is_none() && settings.headers.is_empty() && settings.login.is_none() {
            return None;
        }
        Some(Arc::new(Self {
            pool: pool.clone(),
            settings,
            first_read: watch::Sender::new(None),
            next_attempt: Mutex::new(Some(Instant::now())),
            last_warning: Mutex::default(),
        }))
    }

    /// Returns the latest credentials. Only the first call waits until the files are read.
    ///
    /// # Errors
    /// No attempt to read the files has succeeded so far.
    pub async fn credentials(self: &Arc<Self>) -> Result<Arc<Credentials>, Arc<str>> {
        let attempt = self.next_attempt.lock().take_if(|at| *at <= Instant::now());
        if attempt.is_some() {
            let this = Arc::clone(self);
            spawn_blocking(move || this.read());
        }
        let mut receiver = self.first_read.subscribe();
        let result = receiver.wait_for(Option::is_some).await;
        // The sender lives as long as `self`, so this does not fail.
        let result = result.ok().and_then(|result| result.clone());
        let credentials = result
            .ok_or("the files of tls and headers were not read")??
            .get();
        if let Some(warning) = credentials.expiry_warning()
            && is_due_daily(&mut self.last_warning.lock())
        {
            warn!(pool = %self.pool, "{warning}: renew it, or servers will reject it");
        }
        Ok(credentials)
    }

    /// Returns the current credentials, if they could be read.
    pub fn current(&self) -> Option<Arc<Credentials>> {
        Some(self.first_read.borrow().as_ref()?.as_ref().ok()?.get())
    }

    fn read(&self) {
        let read = Renewed::start(PoolFiles {
            pool: self.pool.clone(),
            settings: self.settings.clone(),
        });
        let next_attempt = read.is_err().then(|| Instant::now() + RETRY_INTERVAL);
        self.first_read
            .send_replace(Some(read.map_err(|error| error.to_string().into())));
        *self.next_attempt.lock() = next_attempt;
    }
}

struct PoolFiles {
    pool: PoolName,
    settings: CredentialSettings,
}

impl Source for PoolFiles {
    type Value = Credentials;

    /// Servers may already reject the previous password or token, so the second look is enough.
    const SETTLING_TIME: Duration = Duration::ZERO;

    fn describe(&self) -> String {
        format!("credentials for the checks of {}", self.pool)
    }

    fn read(&self) -> Result<Credentials, FileError> {
        Credentials::read(&self.settings)
    }

    fn replaces(new: &Credentials, old: &Credentials) -> Result<bool, FileError> {
        match (&new.certificate, &old.certificate) {
            (Some(new), Some(old)) if !new.is_same(old) => new.check_renewal(old).map(|()| true),
            _ => Ok(true),
        }
    }

    fn files(&self) -> Vec<&FileReference> {
        let tls = self.settings.tls.iter();
        let tls = tls.flat_map(|tls| [&tls.ca_file, &tls.certificate, &tls.key]);
        let headers = self
            .settings
            .headers
            .iter()
            .filter_map(|header| match &header.value {
                HeaderSource::Literal(_) => None,
                HeaderSource::File { file, .. } => Some(file),
            });
        let login = self.settings.login.iter();
        let login = login.flat_map(|login| [&login.password_file, &login.token_file]);
        tls.chain(login).flatten().chain(headers).collect()
    }
}

/// Returns true once a day. `last` stores when this function last returned true.
pub fn is_due_daily(last: &mut Option<Instant>) -> bool {
    let is_due = last.is_none_or(|last| last.elapsed() >= DAY);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}
