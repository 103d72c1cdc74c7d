//! A thread for HTTP. A connection stays on its thread, and so do the connections to the servers.

use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use slab::Slab;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::sleep;
use tracing::debug;

use crate::session::{Order, Phase, Session, own_waker};
use crate::settings::Services;
use crate::upstream::Upstreams;
use crate::{Client, Listener, Shared, accept, client};

/// Time between two searches for idle connections to servers.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Time that the last answers get when the thread ends.
const STOP_TIME: Duration = Duration::from_millis(200);

/// The steps towards the end of the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    Serving,
    /// No further request is read.
    Holding,
    /// Running requests end, and the other connections are collected.
    Stopping,
}

enum Command {
    Listen(Vec<Listener>),
    Serve(Client, Place),
    Run(Box<dyn FnOnce(&Worker) + Send>),
    Stop(std::sync::mpsc::Sender<Client>),
}

/// A connection counts for its thread until this is dropped.
struct Place(Arc<AtomicUsize>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Controls a thread.
pub(crate) struct Thread {
    commands: mpsc::UnboundedSender<Command>,
    connections: Arc<AtomicUsize>,
}

impl Thread {
    pub(crate) fn start(shared: Arc<Shared>) -> io::Result<Self> {
        let (result, started) = std::sync::mpsc::channel();
        let (commands, receiver) = mpsc::unbounded_channel();
        let thread = thread::Builder::new().name("http".to_owned());
        thread.spawn(move || {
            // A `LocalSet` would wake its own thread with a system call in each turn.
            let mut builder = tokio::runtime::Builder::new_current_thread();
            match builder.enable_all().build_local(Default::default()) {
                Ok(runtime) => {
                    drop(result);
                    runtime.block_on(run(shared, receiver));
                }
                Err(error) => drop(result.send(error)),
            }
        })?;
        if let Ok(error) = started.recv() {
            return Err(error);
        }
        Ok(Self {
            commands,
            connections: Arc::default(),
        })
    }

    pub(crate) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    pub(crate) fn listen(&self, listeners: Vec<Listener>) {
        let _ = self.commands.send(Command::Listen(listeners));
    }

    pub(crate) fn serve(&self, client: Client) {
        self.connections.fetch_add(1, Ordering::Relaxed);
        let _ = self
            .commands
            .send(Command::Serve(client, Place(Arc::clone(&self.connections))));
    }

    /// Calls `work` in the thread, unless it has ended.
    pub(crate) fn run(&self, work: impl FnOnce(&Worker) + Send + 'static) {
        let _ = self.commands.send(Command::Run(Box::new(work)));
    }

    /// Ends the thread. The result yields the connections without a request.
    pub(crate) fn stop(&self) -> std::sync::mpsc::Receiver<Client> {
        let (sender, clients) = std::sync::mpsc::channel();
        let _ = self.commands.send(Command::Stop(sender));
        clients
    }
}

/// What the connections of a thread share.
pub(crate) struct Worker {
    pub(crate) shared: Arc<Shared>,
    services: RefCell<Arc<Services>>,
    sessions: RefCell<Slab<Rc<Session>>>,
    pub(crate) upstreams: Upstreams,
    is_sweeping: Cell<bool>,
    pub(crate) stage: Cell<Stage>,
    kept: RefCell<Vec<Client>>,
}

/// A session that its thread can see, until this is dropped.
pub(crate) struct Registered {
    session: Rc<Session>,
    key: usize,
}

impl Registered {
    pub(crate) fn new(session: Session) -> Self {
        let session = Rc::new(session);
        let key = session
            .worker
            .sessions
            .borrow_mut()
            .insert(Rc::clone(&session));
        Self { session, key }
    }
}

impl Deref for Registered {
    type Target = Rc<Session>;

    fn deref(&self) -> &Rc<Session> {
        &self.session
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        self.session.worker.sessions.borrow_mut().remove(self.key);
    }
}

async fn run(shared: Arc<Shared>, mut commands: mpsc::UnboundedReceiver<Command>) {
    let worker = Rc::new(Worker {
        shared,
        services: RefCell::default(),
        sessions: RefCell::default(),
        upstreams: Upstreams::default(),
        is_sweeping: Cell::new(false),
        stage: Cell::new(Stage::Serving),
        kept: RefCell::default(),
    });
    let mut acceptors = JoinSet::new();
    while let Some(command) = commands.recv().await {
        match command {
            Command::Listen(listeners) => {
                acceptors.shutdown().await;
                for listener in listeners {
                    acceptors.spawn_local(accept::run(Rc::clone(&worker), listener));
                }
            }
            Command::Serve(client, place) => {
                drop(spawn_local(Rc::clone(&worker).serve(client, place)))
            }
            Command::Run(work) => work(&worker),
            Command::Stop(kept) => {
                worker.enter(Stage::Stopping);
                let deadline = Instant::now() + STOP_TIME;
                // Each task runs at least once, however many there are.
                let has_idle = || {
                    !worker
                        .map_sessions(|it| {
                            (it.is_between_requests() && !it.is_ending.get()).then_some(())
                        })
                        .is_empty()
                };
                loop {
                    sleep(Duration::from_millis(1)).await;
                    if worker.sessions.borrow().is_empty()
                        || Instant::now() > deadline && !has_idle()
                    {
                        break;
                    }
                }
                worker.upstreams.close_all();
                worker
                    .kept
                    .take()
                    .into_iter()
                    .for_each(|client| drop(kept.send(client)));
                return;
            }
        }
    }
}

impl Worker {
    async fn serve(self: Rc<Self>, client: Client, _place: Place) {
        let Some(settings) = self.services.borrow().get(client.addresses.listen).cloned() else {
            return;
        };
        let waker = own_waker().await;
        let session = Registered::new(Session::new(
            Rc::clone(&self),
            client.addresses,
            client.vip,
            settings,
            waker,
        ));
        if let Err(error) = client::serve(&session, client).await {
            debug!(client = %session.addresses.get().client, %error, "a connection for HTTP has failed");
        }
        // Connections to servers can refer to the session.
        session.upgraded.take();
        session.own_upstreams.close_all();
        self.shared.room.notify_one();
    }

    pub(crate) fn map_sessions<T>(&self, read: impl Fn(&Session) -> Option<T>) -> Vec<T> {
        self.sessions
            .borrow()
            .iter()
            .filter_map(|(_, session)| read(session))
            .collect()
    }

    pub(crate) fn configure(&self, services: Arc<Services>) {
        for (_, session) in self.sessions.borrow().iter() {
            match services.get(session.addresses.get().listen) {
                Some(settings) => drop(session.settings.replace(Arc::clone(settings))),
                None => session.give(Order::Close),
            }
        }
        self.services.replace(services);
    }

    pub(crate) fn wake_running(&self) {
        self.map_sessions(|it| (it.phase.get() != Phase::Idle).then(|| it.waker.wake_by_ref()));
    }

    pub(crate) fn enter(&self, stage: Stage) {
        self.stage.set(stage);
        for (_, session) in self.sessions.borrow().iter() {
            // The next agent cannot continue HTTP/2, so the end of such a connection is awaited like an answer.
            if session.is_multiplexed.get() {
                session.phase.set(Phase::Answering);
                session.started.set(Instant::now());
            }
            session.waker.wake_by_ref();
        }
    }

    /// Keeps a connection for the next agent.
    pub(crate) fn keep(&self, client: Client) {
        self.kept.borrow_mut().push(client);
    }

    /// Must be called for each new connection to a server. The sweep runs while there can be idle ones.
    pub(crate) fn start_sweep(self: &Rc<Self>) {
        if self.is_sweeping.replace(true) {
            return;
        }
        let worker = Rc::clone(self);
        spawn_local(async move {
            while worker.is_sweeping.get() {
                sleep(SWEEP_INTERVAL).await;
                let users = worker.map_sessions(|session| {
                    let has_idle = session.login.get().is_none() && session.own_upstreams.sweep();
                    (has_idle || session.phase.get() != Phase::Idle).then_some(())
                });
                worker
                    .is_sweeping
                    .set(worker.upstreams.sweep() || !users.is_empty());
            }
        });
    }
}
