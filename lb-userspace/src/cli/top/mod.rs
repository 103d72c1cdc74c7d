//! `lb top`: a live view of `lb status`, `stats` and `events`.
//!
//! `poller` requests the data on its own thread. `view` has the state of the view and handles keys,
//! without a terminal. `screen` draws it.

mod poller;
mod screen;
#[cfg(test)]
pub(super) mod tests;
mod view;

use std::io;
use std::os::fd::AsFd as _;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::process;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::TryRecvError;
use std::thread;
use std::time::Duration;

use crossterm::event::{self, Event, KeyEventKind};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use ratatui::DefaultTerminal;
use signal_hook::consts::{SIGHUP, SIGTERM};
use signal_hook::flag;

use super::color::is_interactive;
use super::{Failure, default_socket};
use poller::{Poller, Snapshot};
use view::{UserRequest, View};

/// How long to wait for a key before the screen is drawn again.
const KEY_TIMEOUT: Duration = Duration::from_millis(250);

/// The arguments of `lb top`.
#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// The agent's admin socket
    #[arg(long, value_name = "PATH", env = "LB_SOCKET", default_value_os_t = default_socket())]
    socket: PathBuf,
}

pub(super) fn execute(arguments: &Arguments) -> Result<(), Failure> {
    if !is_interactive() {
        return Err(Failure::NoTerminal);
    }
    // Without an agent, fail like other commands, before the screen changes.
    let first_snapshot = Snapshot::fetch(&arguments.socket)?;
    let stopped = Arc::new(AtomicBool::new(false));
    for signal in [SIGTERM, SIGHUP] {
        // A second signal ends the process even if it hangs.
        flag::register_conditional_shutdown(signal, 1, Arc::clone(&stopped))?;
        flag::register(signal, Arc::clone(&stopped))?;
    }
    exit_when_terminal_closes()?;
    let poller = Poller::start(arguments.socket.clone())?;
    // `try_init` also installs a panic hook that restores the terminal.
    let mut terminal = ratatui::try_init()?;
    let outcome = run(&mut terminal, View::new(first_snapshot), poller, &stopped);
    ratatui::restore();
    outcome
}

/// Starts a thread that ends the process when its terminal is closed. The main loop cannot do this:
/// with a closed terminal, `event::poll` never returns and uses a whole CPU.
fn exit_when_terminal_closes() -> io::Result<()> {
    let thread = thread::Builder::new().name("terminal".to_owned());
    thread.spawn(|| {
        let input = io::stdin();
        // Without flags, `poll` only returns for a closed terminal or an error.
        let mut polled = [PollFd::new(input.as_fd(), PollFlags::empty())];
        while poll(&mut polled, PollTimeout::NONE) == Err(Errno::EINTR) {}
        process::exit(0);
    })?;
    Ok(())
}

fn run(
    terminal: &mut DefaultTerminal,
    mut view: View,
    poller: Poller,
    stopped: &AtomicBool,
) -> Result<(), Failure> {
    while !stopped.load(Ordering::Relaxed) {
        loop {
            match poller.updates.try_recv() {
                Ok(updates) => view.update(updates),
                Err(TryRecvError::Empty) => break,
                // The thread only ends by a panic.
                Err(TryRecvError::Disconnected) => match poller.thread.join() {
                    Ok(()) => return Ok(()),
                    Err(panic_payload) => resume_unwind(panic_payload),
                },
            }
        }
        terminal.draw(|frame| screen::draw(&mut view, frame))?;
        if !event::poll(KEY_TIMEOUT)? {
            continue;
        }
        // Other events are changes of the screen size. The loop draws the screen again.
        let Event::Key(key) = event::read()? else {
            continue;
        };
        if key.kind == KeyEventKind::Release {
            continue;
        }
        match view.handle_key(key) {
            Some(UserRequest::Quit) => return Ok(()),
            Some(UserRequest::Redraw) => terminal.clear()?,
            // If the thread has ended, `try_recv` above reports it.
            Some(UserRequest::Change(change)) => drop(poller.changes.send(change)),
            None => {}
        }
    }
    Ok(())
}
