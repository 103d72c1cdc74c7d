//! A system, the balancers in front of it, and the programs that use them.

use std::time::Duration;

use anyhow::{Context as _, Result};
use lb_lab::lab::Lab;
use lb_lab::wait::{pause, wait_for};

use super::requests::Tally;
use super::{Balancers, Client, Output, Requests};

/// How a benchmark waits for the start, and for the recovery after each step.
#[derive(Debug, Clone, Copy)]
pub struct Polling {
    pub timeout: Duration,
    /// An additional pause before each poll, if polls take much CPU time.
    pub pause: Duration,
}

impl Polling {
    /// Polls without an additional pause.
    pub const fn within(timeout: Duration) -> Self {
        let pause = Duration::ZERO;
        Self { timeout, pause }
    }

    /// Waits until `poll` returns a value.
    pub fn wait<R>(self, what: &str, mut poll: impl FnMut() -> Option<R>) -> Result<R> {
        let found = wait_for(self.timeout, || {
            pause(self.pause);
            poll()
        });
        found.with_context(|| format!("timeout while waiting for {what}"))
    }
}

/// Dropping it ends the clients first, and the system last.
#[derive(Debug)]
pub struct Testbed<'a, S, T = Requests> {
    pub clients: Vec<Client<T>>,
    pub balancers: Balancers,
    pub system: S,
    pub lab: &'a Lab,
    polling: Polling,
}

impl<'a, S, T: Output> Testbed<'a, S, T> {
    /// Creates a testbed without clients.
    pub fn new(lab: &'a Lab, system: S, balancers: Balancers, polling: Polling) -> Self {
        Self {
            clients: Vec::new(),
            balancers,
            system,
            lab,
            polling,
        }
    }

    /// Reads the new lines of all clients.
    pub fn refresh(&mut self) -> Result<()> {
        self.clients.iter_mut().try_for_each(Client::refresh)
    }

    /// Reads the lines of the clients until `poll` returns a value.
    pub fn wait<R>(&mut self, what: &str, poll: impl Fn(&Self) -> Option<R>) -> Result<R> {
        self.polling.wait(what, || match self.refresh() {
            Ok(()) => poll(self).map(Ok),
            Err(error) => Some(Err(error)),
        })?
    }
}

impl<S> Testbed<'_, S> {
    /// Returns the tallies of all clients.
    pub fn tallies(&mut self) -> impl Iterator<Item = &mut Tally> {
        let clients = self.clients.iter_mut();
        clients.flat_map(|client| client.output.tallies.values_mut())
    }

    /// Reads the new lines of all clients, and then marks each tally.
    pub fn mark(&mut self) -> Result<()> {
        self.refresh()?;
        self.tallies().for_each(Tally::mark);
        Ok(())
    }

    /// Waits until the earlier requests of the clients have ended, and then `count` requests of each
    /// kind have succeeded in a row.
    pub fn wait_for_recovery(&mut self, count: u64) -> Result<()> {
        self.mark()?;
        self.wait("the clients", |testbed| {
            let clients = testbed.clients.iter();
            let mut tallies = clients.flat_map(|client| client.output.tallies.values());
            tallies.all(|it| it.has_recovered(count)).then_some(())
        })
    }
}
