//! Reads the configuration file outside of the main loop. Parsing a large file and resolving its
//! host names take time, and a hanging file system blocks forever.
//!
//! Only one read runs at a time. A request that arrives during a read gets the result of the next
//! read, because the configuration file may have changed after the current read started.

use lb_api::ReloadResponse;
use lb_config::{LoadError, ResolvedHosts};
use tokio::task::{JoinError, JoinHandle, spawn_blocking};

use crate::agent::named_files;
use crate::agent::options::{RunOptions, ValidFile};
use crate::operator::admin::Reply;

/// Sender for the result of a reload. It is `None` if the reload was caused by SIGHUP or by a
/// change of the file.
pub type ReloadWaiter = Option<Reply<ReloadResponse>>;

/// Reads the configuration file on request.
#[derive(Debug, Default)]
pub struct ConfigReader {
    running: Option<JoinHandle<Result<Result<ValidFile, LoadError>, JoinError>>>,
    /// Requests that the running read answers.
    waiters: Vec<ReloadWaiter>,
    /// Requests for the next read.
    next_waiters: Vec<ReloadWaiter>,
}

impl ConfigReader {
    /// Requests a read that starts after this call.
    pub fn request(&mut self, options: &RunOptions, waiter: ReloadWaiter) {
        self.next_waiters.push(waiter);
        self.start_if_requested(options);
    }

    /// Starts the next read if one is requested and none is running.
    pub fn start_if_requested(&mut self, options: &RunOptions) {
        if self.running.is_none() && !self.next_waiters.is_empty() {
            self.waiters = std::mem::take(&mut self.next_waiters);
            let options = options.clone();
            let resolver = options.resolver.clone();
            let read = spawn_blocking(move || options.load(named_files::check));
            self.running = Some(tokio::spawn(async move {
                let mut file = read.await;
                if let Ok(Ok(file)) = &mut file {
                    resolver
                        .resolve_config(&mut file.config, &ResolvedHosts::new())
                        .await;
                }
                file
            }));
        }
    }

    /// Waits for the running read. Returns its result and the requests to answer. Never returns if
    /// no read is running.
    pub async fn finished(&mut self) -> (Result<ValidFile, LoadError>, Vec<ReloadWaiter>) {
        let Some(running) = &mut self.running else {
            return std::future::pending().await;
        };
        let read = running.await.flatten();
        self.running = None;
        match read {
            Ok(read) => (read, std::mem::take(&mut self.waiters)),
            // The read panicked, which ends the process.
            Err(_) => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use lb_host::network::resolver::SystemResolver;
    use nix::sys::stat::Mode;
    use nix::unistd::mkfifo;

    use super::*;
    use crate::fixtures::SMALLEST_CONFIG;

    fn options(file: &Path) -> RunOptions {
        RunOptions {
            trial: None,
            bpffs: "bpf".into(),
            run_dir: "run".into(),
            state_dir: "run".into(),
            source: crate::agent::options::ConfigSource::File(file.to_owned()),
            watch_config: false,
            container: None,
            interfaces: Vec::new(),
            prefers_xdp: false,
            on_stop: None,
            resolver: SystemResolver::default(),
            kubernetes: Default::default(),
        }
    }

    #[tokio::test]
    async fn a_request_during_a_read_gets_the_next_read() {
        let directory = tempfile::tempdir().unwrap();
        // The file is a FIFO, so reading it blocks until the test writes to it.
        let slow = directory.path().join("slow.toml");
        mkfifo(&slow, Mode::S_IRWXU).unwrap();
        let options = options(&slow);
        let mut reader = ConfigReader::default();
        reader.request(&options, None);
        reader.request(&options, None);
        reader.request(&options, None);
        fs::write(&slow, SMALLEST_CONFIG).unwrap();
        let (read, waiters) = reader.finished().await;
        assert!(read.is_ok());
        assert_eq!(waiters.len(), 1);

        reader.start_if_requested(&options);
        fs::write(&slow, "no configuration").unwrap();
        let (read, waiters) = reader.finished().await;
        assert!(read.is_err());
        assert_eq!(waiters.len(), 2);
        reader.start_if_requested(&options);
        assert!(reader.running.is_none());
    }
}
