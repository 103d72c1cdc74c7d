//! Starts the threads, and gives them their commands.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{io, thread};

use foldhash::HashMap;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::sleep;

use super::{Listener, accept, connection};
use crate::request::{Activity, Order, Session, Stage, Thread};
use crate::service::{Client, Services, Settings, Shared};
use crate::transport::LimitedServers;

/// Time that the clients get to take their last answers when the thread ends.
const STOP_TIME: Duration = Duration::from_millis(200);

enum Command {
    Configure(Arc<Services>),
    Listen(Vec<Listener>),
    Serve(Client, Place),
    Run(Box<dyn FnOnce(&Thread) + Send>),
    Stop(std::sync::mpsc::Sender<Client>),
}

/// A connection counts for its thread until this is dropped.
struct Place(Arc<AtomicUsize>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// All threads. They are started for the first service in this mode.
#[derive(Default)]
pub(super) struct Workers {
    all: OnceLock<Vec<Worker>>,
    limited: Arc<LimitedServers>,
}

impl Workers {
    pub(super) fn start(self: &Arc<Self>, count: usize, shared: &Arc<Shared>) -> io::Result<()> {
        let started = (0..count).map(|_| Worker::start(Arc::clone(shared), Arc::clone(self)));
        let _ = self.all.set(started.collect::<io::Result<_>>()?);
        Ok(())
    }

    pub(super) fn all(&self) -> &[Worker] {
        self.all.get().map_or(&[], Vec::as_slice)
    }

    /// Gives a connection to the thread with the fewest connections.
    pub(super) fn distribute(&self, client: Client) {
        if let Some(worker) = self.all().iter().min_by_key(|it| it.connections()) {
            worker.connections.fetch_add(1, Ordering::Relaxed);
            worker.send(Command::Serve(
                client,
                Place(Arc::clone(&worker.connections)),
            ));
        }
    }
}

/// Controls a thread.
pub(super) struct Worker {
    commands: mpsc::UnboundedSender<Command>,
    connections: Arc<AtomicUsize>,
}

impl Worker {
    fn start(shared: Arc<Shared>, workers: Arc<Workers>) -> io::Result<Self> {
        let (result, started) = std::sync::mpsc::channel();
        let (commands, receiver) = mpsc::unbounded_channel();
        thread::Builder::new()
            .name("http".to_owned())
            .spawn(move || {
                // A `LocalSet` would wake its own thread with a system call in each turn.
                let mut builder = tokio::runtime::Builder::new_current_thread();
                match builder.enable_all().build_local(Default::default()) {
                    Ok(runtime) => {
                        drop(result);
                        runtime.block_on(run(shared, workers, receiver));
                    }
                    Err(error) => drop(result.send(error)),
                }
            })?;
        match started.recv() {
            Ok(error) => Err(error),
            Err(_) => Ok(Self {
                commands,
                connections: Arc::default(),
            }),
        }
    }

    fn send(&self, command: Command) {
        // A thread that has ended needs no commands.
        let _ = self.commands.send(command);
    }

    pub(super) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    pub(super) fn configure(&self, services: Arc<Services>) {
        self.send(Command::Configure(services));
    }

    pub(super) fn listen(&self, listeners: Vec<Listener>) {
        self.send(Command::Listen(listeners));
    }

    /// Calls `work` in the thread, unless it has ended.
    pub(super) fn run(&self, work: impl FnOnce(&Thread) + Send + 'static) {
        self.send(Command::Run(Box::new(work)));
    }

    /// Ends the thread. The result yields the connections without a request.
    pub(super) fn stop(&self) -> std::sync::mpsc::Receiver<Client> {
        let (sender, clients) = std::sync::mpsc::channel();
        self.send(Command::Stop(sender));
        clients
    }
}

async fn run(
    shared: Arc<Shared>,
    workers: Arc<Workers>,
    mut commands: mpsc::UnboundedReceiver<Command>,
) {
    let thread = Thread::start(shared, Arc::clone(&workers.limited));
    let kept = Rc::new(RefCell::new(Vec::new()));
    // Each thread has its own copy, so that a request changes no count that other threads share.
    let mut services = HashMap::<SocketAddr, Rc<Settings>>::default();
    let mut acceptors = JoinSet::new();
    while let Some(command) = commands.recv().await {
        match command {
            Command::Configure(new) => {
                services = new
                    .iter()
                    .map(|(listen, it)| (listen, Rc::new(it.clone())))
                    .collect();
                thread.for_each_session(|session| {
                    match services.get(&session.addresses.get().listen) {
                        Some(settings) => drop(session.settings.replace(Rc::clone(settings))),
                        None => session.give(Order::Close),
                    }
                    session.check_security();
                });
            }
            Command::Listen(listeners) => {
                acceptors.shutdown().await;
                for listener in listeners {
                    acceptors.spawn_local(accept::run(Arc::clone(&workers), listener));
                }
            }
            Command::Serve(client, place) => {
                let Some(settings) = services.get(&client.addresses.listen).cloned() else {
                    continue;
                };
                let (thread, kept) = (Rc::clone(&thread), Rc::clone(&kept));
                // The future is large, and tokio would copy it several times.
                spawn_local(Box::pin(async move {
                    let session =
                        Session::start(thread, client.addresses, client.vip, settings).await;
                    let client = connection::serve(&session, client).await;
                    kept.borrow_mut().extend(client);
                    drop(place);
                    session.thread.shared.room.notify_one();
                }));
            }
            Command::Run(work) => work(&thread),
            Command::Stop(next_agent) => {
                stop(&thread).await;
                return kept
                    .take()
                    .into_iter()
                    .for_each(|client| drop(next_agent.send(client)));
            }
        }
    }
}

/// Ends the requests, and lets the connections without one leave.
async fn stop(thread: &Thread) {
    let pause = || sleep(Duration::from_millis(1));
    thread.enter(Stage::Stopping);
    pause().await;
    // Each task gets its turn, however many there are.
    while thread
        .has_session(|it| matches!(it.activity.get(), Activity::Idle | Activity::Running(_)))
    {
        pause().await;
    }
    let deadline = Instant::now() + STOP_TIME;
    while thread.has_session(|_| true) && Instant::now() < deadline {
        pause().await;
    }
    thread.close_shared_connections();
}
