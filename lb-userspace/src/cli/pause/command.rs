//! `lb pause SERVICE -- COMMAND`: keeps a service paused while a command runs, and until a check has
//! confirmed its server.

use std::env;
use std::ffi::{CString, OsStr, OsString};
use std::io::{self, Write};
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use lb_api::{
    Confirmation, Grade, PauseRequest, PauseResponse, Role, ServerState, ServerStatus, Status, path,
};
use lb_config::text::printable_lines;
use lb_config::{Mode, Route, ServiceName};
use lb_host::process::log;
use nix::poll::{PollFd, PollFlags, poll};
use nix::spawn::{PosixSpawnAttr, PosixSpawnFileActions, PosixSpawnFlags, posix_spawnp};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::drain::{Drain, Paused};
use super::switchover::{Leadership, Progress};
use super::{Pause, describe_held};
use crate::cli::client::RequestError;
use crate::cli::{Failure, client};

/// Time between two looks at the command or the status. Clients wait up to this much longer.
const POLL_INTERVAL_MS: u16 = 20;
/// A pause is renewed this many times within its timeout.
const RENEWALS: u32 = 3;
/// How long the service stays paused for other balancers that have not found its server yet.
const PEER_WAIT_MAX: Duration = Duration::from_secs(5);

/// Pauses the service, runs the program, and resumes the service.
pub(super) fn run_during_pause(
    arguments: &Pause,
    waits_for_writes: bool,
    program: &OsStr,
    program_arguments: &[OsString],
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let interrupts = Interrupts::block().map_err(Failure::Runtime)?;
    let sleep = |time: Duration| match interrupts.wait(time.as_millis() as u16) {
        Some(Interrupt { signal, .. }) => Err(Failure::DuringPause {
            problems: vec![format!("interrupted by {signal}")],
        }),
        None => Ok(()),
    };
    let mut drain = Drain {
        arguments,
        sleep: &sleep,
        report: &mut |response| {
            let PauseResponse {
                services,
                held,
                peers,
            } = client::parse(&response?)?;
            for service in &services {
                print(out, &format!("{service}: paused, new connections wait"));
            }
            for service in &held {
                print(out, &describe_held(service));
            }
            Confirmation::warnings(&peers).for_each(|line| print(out, &line));
            Ok(())
        },
        paused: None,
    };
    let drained = drain.run().and_then(|()| {
        if waits_for_writes {
            drain.wait_for_writes()
        } else {
            Ok(())
        }
    });
    let paused = drain.paused;
    let Some(Paused {
        since,
        services,
        renewal,
        ..
    }) = paused
    else {
        return drained;
    };
    let mut pause = RenewedPause {
        arguments,
        services,
        interrupts,
        renewed_at: since,
        is_overdue: false,
        renewal,
        has_resumed: false,
    };
    let mut problems = Vec::new();
    let mut server = None;
    match drained {
        Ok(()) => {
            let status = client::fetch(pause.socket(), path::STATUS).ok();
            let before = status.and_then(|status| Leadership::of(&status, &pause.services));
            let result = pause.run(program, program_arguments, before.as_ref(), out);
            problems.extend(result.err());
            if pause.has_resumed {
                return conclude(problems);
            }
            // A command that has failed can still have moved the leader, but begins nothing later.
            let settle = match problems.is_empty() {
                true => arguments.settle.min(arguments.timeout),
                false => Duration::ZERO,
            };
            match pause.wait_for_server(before.as_ref(), settle) {
                Ok(confirmed) => server = Some(confirmed),
                Err(problem) => problems.push(problem),
            }
        }
        Err(failure) => {
            let problem = match failure {
                Failure::DuringPause { problems } => problems.concat(),
                error @ Failure::NotReset { .. } => error.to_string(),
                error => format!("cannot wait for the drain: {error}"),
            };
            problems.push(format!("{problem}; the command was not started"));
        }
    }

    if let Err(source) = pause.resume(server, out) {
        for problem in problems {
            warn(&problem);
        }
        return Err(Failure::NotResumed {
            service: arguments.service.clone(),
            timeout: arguments.timeout.into(),
            source,
        });
    }
    conclude(problems)
}

/// Adds `--drain` if the service's open connections would lose writes in a switchover. Rejects
/// `--switchover` for a service that does not follow the leader, before any client waits. Returns true if
/// the command must wait for HTTP writes that no drain waits for.
pub(super) fn fit_to_service(arguments: &mut Pause) -> Result<bool, Failure> {
    let status: Status = client::fetch(&arguments.connection.socket, path::STATUS)?;
    let name = arguments.service.without_address();
    if let Some(service) = status.services.iter().find(|it| it.name == name) {
        if arguments.switchover && service.route != Route::Leader {
            let problem = format!("{name} does not have route = \"leader\"; omit --switchover");
            return Err(Failure::DuringPause {
                problems: vec![problem],
            });
        }
        let pool = status.pool(&service.pool);
        arguments.drain |= pool.is_some_and(|pool| pool.loses_writes_in_switchover);
    }
    Ok(!arguments.drain && status.services.iter().any(|it| it.mode == Mode::Http))
}

fn conclude(problems: Vec<String>) -> Result<(), Failure> {
    match problems.is_empty() {
        true => Ok(()),
        false => Err(Failure::DuringPause { problems }),
    }
}

/// Prints a line at once. Ignores errors, because a closed output must not leave the service paused.
fn print(out: &mut dyn Write, line: &str) {
    let _ = writeln!(out, "{}", printable_lines(line)).and_then(|()| out.flush());
}

fn warn(problem: &str) {
    log::print_line(&printable_lines(&format!("lb: {problem}")));
}

/// A pause that is renewed while this process waits. The errors of its methods are messages for the
/// operator.
struct RenewedPause<'a> {
    arguments: &'a Pause,
    /// The listeners of the service.
    services: Vec<ServiceName>,
    interrupts: Interrupts,
    renewed_at: Instant,
    /// True if the last renewal has failed.
    is_overdue: bool,
    renewal: PauseRequest,
    has_resumed: bool,
}

impl<'a> RenewedPause<'a> {
    fn socket(&self) -> &'a Path {
        &self.arguments.connection.socket
    }

    /// Renews the pause if that is due. After a failure, for example while the agent restarts, the
    /// next call tries again.
    fn renew(&mut self) {
        let now = Instant::now();
        if self.has_resumed || now - self.renewed_at < self.arguments.timeout / RENEWALS {
            return;
        }
        let response = client::post(self.socket(), path::PAUSE, &self.renewal);
        match &response {
            Ok(_) => self.renewed_at = now,
            Err(_) if self.is_overdue => {}
            Err(error) => warn(&format!("cannot renew the pause, trying again: {error}")),
        }
        self.is_overdue = response.is_err();
    }

    /// Ends the pause. `server` describes the server that gets the waiting connections.
    fn resume(&mut self, server: Option<String>, out: &mut dyn Write) -> Result<(), RequestError> {
        let body = client::post(
            self.socket(),
            path::RESUME,
            &self.arguments.resume_request(),
        )?;
        let PauseResponse { peers, .. } = client::parse(&body)?;
        self.has_resumed = true;
        let server = server.map_or_else(String::new, |server| format!(", {server}"));
        for service in &self.services {
            print(out, &format!("{service}: resumed{server}"));
        }
        Confirmation::warnings(&peers).for_each(|line| print(out, &line));
        Ok(())
    }

    /// Describes the successor of the leader from `before`, if all balancers have found it, and a check
    /// has confirmed it within the last `max_age`.
    fn find_successor(&self, before: &Leadership, max_age: Duration) -> Option<String> {
        let status = client::fetch(self.socket(), path::STATUS).ok()?;
        let progress = Leadership::of(&status, &self.services)?.progress_since(before);
        let is_agreed =
            self.arguments.scope.local || find_lagging_peer(&status, &self.services).is_none();
        let server = find_server(&status, &self.services, max_age).ok();
        server.filter(|_| is_agreed && matches!(progress, Progress::Replaced))
    }

    /// Runs the program until it exits, and forwards interrupts to it. With `--switchover`, resumes the
    /// service as soon as the leader from `before` has a successor.
    fn run(
        &mut self,
        program: &OsStr,
        arguments: &[OsString],
        before: Option<&Leadership>,
        out: &mut dyn Write,
    ) -> Result<(), String> {
        let (name, started) = (program.display(), Instant::now());
        self.renew();
        let child = spawn(program, arguments);
        let child = child.map_err(|error| format!("cannot start {name}: {error}"))?;
        let result = loop {
            match waitpid(child, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(_, 0)) => break Ok(()),
                Ok(WaitStatus::Exited(_, code)) => {
                    break Err(format!("{name} failed with exit code {code}"));
                }
                Ok(WaitStatus::Signaled(_, signal, _)) => {
                    break Err(format!("{name} was ended by {signal}"));
                }
                Ok(_) => self.renew(),
                Err(error) => break Err(format!("cannot get the exit code of {name}: {error}")),
            }
            if let Some(before) = before.filter(|_| self.arguments.switchover && !self.has_resumed)
                && let Some(server) = self.find_successor(before, started.elapsed())
            {
                // After an error, the next round tries again.
                let _ = self.resume(Some(server), out);
            }
            let interrupt = self.interrupts.wait(POLL_INTERVAL_MS);
            if let Some(interrupt) = interrupt.filter(|interrupt| !interrupt.is_from_terminal) {
                // This fails for a program of another user, which then runs to its end.
                let _ = kill(child, interrupt.signal);
            }
        };
        // An interrupt that has ended the program must not also end the wait for a server.
        while self.interrupts.wait(0).is_some() {}
        result
    }

    /// Waits until a check that begins after this call confirms a server for the service. Returns a
    /// description of the server. The leader from `before` only counts after `settle`, and only if
    /// no other server has been promoted.
    fn wait_for_server(
        &mut self,
        before: Option<&Leadership>,
        settle: Duration,
    ) -> Result<String, String> {
        let started = Instant::now();
        let mut confirmed_after = None;
        let services = self.services.clone();
        let progress =
            |status: &Status| Some(Leadership::of(status, &services)?.progress_since(before?));
        loop {
            // Read the clock before the request. The agent computes the age of a check later, so
            // an older check cannot look recent.
            let waited = started.elapsed();
            let missing = match client::fetch(self.socket(), path::STATUS) {
                Ok(status) => match (
                    find_server(&status, &self.services, waited),
                    progress(&status),
                ) {
                    (Err(missing), _) => missing,
                    (Ok(server), Some(Progress::Promoted(rival))) => {
                        format!("{server}, but {rival} has been promoted")
                    }
                    (Ok(server), Some(Progress::Unchanged)) if waited < settle => {
                        format!("{server} as before, and a switchover may still begin")
                    }
                    (Ok(server), Some(Progress::Unchanged | Progress::Restarted))
                        if self.arguments.switchover =>
                    {
                        return Err(format!(
                            "no switchover: {server} as before; check whether the cluster still \
                             works on it, because clients no longer wait"
                        ));
                    }
                    (Ok(server), _) => {
                        let lagging = find_lagging_peer(&status, &self.services);
                        let Some(lagging) = lagging.filter(|_| !self.arguments.scope.local) else {
                            return Ok(server);
                        };
                        let limit = *confirmed_after.get_or_insert(waited) + PEER_WAIT_MAX;
                        if waited >= limit.min(self.arguments.timeout) {
                            warn(&lagging);
                            return Ok(server);
                        }
                        lagging
                    }
                },
                Err(error) => error.to_string(),
            };
            let Pause {
                service, timeout, ..
            } = self.arguments;
            if waited >= *timeout {
                let timeout = humantime::format_duration(*timeout);
                return Err(format!(
                    "{service} has no confirmed server {timeout} after the command: {missing}"
                ));
            }
            self.renew();
            if let Some(Interrupt { signal, .. }) = self.interrupts.wait(POLL_INTERVAL_MS) {
                return Err(format!(
                    "interrupted by {signal} before {service} had a confirmed server: {missing}"
                ));
            }
        }
    }
}

/// Starts a program with the standard streams and the environment of this process. A process from
/// `std::process::Command` would inherit the blocked signals, so Ctrl-C could not end it.
fn spawn(program: &OsStr, arguments: &[OsString]) -> io::Result<Pid> {
    let words = [program]
        .into_iter()
        .chain(arguments.iter().map(|word| &**word));
    let words = words.map(|word| CString::new(word.as_bytes()));
    let words = words.collect::<Result<Vec<_>, _>>()?;
    let variables = env::vars_os()
        .map(|(name, value)| CString::new([name.as_bytes(), b"=", value.as_bytes()].concat()));
    let variables = variables.collect::<Result<Vec<_>, _>>()?;
    let mut attributes = PosixSpawnAttr::init()?;
    attributes.set_sigmask(&SigSet::empty())?;
    // Rust programs ignore SIGPIPE, and other programs do not expect that.
    attributes.set_sigdefault(&Signal::SIGPIPE.into())?;
    attributes.set_flags(
        PosixSpawnFlags::POSIX_SPAWN_SETSIGMASK | PosixSpawnFlags::POSIX_SPAWN_SETSIGDEF,
    )?;
    let files = PosixSpawnFileActions::init()?;
    Ok(posix_spawnp(
        &words[0],
        &files,
        &attributes,
        &words,
        &variables,
    )?)
}

/// Returns a description of a server that can get the connections of `listeners`, and has passed a
/// check that began within the last `max_age`. The error says what is missing.
fn find_server(
    status: &Status,
    listeners: &[ServiceName],
    max_age: Duration,
) -> Result<String, String> {
    let mut services = status.services.iter();
    let service = services.find(|service| listeners.contains(&service.name));
    let (route, pool) = service
        .and_then(|service| Some((service.route, status.pool(&service.pool)?)))
        .ok_or("the service was removed")?;
    let is_confirmed = |server: &&ServerStatus| {
        // A server without a result is only UP if its pool has no checks.
        let has_passed = server.check.as_ref().is_none_or(|check| {
            // Both times are rounded down.
            let age = Duration::from_millis(check.ago_ms + check.took_ms + 2);
            check.has_passed() && age <= max_age
        });
        server.state == ServerState::Up && has_passed
    };
    let mut confirmed = pool.servers.iter().filter(is_confirmed);
    let (server, kind) = match route {
        Route::Leader => {
            let Some(leader) = &pool.leader else {
                let problem = pool.problem.as_ref();
                let problem = problem.map_or_else(String::new, |problem| format!(" ({problem})"));
                return Err(format!("pool {} has no leader{problem}", pool.name));
            };
            return match confirmed.any(|server| server.name == *leader) {
                true => Ok(format!("{leader} leads")),
                false => Err(format!("the leader {leader} has not passed a new check")),
            };
        }
        Route::Replicas => {
            let is_usable =
                |server: &&ServerStatus| server.role == Role::Replica && !server.lagging;
            (confirmed.find(is_usable), "replica")
        }
        Route::ReplicasFirst | Route::Any | Route::LeaderFirst => (confirmed.next(), "server"),
    };
    let missing = || format!("no {kind} of pool {} has passed a new check", pool.name);
    Ok(format!("{} is UP", server.ok_or_else(missing)?.name))
}

/// Describes another balancer that would not send the connections of `listeners` to the server that
/// this balancer has found. Each balancer has its own checks.
fn find_lagging_peer(status: &Status, listeners: &[ServiceName]) -> Option<String> {
    let mut services = status.services.iter();
    let service = services.find(|service| listeners.contains(&service.name))?;
    status.peers.iter().find_map(|peer| {
        let (address, report) = (peer.address, peer.report.as_ref()?);
        if report.fitness.grade <= Grade::NoServer {
            // Without a VIP, such a balancer gets no clients.
            let problem = format!("balancer {address} has not reached a server yet");
            return report.fitness.has_vip.then_some(problem);
        }
        let mut pools = report.different_leaders.iter();
        let differs =
            service.route == Route::Leader && pools.any(|pool| pool.name == service.pool.as_str());
        differs.then(|| format!("balancer {address} has not found this leader yet"))
    })
}

/// A signal that asks this process to end.
struct Interrupt {
    signal: Signal,
    /// True for Ctrl-C, which the terminal has also sent to the command.
    is_from_terminal: bool,
}

/// Receives the signals that would otherwise end this process during the pause.
struct Interrupts(SignalFd);

impl Interrupts {
    const SIGNALS: [Signal; 3] = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP];

    /// Blocks the signals. The process must have no other thread.
    fn block() -> io::Result<Self> {
        let signals = SigSet::from_iter(Self::SIGNALS);
        signals.thread_block()?;
        let flags = SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC;
        Ok(Self(SignalFd::with_flags(&signals, flags)?))
    }

    /// Returns the next signal, or `None` after the timeout.
    fn wait(&self, timeout_ms: u16) -> Option<Interrupt> {
        // After an error, the read finds no signal, and the caller tries again.
        let _ = poll(
            &mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)],
            timeout_ms,
        );
        let received = self.0.read_signal().ok()??;
        let signal = Signal::try_from(received.ssi_signo.cast_signed()).ok()?;
        Some(Interrupt {
            signal,
            is_from_terminal: signal == Signal::SIGINT && received.ssi_code == libc::SI_KERNEL,
        })
    }
}
