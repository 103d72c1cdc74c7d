//! Reads the credentials of checks again when their files change.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_config::{FileReference, HeaderSource, PoolName};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::{CredentialSettings, Credentials};

/// Minimum interval at which the files are checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The files are read again after this time even if they have not changed. This ends cached TLS
/// sessions, so servers have to present their certificates again, and it reloads the host's trusted
/// CAs.
const REREAD_INTERVAL: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);

type ReadResult = Result<Arc<Credentials>, Arc<str>>;

/// The files with the credentials of a pool's checks.
#[derive(Debug)]
pub struct CredentialFiles {
    /// Name of the pool.
    pub pool: PoolName,
    /// The settings that name the files.
    pub settings: CredentialSettings,
    /// Result of the last read. `None` before the first one.
    latest: watch::Sender<Option<ReadResult>>,
    watch: Mutex<FileWatch>,
}

/// State for detecting changes of the files.
#[derive(Debug, Default)]
struct FileWatch {
    is_checking: bool,
    /// Time of the last check for changes.
    last_check: Option<Instant>,
    /// Time at which the files were last read.
    last_read: Option<Instant>,
    /// Time of the last warning about an expiring certificate.
    last_warning: Option<Instant>,
    /// Metadata of the files at the last check.
    stamps: Vec<Option<Stamp>>,
}

/// Inode, length and time of the last change. One of them differs after the file was written or
/// replaced.
type Stamp = (u64, u64, i64, i64);

impl CredentialFiles {
    /// Returns the files of `settings`, or `None` if no credentials are configured.
    pub fn new(pool: &PoolName, settings: CredentialSettings) -> Option<Arc<Self>> {
        if settings.tls.is_none() && settings.headers.is_empty() && settings.login.is_none() {
            return None;
        }
        Some(Arc::new(Self {
            pool: pool.clone(),
            settings,
            latest: watch::Sender::new(None),
            watch: Mutex::default(),
        }))
    }

    /// Returns the credentials. If the files were last checked for changes at least a second ago,
    /// this also checks them again in the background. Only the first call waits until the files are
    /// read.
    ///
    /// # Errors
    /// No attempt to read the files has succeeded so far.
    pub async fn credentials(self: &Arc<Self>) -> ReadResult {
        self.check_if_due();
        let mut receiver = self.latest.subscribe();
        let result = receiver.wait_for(Option::is_some).await;
        // The sender lives as long as `self`, so this does not fail.
        let result = result.ok().and_then(|result| result.clone());
        result.unwrap_or_else(|| Err("the files of tls and headers were not read".into()))
    }

    /// Returns the current credentials, if they could be read.
    pub fn current(&self) -> Option<Arc<Credentials>> {
        self.latest.borrow().as_ref()?.as_ref().ok().cloned()
    }

    /// Checks the files for changes if they were last checked more than a second ago.
    fn check_if_due(self: &Arc<Self>) {
        let mut file_state = self.watch.lock();
        let is_due = file_state
            .last_check
            .is_none_or(|last_check| last_check.elapsed() >= CHECK_INTERVAL);
        if is_due && !file_state.is_checking {
            file_state.is_checking = true;
            let this = Arc::clone(self);
            spawn_blocking(move || this.refresh());
        }
    }

    fn refresh(&self) {
        let stamps: Vec<Option<Stamp>> = self.file_names().map(|name| stamp(&name.path)).collect();
        let is_unchanged = self.watch.lock().stamps == stamps;
        let is_fresh =
            (self.watch.lock().last_read).is_some_and(|read| read.elapsed() < REREAD_INTERVAL);
        // After an error, read again even if these files are unchanged. The cause may be somewhere
        // else, for example the host's trusted CAs.
        let is_up_to_date = is_unchanged && is_fresh && self.current().is_some();
        if !is_up_to_date {
            let read = Credentials::read(&self.settings);
            self.store(read.map(Arc::new), is_unchanged);
        }
        let mut file_state = self.watch.lock();
        let now = Instant::now();
        if !is_up_to_date {
            file_state.last_read = Some(now);
        }
        file_state.stamps = stamps;
        let credentials = self.current();
        if let Some(warning) = credentials
            .as_ref()
            .and_then(|credentials| credentials.expiry_warning.as_ref())
            && is_due_daily(&mut file_state.last_warning)
        {
            warn!(pool = %self.pool, "{warning}: renew it, or servers will reject it");
        }
        file_state.last_check = Some(now);
        file_state.is_checking = false;
    }

    /// Stores the result. After an error, the old credentials stay in use. `is_unchanged` is true
    /// if the files have not changed. In that case, the reload is not logged.
    fn store(&self, read: Result<Arc<Credentials>, super::FileError>, is_unchanged: bool) {
        let had_credentials = matches!(&*self.latest.borrow(), Some(Ok(_)));
        let pool = &self.pool;
        match read {
            Ok(credentials) => {
                if had_credentials && !is_unchanged {
                    info!(%pool, "reloaded the certificates and headers of checks");
                }
                self.latest.send_replace(Some(Ok(credentials)));
            }
            Err(error) if had_credentials => {
                warn!(%pool, "checks still use the previous certificates and headers: {error}");
            }
            Err(error) => {
                let message = error.to_string().into();
                self.latest.send_replace(Some(Err(message)));
            }
        }
    }

    fn file_names(&self) -> impl Iterator<Item = &FileReference> {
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
        tls.chain(login).flatten().chain(headers)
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

fn stamp(path: &Path) -> Option<Stamp> {
    let file = fs::metadata(path).ok()?;
    Some((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}
