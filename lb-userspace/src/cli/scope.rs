//! Commands that apply to all balancers of `[peers]`: the option `--local`, the balancers that have not
//! confirmed, and the wait for a drain.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use lb_api::{BusySessions, Confirmation, DrainingTarget, Status, path};
use lb_host::process::log;

use super::{Failure, client};

/// The option to change only one balancer.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Scope {
    /// Change only this balancer, and not the others in the table peers
    #[arg(long)]
    pub(super) local: bool,
}

impl Scope {
    /// Returns true if a balancer in the scope still has connections to a target for which `matches`
    /// is true, and will reset them. Balancers that are not connected do not count.
    ///
    /// # Errors
    /// [`Failure::NotReset`] if such connections have survived their reset.
    pub(super) fn is_draining(
        self,
        socket: &Path,
        matches: impl Fn(&DrainingTarget) -> bool,
        progress: &mut Progress,
    ) -> Result<bool, Failure> {
        let status: Status = client::fetch(socket, path::STATUS)?;
        self.check_resets(&status, &matches)?;
        let mut own = status.draining;
        own.retain(|target| matches(&target.clone().into()));
        let (mut sessions, mut total) = (BusySessions::default(), 0);
        for target in &own {
            sessions.merge(target.sessions.clone());
            total += target.connections;
        }
        progress.show(&sessions, total);
        let peers = status.peers.iter();
        let peers = peers.filter(|peer| peer.connected && !self.local);
        let mut reports = peers.filter_map(|peer| peer.report.as_ref());
        // A slow balancer may not have begun to drain.
        let has_others = status.resetting.iter().any(&matches)
            || reports.any(|report| report.lacks_commands || report.draining.iter().any(&matches));
        let open: u64 = own.iter().map(|target| target.connections).sum();
        progress.has_only_subscribers = !has_others && (1..=sessions.subscription).contains(&open);
        progress.may_have_subscribers = open > 0 || !(self.local || status.peers.is_empty());
        Ok(!own.is_empty() || has_others)
    }

    /// Fails if a balancer in the scope could not reset the connections of a matching target.
    fn check_resets(
        self,
        status: &Status,
        matches: impl Fn(&DrainingTarget) -> bool,
    ) -> Result<(), Failure> {
        let check = |host: String, targets: &[DrainingTarget]| match targets
            .iter()
            .find(|it| it.reset_failed && matches(it))
        {
            Some(target) => Err(Failure::NotReset {
                host,
                server: target.server.clone(),
            }),
            None => Ok(()),
        };
        check("this host".to_owned(), &status.resetting)?;
        for peer in status
            .peers
            .iter()
            .filter(|peer| peer.connected && !self.local)
        {
            if let Some(report) = &peer.report {
                check(peer.address.to_string(), &report.draining)?;
            }
        }
        Ok(())
    }
}

/// Shows on standard error what a drain waits for, if that has changed.
pub(super) struct Progress {
    last: String,
    shown_at: Instant,
    /// True if all connections that are left have a subscription.
    pub(super) has_only_subscribers: bool,
    /// False if no subscriber can be left. Other balancers do not report those of a paused service.
    pub(super) may_have_subscribers: bool,
}

impl Progress {
    /// The shortest time between two lines, and before the first one.
    const INTERVAL: Duration = Duration::from_secs(1);

    pub(super) fn new() -> Self {
        let (last, shown_at) = (String::new(), Instant::now());
        Self {
            last,
            shown_at,
            has_only_subscribers: false,
            may_have_subscribers: false,
        }
    }

    pub(super) fn show(&mut self, sessions: &BusySessions, total: u64) {
        let text = sessions.describe(total);
        if total > 0 && text != self.last && self.shown_at.elapsed() >= Self::INTERVAL {
            log::print_line(&format!("waiting for open connections: {text}"));
            (self.last, self.shown_at) = (text, Instant::now());
        }
    }
}

/// Prints a line for each balancer that has not confirmed a command.
pub(super) fn print_unconfirmed(peers: &[Confirmation], out: &mut dyn Write) -> io::Result<()> {
    Confirmation::warnings(peers).try_for_each(|line| writeln!(out, "{line}"))
}
