//! A thread of the proxy. All threads accept from the same listeners, and a connection stays on the
//! thread that has accepted it.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use lb_common::tables::log::EndKind;
use lb_common::tables::verdict::Reason;
use lb_kernel::tables::canonical_socket_address;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet, yield_now};
use tokio::time::sleep;
use tracing::{debug, warn};

use super::connection::Connection;
use super::handover::KeptConnection;
use super::policy::Request;
use super::registry::{Order, Registry};
use super::relay::{Stream, allow_pipes};
use super::sockets::{accept, set_options};
use super::tables::now_us;
use super::{Listening, Shared};

/// Pause after `accept` has failed, for example because no file descriptor is free. The clients wait
/// in the listen queue meanwhile.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A command to a thread.
pub(super) enum Command {
    /// Accept from exactly these listeners.
    Listen(BTreeMap<Listening, Arc<TcpListener>>),
    /// Continue a connection of the previous agent.
    Resume(Box<KeptConnection>),
    /// The connections of some targets were reset.
    ResetStale,
    /// The orders to close quiet connections have changed.
    WatchQuiet,
    /// End the thread. With true, its connections stay open.
    Stop { keep: bool },
}

/// Controls a thread.
pub(super) struct Worker {
    commands: mpsc::UnboundedSender<Command>,
    thread: thread::JoinHandle<Vec<KeptConnection>>,
}

impl Worker {
    /// Starts a thread that may open this many `pipes`.
    pub(super) fn start(
        shared: Arc<Shared>,
        registry: Arc<Registry>,
        pipes: usize,
    ) -> io::Result<Self> {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build()?;
        let (commands, receiver) = mpsc::unbounded_channel();
        let thread = thread::Builder::new().name("proxy".to_owned());
        let thread = thread.spawn(move || {
            allow_pipes(pipes);
            let (kept, kept_receiver) = mpsc::unbounded_channel();
            let context = Context {
                shared,
                registry,
                kept,
            };
            runtime.block_on(run(Arc::new(context), receiver, kept_receiver))
        })?;
        Ok(Self { commands, thread })
    }

    pub(super) fn send(&self, command: Command) {
        // If the thread panicked, the process ends.
        drop(self.commands.send(command));
    }

    /// Waits for the end of the thread, and returns the connections that it has left open.
    pub(super) fn join(self) -> Vec<KeptConnection> {
        self.thread.join().unwrap_or_default()
    }
}

/// What the tasks of a thread share.
struct Context {
    shared: Arc<Shared>,
    registry: Arc<Registry>,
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
                        let task = Arc::clone(&context).accept_all(key, Arc::clone(&listener));
                        (listener, tasks.spawn(task))
                    });
                }
            }
            Some(Command::Resume(connection)) => match connection.resume() {
                Ok(connection) => context.spawn(connection, true),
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
    async fn accept_all(self: Arc<Self>, key: Listening, listener: Arc<TcpListener>) {
        // The listener may be from an earlier release. It also works without the options.
        let _ = set_options(&listener);
        // SAFETY: the listener owns its file descriptor, always returns the same one, and lives as
        // long as the `AsyncFd`.
        let listener = match unsafe {
            AsyncFd::register_with_interest(listener, Interest::READABLE)
        } {
            Ok(listener) => listener,
            Err(error) => return warn!(%error, "a thread of the proxy cannot accept connections"),
        };
        loop {
            let accepted = listener.async_io(Interest::READABLE, |listener| accept(listener));
            match accepted.await {
                Ok((socket, client)) => self.serve(key, socket, client),
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    debug!(%error, "the proxy cannot accept a connection");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
            // This gives the other threads a share of a burst of connections.
            yield_now().await;
        }
    }

    fn serve(self: &Arc<Self>, key: Listening, socket: OwnedFd, client: SocketAddr) {
        let (source, listen, is_counted, needs_header) = match key {
            Listening::Service(listen) => {
                let needs_header = self.shared.settings().expects_header(listen, client.ip());
                (client.ip(), listen, false, needs_header)
            }
            Listening::LocalClients { .. } => {
                let hook = self.shared.policy.hook.as_ref();
                // Anyone can connect to this port, but only the hook knows a service for a client.
                let Some(origin) = hook.and_then(|hook| hook.take_origin(client)) else {
                    return;
                };
                let key = origin.key;
                let source = canonical_socket_address(key.source, key.source_port).ip();
                let listen = canonical_socket_address(key.destination, key.destination_port);
                (source, listen, origin.is_counted != 0, false)
            }
        };
        let Ok(socket) = TcpStream::from_std(socket.into()) else {
            return self.shared.policy.count_at(listen, Reason::TableFull);
        };
        let connection = Connection {
            client: socket,
            request: Request {
                client: SocketAddr::new(client.ip(), client.port()),
                source,
                listen,
                destination: listen,
            },
            needs_header,
            is_counted,
            accepted_us: now_us(),
            server: None,
            to_server: Stream::default(),
            to_client: Stream::default(),
        };
        self.spawn(connection, false);
    }

    /// Starts the task of a connection. If the proxy has used its share of the file descriptors, a
    /// new connection is rejected, and one that `is_resumed` continues.
    fn spawn(self: &Arc<Self>, connection: Connection, is_resumed: bool) {
        let permit = Arc::clone(&self.shared.permits).try_acquire_owned().ok();
        if permit.is_none() && !is_resumed {
            return connection.reject(&self.shared, Reason::TableFull);
        }
        let (context, entry) = (Arc::clone(self), self.registry.register(permit));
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
