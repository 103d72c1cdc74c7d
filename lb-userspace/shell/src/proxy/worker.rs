//! A thread of the proxy. A connection stays on its thread.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::sync::Arc;
use std::{io, thread};

use lb_common::tables::log::EndKind;
use lb_common::tables::verdict::Reason;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tracing::warn;

use super::acceptor::{Accepted, accept_all};
use super::connection::Connection;
use super::handover::KeptConnection;
use super::registry::{Order, Registration, Registry};
use super::relay::{Stream, allow_pipes};
use super::{Listening, Shared};

/// A command to a thread.
pub(super) enum Command {
    /// Accept from exactly these listeners.
    Listen(BTreeMap<Listening, Arc<TcpListener>>),
    /// Serve a connection that another thread has accepted.
    Serve(Box<Accepted>, Registration),
    /// Continue a connection of the previous agent.
    Resume(Box<KeptConnection>),
    /// The connections of some targets were reset.
    ResetStale,
    /// The orders to close quiet connections have changed.
    WatchQuiet,
    /// End the thread. With true, its connections stay open.
    Stop { keep: bool },
}

/// The way to a thread.
#[derive(Clone)]
pub(super) struct Mailbox {
    commands: mpsc::UnboundedSender<Command>,
    registry: Arc<Registry>,
}

impl Mailbox {
    fn send(&self, command: Command) {
        // If the thread panicked, the process ends.
        drop(self.commands.send(command));
    }
}

/// Controls a thread.
pub(super) struct Worker {
    mailbox: Mailbox,
    thread: thread::JoinHandle<Vec<KeptConnection>>,
}

impl Worker {
    /// Starts a thread that may open this many `pipes`, and that shares the connections that it accepts
    /// with the `others`.
    pub(super) fn start(
        shared: Arc<Shared>,
        registry: Arc<Registry>,
        pipes: usize,
        others: &[Self],
    ) -> io::Result<Self> {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build()?;
        let (commands, receiver) = mpsc::unbounded_channel();
        let mailbox = Mailbox {
            commands,
            registry: Arc::clone(&registry),
        };
        let others = others.iter().map(|other| other.mailbox.clone()).collect();
        let thread = thread::Builder::new().name("proxy".to_owned());
        let thread = thread.spawn(move || {
            allow_pipes(pipes);
            let (kept, kept_receiver) = mpsc::unbounded_channel();
            let context = Context {
                shared,
                registry,
                others,
                kept,
            };
            runtime.block_on(run(Arc::new(context), receiver, kept_receiver))
        })?;
        Ok(Self { mailbox, thread })
    }

    pub(super) fn send(&self, command: Command) {
        self.mailbox.send(command);
    }

    /// Ends the thread. With `keep`, returns its connections, which stay open.
    pub(super) fn stop(self, keep: bool) -> Vec<KeptConnection> {
        self.send(Command::Stop { keep });
        self.thread.join().unwrap_or_default()
    }
}

/// What the tasks of a thread share.
struct Context {
    shared: Arc<Shared>,
    registry: Arc<Registry>,
    others: Vec<Mailbox>,
    kept: mpsc::UnboundedSender<KeptConnection>,
}

async fn run(
    context: Arc<Context>,
    mut commands: mpsc::UnboundedReceiver<Command>,
    mut kept: mpsc::UnboundedReceiver<KeptConnection>,
) -> Vec<KeptConnection> {
    let mut tasks = JoinSet::new();
    let mut accepting: BTreeMap<Listening, (Arc<TcpListener>, AbortHandle)> = BTreeMap::new();
    let order = loop {
        let command = tokio::select! {
            command = commands.recv() => command,
            Some(_) = tasks.join_next() => continue,
        };
        match command {
            Some(Command::Listen(listeners)) => {
                let removed = accepting.extract_if(.., |key, (old, _)| {
                    !listeners.get(key).is_some_and(|new| Arc::ptr_eq(old, new))
                });
                removed.for_each(|(_, (_, task))| task.abort());
                for (key, listener) in listeners {
                    accepting.entry(key).or_insert_with(|| {
                        let (context, socket) = (Arc::clone(&context), Arc::clone(&listener));
                        let task = async move {
                            let serve = |accepted| context.distribute(accepted);
                            accept_all(&context.shared, (key, socket), serve).await;
                        };
                        (listener, tasks.spawn(task))
                    });
                }
            }
            Some(Command::Serve(accepted, entry)) => context.serve(*accepted, entry),
            Some(Command::Resume(connection)) => match connection.resume() {
                Ok(connection) => {
                    // It continues even if the proxy has used its share of the file descriptors.
                    let permit = context.shared.take_permit();
                    context.spawn(connection, context.registry.register(permit));
                }
                Err(error) => warn!(%error, "cannot continue a connection of the previous agent"),
            },
            Some(Command::ResetStale) => context.registry.reset_stale(),
            Some(Command::WatchQuiet) => {
                let orders = context.shared.quiet_orders.lock().clone();
                context.registry.announce_quiet_orders(&orders);
            }
            Some(Command::Stop { keep: true }) => break Order::HandOver,
            Some(Command::Stop { keep: false }) | None => {
                break Order::Reset(EndKind::ResetByBalancer);
            }
        }
    };
    tasks.shutdown().await;
    context.registry.order_all(order);
    // The channel is closed when the last task has dropped its context.
    drop(context);
    let mut connections = Vec::new();
    while kept.recv_many(&mut connections, usize::MAX).await > 0 {}
    connections
}

impl Context {
    /// Gives a new connection to the thread with the fewest connections. If the proxy has used its
    /// share of the file descriptors, the connection is rejected.
    fn distribute(self: &Arc<Self>, accepted: Accepted) {
        let Some(permit) = self.shared.take_permit() else {
            if let Some(connection) = self.register(accepted) {
                connection.reject(&self.shared, Reason::TableFull);
            }
            return;
        };
        let own = self.registry.count();
        let others = self
            .others
            .iter()
            .map(|other| (other.registry.count(), other));
        match others.min_by_key(|(count, _)| *count) {
            Some((count, other)) if count < own => {
                // The entry is added here, so that it counts for the next connection of a burst.
                let entry = other.registry.register(Some(permit));
                other.send(Command::Serve(Box::new(accepted), entry));
            }
            _ => self.serve(accepted, self.registry.register(Some(permit))),
        }
    }

    fn serve(self: &Arc<Self>, accepted: Accepted, entry: Registration) {
        if let Some(connection) = self.register(accepted) {
            self.spawn(connection, entry);
        }
    }

    /// Registers the socket with the runtime of this thread.
    fn register(&self, accepted: Accepted) -> Option<Connection> {
        let Ok(client) = TcpStream::from_std(accepted.socket.into()) else {
            let listen = accepted.request.listen;
            self.shared.policy.count_at(listen, Reason::TableFull);
            return None;
        };
        Some(Connection {
            client,
            request: accepted.request,
            needs_header: accepted.needs_header,
            is_counted: accepted.is_counted,
            accepted_us: accepted.accepted_us,
            server: None,
            to_server: Stream::default(),
            to_client: Stream::default(),
        })
    }

    /// Starts the task of a connection.
    fn spawn(self: &Arc<Self>, connection: Connection, entry: Registration) {
        let context = Arc::clone(self);
        tokio::spawn(async move {
            if let Some(connection) = connection.run(&context.shared, entry).await {
                match KeptConnection::keep(connection) {
                    Ok(kept) => drop(context.kept.send(kept)),
                    Err(error) => warn!(%error, "cannot keep a connection for the next agent"),
                }
            }
        });
    }
}
