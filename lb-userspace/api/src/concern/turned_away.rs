//! Messages about servers that are full, or cannot be checked.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Concern, Urgency, important_concern, names_in_pool};
use crate::{CheckCode, CheckStatus, PoolStatus, ServerState, ServerStatus, ServiceStatus, Status};

pub(super) const CHECKS_ACCOUNT: &str = "guides/checks.md#trouble-with-the-checks-account";

/// How to keep the writes, or to get them back.
pub(super) const UNCHECKED_FIX: &str = "Correct the login or the certificate of the checks. If \
    you accept that a replaced leader gets writes, set check.unchecked_timeout = \"off\" in the pool, \
    and run `lb reload`.";

/// Returns when the writes of a pool stop, as the end of a sentence, or `None` if they go on.
pub(super) fn end_of_writes(pool: &PoolStatus) -> Option<String> {
    Some(match pool.writes_stop_in_ms?.div_ceil(1000) {
        0 => format!("writes of {} have stopped", pool.name),
        seconds => {
            let time = humantime::format_duration(Duration::from_secs(seconds));
            format!("writes of {} stop in {time}", pool.name)
        }
    })
}

/// Returns the countdown. After its end, the message about the services without a target takes over.
fn countdown(pool: &PoolStatus) -> Option<Concern> {
    let end = end_of_writes(pool).filter(|_| pool.writes_stop_in_ms != Some(0))?;
    let what = format!("The {end}, because lb cannot see a failover.");
    Some(important_concern(what, UNCHECKED_FIX, CHECKS_ACCOUNT))
}

/// Why a server, or its check, is turned away.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Full,
    /// This host cannot run the check.
    Host,
    /// The server rejects the check.
    Check,
    /// It rejects a new login, but the open session of the checks works.
    NextLogin,
}

impl Cause {
    /// Returns its section of the manual.
    const fn section(self) -> &'static str {
        match self {
            Self::Full => "reference/health-checks.md#servers-that-take-no-new-clients",
            Self::Host => "reference/health-checks.md#servers-that-cannot-be-checked",
            Self::Check | Self::NextLogin => CHECKS_ACCOUNT,
        }
    }
}

fn cause(server: &ServerStatus, check: &CheckStatus) -> Option<Cause> {
    let causes = [
        (server.is_full, Cause::Full),
        (check.has_code(CheckCode::NotChecked), Cause::Host),
        (check.is_inconclusive(), Cause::Check),
        (server.rejects_login, Cause::NextLogin),
    ];
    Some(causes.into_iter().find(|&(applies, _)| applies)?.1)
}

impl Status {
    /// Returns a message for each cause.
    pub(super) fn turned_away(&self, pool: &PoolStatus) -> Vec<Concern> {
        let mut groups: BTreeMap<Cause, (&str, Vec<&ServerStatus>)> = BTreeMap::new();
        for server in &pool.servers {
            if let Some(check) = &server.check
                && let Some(cause) = cause(server, check)
            {
                groups
                    .entry(cause)
                    .or_insert((&check.detail, Vec::new()))
                    .1
                    .push(server);
            }
        }
        let concerns = groups.into_iter().map(|(cause, (detail, servers))| {
            let names = names_in_pool(pool, &servers);
            let detail = detail.rsplit("a new login fails: ").next().unwrap_or(detail);
            match cause {
                Cause::Full => self.full_servers(pool, &servers, detail),
                Cause::NextLogin => important_concern(
                    format!("lb can no longer log in to {names}: {detail}."),
                    "Clients are not affected, and the checks only work until their open sessions end.",
                    cause.section(),
                ),
                Cause::Host | Cause::Check => important_concern(format!("lb cannot check {names}: {detail}."), effect(pool, &servers, cause), cause.section()),
            }
        });
        countdown(pool).into_iter().chain(concerns).collect()
    }

    fn full_servers(&self, pool: &PoolStatus, servers: &[&ServerStatus], detail: &str) -> Concern {
        let services = self
            .services
            .iter()
            .filter(|service| service.pool == pool.name);
        let targets = Vec::from_iter(services.flat_map(ServiceStatus::all_targets));
        let in_use = servers
            .iter()
            .find(|server| targets.iter().any(|target| target.server == server.name));
        let (urgency, effect) = match in_use.is_some() {
            true => (Urgency::Now, "No other server can take these clients"),
            false => (Urgency::Soon, "They go to other servers"),
        };
        let mut mend = format!("{effect}, and open connections stay.");
        let has_spare = pool
            .servers
            .iter()
            .any(|server| server.state == ServerState::Up);
        if let Some(server) = in_use
            && !pool.has_roles
            && has_spare
        {
            mend = format!(
                "Open connections stay. To move all clients to another server, run `lb drain {}/{}`.",
                pool.name, server.name
            );
        }
        Concern {
            urgency,
            what: format!(
                "New clients cannot log in to {}: {detail}.",
                names_in_pool(pool, servers)
            ),
            mend,
            manual: Cause::Full.section().to_owned(),
        }
    }
}

fn effect(pool: &PoolStatus, servers: &[&ServerStatus], cause: Cause) -> String {
    let are_all_down = servers
        .iter()
        .all(|server| server.state == ServerState::Down);
    let effect = match (cause == Cause::Host, are_all_down) {
        (true, true) => "The cause is on this host. Servers are DOWN until their checks pass.",
        (true, false) => "The cause is on this host, so servers keep their state and their role.",
        (false, true) => "Servers are DOWN until their checks pass.",
        (false, false) if pool.writes_stop_in_ms.is_some() => {
            "Servers keep their state and their role."
        }
        (false, false) => "Servers keep their state and their role, and no connection is reset.",
    };
    match pool.is_blind && !are_all_down && pool.writes_stop_in_ms != Some(0) {
        true => format!("{effect} After a failover, the old leader would keep the writes."),
        false => effect.to_owned(),
    }
}
