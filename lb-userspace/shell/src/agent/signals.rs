//! The signals that stop the agent, and those that make it reload.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::agent::options::{ConfigSource, RunOptions};

/// Signals with the same meaning.
pub(super) struct Signals(Vec<Signal>);

/// Returns the signals for a stop, and those for a reload. If the agent replaces HAProxy or its
/// image, they include the signals of HAProxy.
pub(super) fn handle(options: &RunOptions) -> io::Result<(Signals, Signals)> {
    let mut stop = vec![SignalKind::terminate(), SignalKind::interrupt()];
    let mut reload = vec![SignalKind::hangup()];
    if options.container.is_some() || matches!(options.source, ConfigSource::Haproxy(_)) {
        stop.push(SignalKind::user_defined1());
        reload.push(SignalKind::user_defined2());
    }
    Ok((Signals::handle(stop)?, Signals::handle(reload)?))
}

impl Signals {
    fn handle(kinds: Vec<SignalKind>) -> io::Result<Self> {
        let signals = kinds.into_iter().map(signal);
        signals.collect::<io::Result<_>>().map(Self)
    }

    /// Waits for one of the signals. Nothing is lost if the call is cancelled.
    pub(super) async fn wait(&mut self) {
        poll_fn(|context| {
            let mut signals = self.0.iter_mut();
            match signals.any(|signal| signal.poll_recv(context) == Poll::Ready(Some(()))) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }
}
