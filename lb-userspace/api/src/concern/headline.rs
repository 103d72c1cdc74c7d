//! The end of the first line of `lb status`. It tells three things apart: a server cannot serve, it
//! turns the checks away, or nothing is known about it.

use std::collections::BTreeMap;

use super::down::{lacks_credentials, only_lacks_majority, only_leads_elsewhere};
use super::join_names;
use super::turned_away::end_of_writes;
use crate::{CheckCause, CheckCode, CheckStatus, PoolStatus, ServerState, ServerStatus, Status};

/// What is wrong with a pool or a server, in the order of the headline.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Problem {
    NoMajority,
    NoLeader,
    PoolUnchecked,
    ServerUnchecked,
    CannotServe,
    NoAnswer,
    Rising,
    NotInCluster,
    RejectsLogin,
    Full,
}

impl Problem {
    fn of_pool(pool: &PoolStatus) -> Option<Self> {
        if pool.is_blind {
            return Some(Self::PoolUnchecked);
        }
        if !pool.missing_voters.is_empty() {
            return Some(Self::NoMajority);
        }
        (pool.has_roles && pool.leader.is_none()).then_some(Self::NoLeader)
    }

    fn of_server(server: &ServerStatus) -> Option<Self> {
        let check = server.check.as_ref()?;
        if server.is_full {
            Some(Self::Full)
        } else if server.rejects_login && check.cause != Some(CheckCause::Certificate) {
            Some(Self::RejectsLogin)
        } else if check.is_inconclusive() {
            Some(Self::ServerUnchecked)
        } else if server.state != ServerState::Down {
            None
        } else if server.refusal.is_some() {
            Some(Self::NotInCluster)
        } else if server.is_rising {
            Some(Self::Rising)
        } else {
            Self::of_failed_check(check)
        }
    }

    fn of_failed_check(check: &CheckStatus) -> Option<Self> {
        use CheckCode::{AnswerTimeout, ConnectTimeout, TlsFailed, TlsTimeout};
        match (check.known_code(), check.cause) {
            (_, Some(CheckCause::NotLeader)) => None,
            _ if lacks_credentials(check) => Some(Self::RejectsLogin),
            (Some(TlsFailed), _) | (_, Some(CheckCause::OnlyCheckPort)) => {
                Some(Self::ServerUnchecked)
            }
            (Some(ConnectTimeout | TlsTimeout | AnswerTimeout), _)
            | (_, Some(CheckCause::Network)) => Some(Self::NoAnswer),
            _ => Some(Self::CannotServe),
        }
    }

    /// Says that the pools or servers with these `names` have the problem.
    fn describe(self, names: &[String]) -> String {
        let (singular, plural, rest) = match self {
            Self::NoMajority => ("has", "have", "no leader and no majority"),
            Self::NoLeader => ("has", "have", "no leader"),
            Self::PoolUnchecked => ("is", "are", "unchecked, so lb cannot see a failover"),
            Self::ServerUnchecked => ("cannot", "cannot", "be checked"),
            Self::CannotServe => ("cannot", "cannot", "serve"),
            Self::NoAnswer => ("does", "do", "not answer"),
            Self::Rising => ("is", "are", "coming up"),
            Self::NotInCluster => ("is", "are", "not in the cluster"),
            Self::RejectsLogin => ("rejects", "reject", "the checks' login"),
            Self::Full => ("takes", "take", "no new clients"),
        };
        let verb = if names.len() == 1 { singular } else { plural };
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        format!("{} {verb} {rest}", join_names(&names))
    }
}

impl Status {
    /// Returns what is wrong with the pools and servers in a few words, if anything is.
    #[must_use]
    pub fn headline(&self) -> Option<String> {
        let mut affected: BTreeMap<Problem, Vec<String>> = BTreeMap::new();
        for pool in &self.pools {
            if let Some(problem) = Problem::of_pool(pool) {
                let name = pool.name.to_string();
                affected.entry(problem).or_default().push(name);
            }
        }
        let leaders = self.leader_addresses();
        for (pool, server) in self.servers() {
            if let Some(problem) = Problem::of_server(server)
                && !only_leads_elsewhere(pool, server, &leaders)
                && !only_lacks_majority(pool, server)
            {
                let name = match self.pools.len() {
                    1 => server.name.to_string(),
                    _ => format!("{}/{}", pool.name, server.name),
                };
                affected.entry(problem).or_default().push(name);
            }
        }
        let parts: Vec<String> = affected
            .iter()
            .map(|(problem, names)| problem.describe(names))
            .chain(self.pools.iter().filter_map(end_of_writes))
            .collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }
}
