//! A thread that handles messages until its handle is dropped.

use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

/// Sends messages to a thread. When the `Worker` is dropped, the thread handles the remaining
/// messages and ends.
#[derive(Debug)]
pub(super) struct Worker<T> {
    messages: Option<Sender<T>>,
    thread: Option<JoinHandle<()>>,
}

impl<T: Send + 'static> Worker<T> {
    /// Starts a thread called `name`. `run` has to return when the channel is disconnected.
    pub(super) fn start(
        name: &str,
        run: impl FnOnce(Receiver<T>) + Send + 'static,
    ) -> io::Result<Self> {
        let (messages, receiver) = channel();
        let thread = thread::Builder::new().name(name.to_owned());
        Ok(Self {
            messages: Some(messages),
            thread: Some(thread.spawn(move || run(receiver))?),
        })
    }

    /// Sends a message. Does nothing if the thread has ended: the log says why.
    pub(super) fn send(&self, message: T) {
        let _ = self.messages.as_ref().map(|sender| sender.send(message));
    }
}

impl<T> Drop for Worker<T> {
    fn drop(&mut self) {
        self.messages = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
