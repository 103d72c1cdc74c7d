//! Limits the time for which a server that has sent its whole answer can hold up the rest of the upload.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Sleep, sleep};

/// A body that was confirmed is lost after this time, so it is long enough for a server that is only busy.
const STALL_TIME: Duration = Duration::from_secs(30);

/// The progress of the upload, and the time since then.
#[derive(Default)]
pub(crate) struct Stall(Option<(u64, Pin<Box<Sleep>>)>);

impl Stall {
    /// Is ready if `progress` has not changed for too long. Must be polled while bytes wait for the server.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>, progress: u64) -> Poll<()> {
        self.0.take_if(|(earlier, _)| *earlier != progress);
        let start = || (progress, Box::pin(sleep(STALL_TIME)));
        self.0.get_or_insert_with(start).1.as_mut().poll(context)
    }
}
