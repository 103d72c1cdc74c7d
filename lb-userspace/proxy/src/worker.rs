//! A thread of the proxy. A connection stays on its thread.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, thread};

use lb_kernel::quiet::QuietOrders;
use parking_lot::Mutex;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use tracing::warn;

use super::acceptor::Acceptor;
use super::connection::{Client, Connection};
use super::event_loop::{Context, EventLoop, Token};
use super::handover::KeptConnection;
use super::machine::End;
use super::stream::Buffers;
use super::tables::now_us;
use super::{Listening, Shared};

/// Maximum number of events in a turn.
const EVENTS_MAX: usize = 256;

/// A command to a thread.
pub(super) enum Command {
    /// Accept from exactly these listeners.
    Listen(BTreeMap<Listening, Arc<TcpListener>>),
    /// Serve a connection that another thread has accepted, and has added to this thread's count.
    Serve(Client),
    /// Continue a connection of the previous agent, or an upgraded one. This thread's count has it.
    Resume(Box<KeptConnection>),
    /// The queue has answered the connection at this place.
    Wake(usize),
    /// The connections of some targets were reset, or a server has said which sessions are idle.
    Review,
    /// Replace the orders to close quiet connections.
    Quiet(QuietOrders),
    /// Accept no more connections. The sender is dropped when all earlier commands are done.
    StopAccepting(std::sync::mpsc::Sender<()>),
    /// End the thread. With true, its connections stay open.
    Stop { keep: bool },
}

/// The way to a thread.
#[derive(Clone)]
pub(super) struct Mailbox(Arc<MailboxState>);

struct MailboxState {
    /// `None` after the thread has ended.
    commands: Mutex<Option<Vec<Command>>>,
    bell: OwnedFd,
    connections: AtomicUsize,
    /// The thread holds this lock, except while it waits for events.
    event_loop: Mutex<Weak<Mutex<EventLoop>>>,
}

impl Mailbox {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self(Arc::new(MailboxState {
            commands: Mutex::new(Some(Vec::new())),
            bell: eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?,
            connections: AtomicUsize::new(0),
            event_loop: Mutex::default(),
        })))
    }

    pub(super) fn send(&self, command: Command) {
        let is_first = self.0.commands.lock().as_mut().is_some_and(|commands| {
            commands.push(command);
            commands.len() == 1
        });
        if is_first {
            // Each write is an event, so the counter is never read. It takes centuries to overflow.
            let _ = rustix::io::write(&self.0.bell, &1_u64.to_ne_bytes());
        }
    }

    /// Gives a connection to the thread. It counts at once, so that no other connection takes its file
    /// descriptors on the way.
    pub(super) fn resume(&self, connection: KeptConnection) {
        self.connections().fetch_add(1, Ordering::Relaxed);
        self.send(Command::Resume(Box::new(connection)));
    }

    /// Returns the number of the thread's connections.
    pub(super) fn connections(&self) -> &AtomicUsize {
        &self.0.connections
    }

    /// Calls `work` between two turns of the thread, unless it has ended.
    pub(super) fn visit<T>(&self, work: impl FnOnce(&mut EventLoop) -> T) -> Option<T> {
        let event_loop = self.0.event_loop.lock().upgrade()?;
        Some(work(&mut event_loop.lock()))
    }
}

/// Controls a thread.
pub(super) struct Worker {
    mailbox: Mailbox,
    thread: thread::JoinHandle<Vec<KeptConnection>>,
}

impl Worker {
    /// Starts the thread of a `mailbox`, which may open this many `pipes`.
    pub(super) fn start(shared: Arc<Shared>, mailbox: Mailbox, pipes: usize) -> io::Result<Self> {
        let epoll = Arc::new(epoll::create(epoll::CreateFlags::CLOEXEC)?);
        epoll::add(
            &epoll,
            &mailbox.0.bell,
            Token::Mailbox.encode(),
            EventFlags::IN | EventFlags::ET,
        )?;
        let event_loop = Arc::new(Mutex::new(EventLoop::new(Context {
            shared,
            mailbox: mailbox.clone(),
            epoll: Arc::clone(&epoll),
            buffers: Buffers::new(pipes),
            quiet_orders: QuietOrders::new(),
            now_us: 0,
            last_serial: 0,
        })));
        *mailbox.0.event_loop.lock() = Arc::downgrade(&event_loop);
        let thread = thread::Builder::new().name("proxy".to_owned());
        let thread = thread.spawn(move || run(&event_loop, &epoll))?;
        Ok(Self { mailbox, thread })
    }

    pub(super) fn send(&self, command: Command) {
        self.mailbox.send(command);
    }

    pub(super) fn resume(&self, connection: KeptConnection) {
        self.mailbox.resume(connection);
    }

    /// Returns when the thread accepts no more connections.
    pub(super) fn stop_accepting(&self) {
        let (sender, done) = std::sync::mpsc::channel();
        self.send(Command::StopAccepting(sender));
        let _ = done.recv();
    }

    /// Ends the thread. With `keep`, returns its connections, which stay open.
    pub(super) fn stop(self, keep: bool) -> Vec<KeptConnection> {
        self.send(Command::Stop { keep });
        self.thread.join().unwrap_or_default()
    }
}

fn run(event_loop: &Mutex<EventLoop>, epoll: &OwnedFd) -> Vec<KeptConnection> {
    let (mut events, mut commands) = (Vec::with_capacity(EVENTS_MAX), Vec::new());
    let (mut acceptor, mut due_us) = (Acceptor::default(), u64::MAX);
    loop {
        let pause =
            (due_us != u64::MAX).then(|| Duration::from_micros(due_us.saturating_sub(now_us())));
        let timeout = pause.and_then(|pause| Timespec::try_from(pause).ok());
        // Only a signal makes this fail.
        let _ = epoll::wait(epoll, spare_capacity(&mut events), timeout.as_ref());
        let this = &mut *event_loop.lock();
        this.context.now_us = now_us();
        for event in events.drain(..) {
            match Token::decode(event.data) {
                Token::Socket { key, end, serial } => this.note(key, end, serial, event.flags),
                Token::Listener(number) => acceptor.note(number),
                Token::Mailbox => commands.extend(
                    this.context
                        .mailbox
                        .0
                        .commands
                        .lock()
                        .iter_mut()
                        .flat_map(|it| it.drain(..)),
                ),
            }
        }
        let mut needs_review = false;
        for command in commands.drain(..) {
            match command {
                Command::Listen(listeners) => acceptor.listen(listeners, epoll),
                Command::StopAccepting(_done) => acceptor.listen(BTreeMap::new(), epoll),
                Command::Serve(client) => {
                    this.add(Connection::new(client, None, Default::default()))
                }
                Command::Resume(connection) => resume(*connection, this),
                Command::Wake(key) => this.wake(key),
                Command::Review => needs_review = true,
                Command::Quiet(orders) => {
                    this.context.quiet_orders = orders;
                    needs_review = true;
                }
                Command::Stop { keep } => return stop(this, keep),
            }
        }
        if needs_review {
            this.wake_affected();
        }
        let accept_us = acceptor.accept(this);
        due_us = this.run().min(accept_us);
    }
}

/// It continues even if the proxy has used its share of the file descriptors.
fn resume(connection: KeptConnection, event_loop: &mut EventLoop) {
    let shared = &event_loop.context.shared;
    match connection.resume() {
        Ok(Connection { mut parts, .. })
            if parts.server.is_none() && shared.is_http(&parts.client) =>
        {
            let pending = std::mem::take(&mut parts.streams[End::Client].pending);
            shared.serve_http(parts.client, pending);
        }
        Ok(connection) => return event_loop.add(connection),
        Err(error) => warn!(%error, "cannot continue a connection of the previous agent"),
    }
    let count = event_loop.context.mailbox.connections();
    count.fetch_sub(1, Ordering::Relaxed);
}

fn stop(event_loop: &mut EventLoop, keep: bool) -> Vec<KeptConnection> {
    let unread = event_loop.context.mailbox.0.commands.lock().take();
    drop(unread);
    let kept = event_loop.stop(keep).into_iter().map(KeptConnection::keep);
    let log = |error: &io::Error| warn!(%error, "cannot keep a connection for the next agent");
    kept.filter_map(|result| result.inspect_err(log).ok())
        .collect()
}
