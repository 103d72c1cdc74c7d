//! Passes a command to the other balancers, and answers the operator when they have confirmed it.

use std::time::{Duration, Instant};

use lb_api::{Confirmation, PeerStatus};
use lb_config::{Command, ReportedCommand, Stamp};
use lb_host::process::clock::current_time;

use super::Coordination;
use crate::shell::agent::run::{Balancer, RunError};

/// How long the answer waits for a balancer. Clients of the API wait twice as long.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);

/// A command that this balancer has applied, and that is not answered yet.
pub(super) struct PendingAnswer {
    commands: Vec<(Stamp, Command)>,
    deadline: Instant,
    send: Box<dyn FnOnce(Vec<Confirmation>) + Send + Sync>,
}

/// What is known about a command on another balancer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Confirmed,
    /// Waiting for the balancer would not help.
    Failed(String),
    /// The balancer may still confirm the command. The text is for the case that it does not.
    Open(String),
}

/// Returns the outcome of `commands` on a balancer, which has sent the commands in `reported`.
pub(super) fn outcome(
    commands: &[(Stamp, Command)],
    link: &PeerStatus,
    reported: Option<&[ReportedCommand]>,
) -> Outcome {
    const OFF: &str = "it is not connected, and gets the command when it returns";
    const OLD: &str = "its release does not take commands from other balancers; repeat the command \
                       there";
    const SLOW: &str = "it has not answered in time, and gets the command when it answers again";
    let Some(reported) = reported else {
        return match (link.connected, link.synced, &link.problem) {
            // The notice comes before the connections.
            (true, true, _) => Outcome::Failed(OLD.to_owned()),
            (true, false, _) => Outcome::Open(OLD.to_owned()),
            (false, _, Some(_)) => Outcome::Failed(OFF.to_owned()),
            (false, _, None) => Outcome::Open(OFF.to_owned()),
        };
    };
    let mut failures = commands.iter().filter_map(|(stamp, command)| {
        match (ReportedCommand::result(reported, *stamp, command), command) {
            (Some(Ok(())), _) => None,
            (None, _) => Some(Outcome::Open(SLOW.to_owned())),
            // Its next check may show the new leader.
            (Some(Err(reason)), Command::Accept { .. }) => Some(Outcome::Open(reason)),
            (Some(Err(reason)), _) => Some(Outcome::Failed(reason)),
        }
    });
    failures.next().unwrap_or(Outcome::Confirmed)
}

impl Coordination {
    /// Answers the commands that have a result on all balancers, or have waited long enough.
    pub(super) fn send_answers(&mut self, now: Instant) {
        for answer in std::mem::take(&mut self.answers) {
            let confirmations = self.links.iter().map(|link| {
                let reported = self.peers.get(&link.address).map(|peer| peer.commands());
                let problem = match outcome(&answer.commands, link, reported) {
                    Outcome::Confirmed => None,
                    Outcome::Open(_) if now < answer.deadline => return None,
                    Outcome::Open(problem) | Outcome::Failed(problem) => Some(problem),
                };
                Some(Confirmation {
                    address: link.address,
                    confirmed: problem.is_none(),
                    problem,
                })
            });
            match confirmations.collect() {
                Some(confirmations) => (answer.send)(confirmations),
                None => self.answers.push(answer),
            }
        }
    }
}

impl Balancer {
    /// Passes `commands`, which this balancer has applied, to the other balancers, unless `is_local`.
    /// Calls `answer` with their confirmations, now or in a later round.
    ///
    /// # Errors
    /// A BPF map cannot be read or written.
    pub(in crate::shell::agent) async fn share(
        &mut self,
        commands: Vec<Command>,
        is_local: bool,
        answer: impl FnOnce(Vec<Confirmation>) + Send + Sync + 'static,
    ) -> Result<(), RunError> {
        let Some(coordination) = &mut self.coordination else {
            answer(Vec::new());
            return Ok(());
        };
        let clock = current_time();
        let timeouts = commands.iter().filter_map(|command| match command {
            // `lb pause -- COMMAND` must get the answer in time to renew a short pause.
            Command::Pause { timeout_ms, .. } => Some(Duration::from_millis(timeout_ms / 2)),
            _ => None,
        });
        let deadline = clock.now + timeouts.fold(CONFIRMATION_TIMEOUT, Duration::min);
        let (log, origin) = (&mut coordination.saved.commands, coordination.own_address);
        let record = |command: Command| {
            let stamp = log.record(command.clone(), origin, is_local, clock);
            (stamp, command)
        };
        let commands = commands.into_iter().map(record).collect();
        coordination.has_news = true;
        if is_local {
            self.coordinate().await?;
            answer(Vec::new());
            return Ok(());
        }
        coordination.answers.push(PendingAnswer {
            commands,
            deadline,
            send: Box::new(answer),
        });
        self.coordinate().await
    }
}
