//! Asks servers for their positions, for `fresh_reads`.
//!
//! A question is the request of a health check that shows the role. Its answer is no input of the leader
//! decision. Questions have their own thread and connections, so they delay no check.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use lb_config::{Config, Pool, RoleCheck, RoleSource, Server, ServerKey};
use lb_engine::{Identity, Outcome, Role};
use lb_host::process::panics::catch_panic;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::check::{CheckSettings, Findings};
use super::connect::{Purpose, SourcePorts};
use super::grpc::{self, Channel};
use super::http::{KeptConnection, Session, Usage};
use super::peer::{Peer, PoolCredentials};
use super::{ProbeSettings, http_check, server_key, start_thread};

/// The least average time between two questions to one server.
const INTERVAL: Duration = Duration::from_millis(1);

/// Without questions, the connection is closed after this time. Many servers close it after 5 s.
const IDLE_TIME: Duration = Duration::from_secs(3);

/// What a server has answered. The default stands for no answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// True if it has passed the test for the role that it was asked for, or says that it leads.
    pub has_passed: bool,
    /// True if it says that it leads.
    pub is_leader: bool,
    /// Its term, if it reports one.
    pub term: Option<u64>,
    /// The index that its state machine has applied, if it reports one.
    pub applied: Option<u64>,
    /// Its identity.
    pub identity: Identity,
}

/// The expected role, and where the answer goes.
type Question = (Role, oneshot::Sender<Position>);

/// Asks one server. Its task ends with the last clone.
#[derive(Clone, Debug)]
pub struct Questioner(mpsc::UnboundedSender<Question>);

impl Questioner {
    /// Yields the answer to a question that begins after this call, and that all callers until then share.
    /// The result is not lazy, so several servers can be asked at the same time.
    pub fn ask(&self, expected: Role) -> impl Future<Output = Position> + use<> {
        let (sender, answer) = oneshot::channel();
        // Without its thread, the agent is ending.
        let _ = self.0.send((expected, sender));
        async { answer.await.unwrap_or_default() }
    }
}

/// The questioners for the pools that have a service with `fresh_reads`.
#[derive(Debug, Default)]
pub struct Questions {
    thread: Option<(Handle, oneshot::Sender<()>)>,
    servers: BTreeMap<ServerKey, (ProbeSettings, Questioner)>,
}

impl Questions {
    /// Starts the thread, if `config` is the first one that needs it.
    ///
    /// # Errors
    /// The thread or its epoll instance cannot be created.
    pub fn prepare(&mut self, config: &Config) -> io::Result<()> {
        if self.thread.is_none() && config.services.values().any(|it| it.fresh_reads) {
            self.thread = Some(start_thread("questions")?);
        }
        Ok(())
    }

    /// Applies a prepared configuration. A server with the same settings keeps its connection.
    pub fn configure(&mut self, config: &Config) {
        let Some((thread, _)) = &self.thread else {
            return;
        };
        let services = config.services.values().filter(|it| it.fresh_reads);
        let names = BTreeSet::from_iter(services.map(|it| &it.pool));
        let mut previous = std::mem::take(&mut self.servers);
        let ports = SourcePorts::outside(&config.snat.ports);
        for pool in names.into_iter().filter_map(|name| config.pools.get(name)) {
            let mut shared = None;
            for server in &pool.servers {
                let key = server_key(pool, server);
                let kept = previous
                    .remove(&key)
                    .filter(|it| it.0.matches(pool, server));
                let entry = kept.unwrap_or_else(|| {
                    let (credentials, settings) = shared.get_or_insert_with(|| {
                        (
                            PoolCredentials::new(pool),
                            Arc::new(CheckSettings::new(pool)),
                        )
                    });
                    let (sender, questions) = mpsc::unbounded_channel();
                    let peer = credentials.to_server(pool, server, ports);
                    thread.spawn(Client::new(peer, settings).run(questions));
                    (
                        ProbeSettings::new(pool, server, settings),
                        Questioner(sender),
                    )
                });
                self.servers.insert(key, entry);
            }
        }
    }

    /// Returns the questioner of a server of the last configuration.
    pub fn get(&self, pool: &Pool, server: &Server) -> Option<Questioner> {
        let (_, questioner) = self.servers.get(&server_key(pool, server))?;
        Some(questioner.clone())
    }
}

/// The connection for the questions to one server.
struct Client {
    peer: Peer,
    settings: Arc<CheckSettings>,
    kept: KeptConnection,
    /// The pool's settings without the path for replicas, if the server lacks that path.
    without_replica_path: Option<RoleCheck>,
}

impl Client {
    fn new(peer: Peer, settings: &Arc<CheckSettings>) -> Self {
        Self {
            peer,
            settings: Arc::clone(settings),
            kept: KeptConnection::default(),
            without_replica_path: None,
        }
    }

    async fn run(mut self, mut questions: mpsc::UnboundedReceiver<Question>) {
        let (mut waiting, mut earliest) = (Vec::new(), Instant::now());
        loop {
            // Even a timer that has expired waits for the next millisecond.
            if Instant::now() < earliest {
                sleep_until(earliest).await;
            }
            if waiting.is_empty() {
                let Some(first) = self.await_question(&mut questions).await else {
                    return;
                };
                waiting.push(first);
            }
            waiting.extend(std::iter::from_fn(|| questions.try_recv().ok()));
            waiting.retain(|(_, sender)| !sender.is_closed());
            let Some(&(role, _)) = waiting.first() else {
                continue;
            };
            earliest = Instant::now().max(earliest + INTERVAL);
            let time = self.settings.check.timeout;
            let question = catch_panic(async { Ok(Box::pin(self.ask(role)).await) });
            let answer = timeout(time, question).await.ok().and_then(Result::ok);
            let answer = answer.flatten().unwrap_or_default();
            // After a change of the leader, the others expect the other role.
            for (_, sender) in waiting.extract_if(.., |(expected, _)| *expected == role) {
                let _ = sender.send(answer.clone());
            }
        }
    }

    async fn await_question(
        &mut self,
        questions: &mut mpsc::UnboundedReceiver<Question>,
    ) -> Option<Question> {
        if let Ok(question) = timeout(IDLE_TIME, questions.recv()).await {
            return question;
        }
        self.forget_server();
        questions.recv().await
    }

    fn forget_server(&mut self) {
        self.kept.forget();
        self.without_replica_path = None;
    }

    /// Returns `None` if the server gives no answer.
    async fn ask(&mut self, expected: Role) -> Option<Position> {
        self.peer.recognize().await.ok()?;
        let settings = Arc::clone(&self.settings);
        let (check, mut found) = (settings.role.as_ref()?, Findings::new(&settings));
        let has_passed = match check.uses_grpc() {
            true => self.call((check, expected), &mut found).await,
            false => self.request((check, expected), &mut found).await,
        };
        let (Some(has_passed), Some(report)) = (has_passed, found.role) else {
            self.forget_server();
            // The next program at its address may be another one.
            let recognition = self.peer.recognition.as_ref();
            recognition.inspect(|it| it.record(Outcome::Closed));
            return None;
        };
        Some(Position {
            has_passed,
            is_leader: report.role == Role::Leader,
            term: report.term,
            applied: report.applied,
            identity: found.identity,
        })
    }

    async fn request(
        &mut self,
        (check, expected): (&RoleCheck, Role),
        found: &mut Findings,
    ) -> Option<bool> {
        let (peer, mut answer_start) = (&self.peer, Vec::new());
        let (stream, is_kept) = match self.kept.take() {
            Some((stream, _)) => (stream, true),
            None => (peer.connect(Purpose::Request).await.ok()?, false),
        };
        let mut session = Session::new(peer, stream, &mut answer_start);
        if is_kept {
            session.mark_as_reused();
        }
        session.keep_connection();
        let question = (
            self.without_replica_path.as_ref().unwrap_or(check),
            expected,
        );
        let mut has_passed = http_check::ask_for_role(peer, question, &mut session, found)
            .await
            .ok()?;
        // The path for replicas is a default, and a check accepts a follower without it.
        if !has_passed
            && found.role.as_ref().is_some_and(|it| it.may_follow)
            && let RoleSource::Paths { leader, .. } = &check.source
        {
            let source = RoleSource::Paths {
                leader: leader.clone(),
                replica: None,
            };
            let check = self.without_replica_path.insert(RoleCheck {
                source,
                ..check.clone()
            });
            has_passed = http_check::ask_for_role(peer, (check, expected), &mut session, found)
                .await
                .ok()?;
        }
        // Unlike that of a check, this connection need not prove that a new client can connect.
        session.end_or_keep(&self.kept, Usage::first(), self.settings.check.timeout);
        Some(has_passed)
    }

    async fn call(&self, question: (&RoleCheck, Role), found: &mut Findings) -> Option<bool> {
        let mut kept = self.kept.take_channel().map(|(channel, _)| channel);
        loop {
            let is_kept = kept.is_some();
            let mut channel = match kept.take() {
                Some(channel) => channel,
                None => Channel::new(self.peer.connect(Purpose::Request).await.ok()?),
            };
            match grpc::ask_for_role(&self.peer, question, &mut channel, found).await {
                Ok(has_passed) => {
                    self.kept.keep_channel(channel, Usage::first());
                    return Some(has_passed);
                }
                // A server may send GOAWAY at any time.
                Err((Outcome::Closed, _)) if is_kept => {}
                Err(_) => return None,
            }
        }
    }
}
