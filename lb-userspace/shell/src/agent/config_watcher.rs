//! Notices when the content of the configuration file changes: `lb run --watch-config`.
//!
//! The file is polled, because inotify misses the usual changes in containers: Kubernetes replaces
//! a link to a directory, and a bind mount from a virtual machine's host sends no events.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::agent::options::{ConfigSource, RunOptions};

/// Time between two reads.
const INTERVAL: Duration = Duration::from_millis(500);

/// The content of the file, or `None` if it cannot be read.
type Content = Option<String>;

/// Receives a message for each change.
#[derive(Debug)]
pub(super) struct ConfigWatcher(mpsc::Receiver<()>);

impl ConfigWatcher {
    /// Starts to watch, if the options ask for it. Call this before the file is loaded, so that no
    /// change is missed.
    pub(super) fn start(options: &RunOptions) -> Self {
        let (sender, receiver) = mpsc::channel(1);
        if let ConfigSource::Text(mut text) = options.source.clone() {
            tokio::spawn(async move {
                while text.changed().await.is_ok() && sender.send(()).await.is_ok() {}
            });
        } else if options.watch_config {
            let source = options.source.clone();
            let read = move || source.read().ok();
            let mut changes = Changes::new(read());
            tokio::spawn(async move {
                while !sender.is_closed() {
                    sleep(INTERVAL).await;
                    let Ok(content) = spawn_blocking(read.clone()).await else {
                        return;
                    };
                    if changes.record(content) {
                        // If the channel is full, a reload follows anyway.
                        let _ = sender.try_send(());
                    }
                }
            });
        }
        Self(receiver)
    }

    /// Waits for a change. Returns `None` at once if the file is not watched.
    pub(super) async fn changed(&mut self) -> Option<()> {
        self.0.recv().await
    }
}

/// Decides which contents are changes.
struct Changes {
    reported: Content,
    last_read: Content,
}

impl Changes {
    fn new(content: Content) -> Self {
        Self {
            reported: content.clone(),
            last_read: content,
        }
    }

    /// Returns true if `content` is new and was read twice in a row. The first half of a file that
    /// is being written can be valid, and would remove services.
    fn record(&mut self, content: Content) -> bool {
        let is_change = content == self.last_read && content != self.reported;
        if is_change {
            self.reported.clone_from(&content);
        }
        self.last_read = content;
        is_change
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_counts_once_when_the_content_is_stable() {
        let mut changes = Changes::new(Some("old".to_owned()));
        let reads = [
            (Some("old"), false),
            // An editor has moved the file away for a moment.
            (None, false),
            (Some("old"), false),
            (Some("old"), false),
            (Some("ne"), false),
            (Some("new"), false),
            (Some("new"), true),
            (Some("new"), false),
            (None, false),
            (None, true),
        ];
        for (index, (content, is_change)) in reads.into_iter().enumerate() {
            let content = content.map(str::to_owned);
            assert_eq!(changes.record(content), is_change, "read {index}");
        }
    }
}
