//! Passes a command to the other balancers, and answers the operator when they have confirmed it.

use std::time::{Duration, Instant};

use lb_api::{Confirmation, PeerStatus};
use lb_config::{Clock, Command, ReportedCommand, Stamp};

use super::Coordination;

/// How long the answer waits for a balancer. Clients of the API wait twice as long.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Connects a request with its answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(pub(crate) u64);

/// A command that this balancer has applied, and that is not answered yet.
#[derive(Debug)]
pub(super) struct PendingAnswer {
    commands: Vec<(Stamp, Command)>,
    deadline: Instant,
    request: RequestId,
    is_local: bool,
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
    const SLOW: &str = "it has not answered in time, and gets the command when it answers again";
    let Some(reported) = reported else {
        return match (link.connected, &link.problem) {
            (true, _) => Outcome::Open(SLOW.to_owned()),
            (false, Some(_)) => Outcome::Failed(OFF.to_owned()),
            (false, None) => Outcome::Open(OFF.to_owned()),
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
    /// Returns the requests that have a result on all balancers, or have waited long enough.
    pub(crate) fn take_confirmations(
        &mut self,
        now: Instant,
    ) -> Vec<(RequestId, Vec<Confirmation>)> {
        let mut finished = Vec::new();
        for answer in std::mem::take(&mut self.answers) {
            let links = self.links.iter().filter(|_| !answer.is_local);
            let confirmations = links.map(|link| {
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
                Some(confirmations) => finished.push((answer.request, confirmations)),
                None => self.answers.push(answer),
            }
        }
        finished
    }

    /// Passes `commands`, which this balancer has applied, to the other balancers, unless `is_local`.
    pub(crate) fn share(
        &mut self,
        request: RequestId,
        commands: Vec<Command>,
        is_local: bool,
        clock: Clock,
    ) {
        let timeouts = commands.iter().filter_map(|command| match command {
            // `lb pause -- COMMAND` must get the answer in time to renew a short pause.
            Command::Pause { timeout_ms, .. } => Some(Duration::from_millis(timeout_ms / 2)),
            _ => None,
        });
        let deadline = clock.now + timeouts.fold(CONFIRMATION_TIMEOUT, Duration::min);
        let (log, origin) = (&mut self.saved.commands, self.own_address);
        let record = |command: Command| {
            let stamp = log.record(command.clone(), origin, is_local, clock);
            (stamp, command)
        };
        let commands = commands.into_iter().map(record).collect();
        self.has_news = true;
        self.answers.push(PendingAnswer {
            commands,
            deadline,
            request,
            is_local,
        });
    }
}
