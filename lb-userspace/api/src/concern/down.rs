//! Messages about servers that are DOWN.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::{
    CHECK_RESULTS, Concern, NO_LEADER, important_concern, join_names, leader_advice, names_in_pool,
    note, sentence,
};
use crate::{CheckCause, CheckCode, CheckStatus, PoolStatus, ServerState, ServerStatus};

/// How to fix a check that lacks valid credentials.
const CREDENTIALS_FIX: &str = "The server expects credentials: see `login` of its pool or `headers` \
    of its check, and the permissions of the token.";

/// What happens next to a server whose checks pass again.
const RISING: &str = "A server is UP once `check.rise` checks have passed in a row.";

/// Why a healthy follower can be DOWN.
const UNUSED_FOLLOWER: &str = "A follower is only UP, and gets reads, if it passes `role.replica`.";

/// Servers that are DOWN for the same reason, each with its last check.
struct Failure<'a> {
    servers: Vec<(&'a ServerStatus, &'a CheckStatus)>,
    /// Code of the first failed check, if it differs from the code of the last check.
    first_code: Option<&'a str>,
    lacks_credentials: bool,
}

/// Returns the servers that are DOWN, grouped by the result of their last check.
fn failures(pool: &PoolStatus) -> Vec<Failure<'_>> {
    let mut failures: BTreeMap<_, Failure<'_>> = BTreeMap::new();
    let down = pool
        .servers
        .iter()
        .filter(|server| server.refusal.is_none());
    for server in down.filter(|server| server.state == ServerState::Down) {
        let Some(check) = &server.check else { continue };
        let first_code = server.first_failure.as_ref().map(|first| &first.code[..]);
        let lacks_credentials = lacks_credentials(check);
        let cause = (
            &check.code[..],
            first_code,
            lacks_credentials,
            obstacle(check),
            check.only_service_port_fails,
            (server.is_rising, pool.is_unused_follower(server)),
            (
                server.is_removed,
                server.lagging && server.role == crate::Role::Replica,
            ),
        );
        let failure = failures.entry(cause).or_insert_with(|| Failure {
            servers: Vec::new(),
            first_code,
            lacks_credentials,
        });
        failure.servers.push((server, check));
    }
    failures.into_values().collect()
}

impl Failure<'_> {
    /// Returns how to fix the servers.
    fn fix(&self, pool: &PoolStatus) -> String {
        let advice = &pool.advice;
        let [(server, check), other_servers @ ..] = &self.servers[..] else {
            return String::new();
        };
        if let Some(problem) = obstacle(check) {
            return format!(
                "lb cannot check the servers: {}.",
                problem.trim_end_matches('.')
            );
        }
        if server.is_removed {
            return "The cluster has removed it: remove it from the configuration, too.".to_owned();
        }
        if server.is_rising {
            return RISING.to_owned();
        }
        if pool.is_unused_follower(server) {
            return UNUSED_FOLLOWER.to_owned();
        }
        if self.lacks_credentials {
            return CREDENTIALS_FIX.to_owned();
        }
        let addresses =
            self.servers
                .iter()
                .map(|(server, check)| match check.only_service_port_fails {
                    true => server.address.to_string(),
                    false => server.check_address.to_string(),
                });
        let addresses: Vec<String> = addresses.collect();
        let address = join_names(&addresses.iter().map(String::as_str).collect::<Vec<_>>());
        if server.check_address.ip().is_unspecified() {
            return "Its name has no address: correct the name, or check DNS.".to_owned();
        }
        if server.only_check_port_refuses() {
            return format!(
                "The server runs, but the program that answers its checks does not: start it at \
                 {address}."
            );
        }
        if check.only_service_port_fails {
            return format!(
                "The port for checks answers, but connections to {address} fail: check that the \
                 server accepts clients there, and that no firewall blocks them. Each check \
                 connects there, too, so a rate limit such as `ufw limit` needs \
                 `check.service_port = false`."
            );
        }
        if check.cause == Some(CheckCause::Network) {
            return format!(
                "Connections to {address} fail in the network: check the routes and the firewalls."
            );
        }
        if check.cause == Some(CheckCause::OnlyHttp2) {
            return format!(
                "Only HTTP/2 is spoken at {address}, and the check sends HTTP/1. For gRPC, set \
                 `type = \"grpc\"` in the check, or give `lb run URL` the option `--grpc-service`."
            );
        }
        if check.cause == Some(CheckCause::UnknownService) {
            return "It speaks gRPC, but reports no health for this service: add grpc.health.v1 to \
                    the server, or correct `service` in the check or the role."
                .to_owned();
        }
        if check.http_status == Some(404) {
            let fix = advice
                .unknown_path
                .as_deref()
                .unwrap_or("Correct the check, or enable the path on the server.");
            return format!("It does not know this path. {fix}");
        }
        if check.cause == Some(CheckCause::NotLeader) {
            return format!("It runs, but does not lead. {}", leader_advice(pool));
        }
        let is_own_word = check.cause == Some(CheckCause::NoRole)
            || check.detail.starts_with("unexpected result");
        if let Some(unfit) = advice.unfit.as_ref().filter(|_| is_own_word) {
            return unfit.clone();
        }
        // An error of a database has no HTTP status.
        if check.has_code(CheckCode::UnexpectedStatus) && check.http_status.is_none()
            || check.cause == Some(CheckCause::NoRole) && reports_no_role(check)
        {
            return "It runs, but cannot serve in this state: see its own status and log."
                .to_owned();
        }
        if check.has_code(CheckCode::ConnectFailed) && !other_servers.is_empty() {
            return format!(
                "No process listens at {address}: start the servers, or check their logs."
            );
        }
        let first_code = server
            .first_failure
            .as_ref()
            .and_then(CheckStatus::known_code);
        fix_for_code(check.known_code(), first_code, &address)
    }
}

/// Returns the fix for the largest group of servers that are DOWN for the same reason.
pub(super) fn main_fix(pool: &PoolStatus) -> String {
    let failures = failures(pool).into_iter();
    let main = failures.min_by_key(|failure| Reverse(failure.servers.len()));
    main.map_or_else(
        || "`lb explain SERVER` shows the reason for each server.".to_owned(),
        |failure| failure.fix(pool),
    )
}

/// Returns the cause and the fix if the pool has no leader because too few of its servers answer.
pub(super) fn lost_majority(pool: &PoolStatus) -> Option<(String, String)> {
    let problem = pool.problem.as_ref();
    let problem = problem.filter(|_| !pool.missing_voters.is_empty())?;
    let mut fix = vec![sentence(problem)];
    for mut failure in failures(pool) {
        failure
            .servers
            .retain(|(server, _)| pool.missing_voters.contains(&server.name));
        let names = Vec::from_iter(failure.servers.iter().map(|(it, _)| it.name.as_str()));
        if let Some((_, check)) = failure.servers.first() {
            let verb = if names.len() == 1 { "is" } else { "are" };
            let (names, code) = (join_names(&names), &check.code);
            fix.push(format!("{names} {verb} DOWN: {code}."));
            fix.push(failure.fix(pool));
        }
    }
    let reason = format!("{} has no leader, and has lost its majority", pool.name);
    Some((reason, fix.join(" ")))
}

/// Returns true for a server that is only DOWN because its cluster has lost its majority.
pub(super) fn only_lacks_majority(pool: &PoolStatus, server: &ServerStatus) -> bool {
    let is_healthy = |check| reports_no_role(check) && !lacks_credentials(check);
    !pool.missing_voters.is_empty()
        && server.state == ServerState::Down
        && server.refusal.is_none()
        && server.check.as_ref().is_some_and(is_healthy)
}

/// Returns a message for each group of servers with the same result of their last check. `leaders` are the
/// check addresses of the leaders of all pools.
pub(super) fn down_servers(pool: &PoolStatus, leaders: &BTreeSet<SocketAddr>) -> Vec<Concern> {
    let mut failures = failures(pool);
    for failure in &mut failures {
        failure
            .servers
            .retain(|(server, _)| !server.is_full && !only_leads_elsewhere(pool, server, leaders));
        failure
            .servers
            .retain(|(server, _)| !server.is_rising && !pool.is_unused_follower(server));
        // `lost_majority` covers these servers.
        failure.servers.retain(|(server, _)| {
            !pool.missing_voters.contains(&server.name) && !only_lacks_majority(pool, server)
        });
    }
    failures.retain(|failure| !failure.servers.is_empty());
    // `turned_away` reports the servers that cannot be checked.
    failures.retain(|failure| {
        let mut checks = failure.servers.iter().map(|(_, check)| check);
        checks.all(|check| obstacle(check).is_none())
    });
    let without_leader = pool.has_roles && pool.leader.is_none() && failures.len() > 1;
    let concerns = failures.into_iter().map(|failure| {
        let mut checks = failure.servers.iter().map(|(_, check)| *check);
        let names: Vec<_> = failure.servers.iter().map(|(server, _)| *server).collect();
        let names = names_in_pool(pool, &names);
        let is_healthy = !failure.lacks_credentials && checks.all(reports_no_role);
        if without_leader && is_healthy && pool.advice.unfit.is_none() {
            let answers_but_reports = match failure.servers.len() {
                1 => "answers, but reports",
                _ => "answer, but report",
            };
            let fix = "If its cluster votes, this is normal without a majority: fix the other \
                       servers first.";
            return important_concern(
                format!("{names} {answers_but_reports} no role."),
                fix,
                NO_LEADER,
            );
        }
        let first_code = failure.first_code;
        let first =
            first_code.map_or_else(String::new, |first| format!("; first failure: {first}"));
        let lagging = failure
            .servers
            .iter()
            .filter(|(it, _)| it.lagging && it.role == crate::Role::Replica);
        let lag = lagging
            .filter_map(|(it, _)| it.lag)
            .max()
            .map(|lag| pool.advice.lag(lag));
        let summary = match (&failure.servers[..], lag) {
            ([_], Some(lag)) => format!("{names} is DOWN, and {lag} behind the leader."),
            (_, Some(lag)) => format!("{names} are DOWN, and up to {lag} behind the leader."),
            ([(_, check)], _) => format!("{names} is DOWN: {check}{first}."),
            ([(_, check), ..], _) => format!("{names} are DOWN: {}{first}.", check.code),
            ([], _) => String::new(),
        };
        important_concern(summary, failure.fix(pool), CHECK_RESULTS)
    });
    concerns.collect()
}

/// Returns notes about the servers that are DOWN, but need no operator.
pub(super) fn harmless_down_servers(pool: &PoolStatus) -> impl Iterator<Item = Concern> {
    let describe = |servers: Vec<&ServerStatus>, [singular, plural]: [&str; 2], effect, section| {
        let words = match servers.len() {
            0 => return None,
            1 => singular,
            _ => plural,
        };
        Some(note(
            format!("{} {words}.", names_in_pool(pool, &servers)),
            effect,
            section,
        ))
    };
    let rising = pool.servers.iter().filter(|it| it.is_rising);
    let rising = describe(
        rising.collect(),
        ["is coming up", "are coming up"],
        RISING,
        "guides/checks.md#health-checks",
    );
    let followers = pool.servers.iter().filter(|it| pool.is_unused_follower(it));
    let followers = describe(
        followers.collect(),
        ["is a follower", "are followers"],
        UNUSED_FOLLOWER,
        "start/own-service.md#reads",
    );
    rising.into_iter().chain(followers)
}

/// Returns true for the leader of another pool. A pool whose check selects the replicas always lacks it.
pub(super) fn only_leads_elsewhere(
    pool: &PoolStatus,
    server: &ServerStatus,
    leaders: &BTreeSet<SocketAddr>,
) -> bool {
    let code = server.check.as_ref().and_then(CheckStatus::known_code);
    !pool.has_roles
        && leaders.contains(&server.check_address)
        && matches!(
            code,
            Some(CheckCode::UnexpectedStatus | CheckCode::UnexpectedAnswer)
        )
}

impl ServerStatus {
    /// Returns true if the port for checks refuses connections, and the service port accepts them.
    pub(super) fn only_check_port_refuses(&self) -> bool {
        let check = self.check.as_ref();
        check.is_some_and(|check| check.cause == Some(CheckCause::OnlyCheckPort))
    }
}

/// Returns the problem if the server could not be checked.
fn obstacle(check: &CheckStatus) -> Option<&str> {
    check.is_inconclusive().then_some(&check.detail[..])
}

/// Returns true if the server rejects the check, because the token is missing or wrong.
pub(super) fn lacks_credentials(check: &CheckStatus) -> bool {
    matches!(check.http_status, Some(401 | 403))
}

/// Returns true if the answer is normal for a server that knows no leader.
fn reports_no_role(check: &CheckStatus) -> bool {
    let is_error_status = check.http_status >= Some(400);
    check.has_code(CheckCode::UnexpectedStatus)
        || (check.cause == Some(CheckCause::NoRole) && !is_error_status)
}

/// Returns how to fix a failed check with this code. `first_code` is the code of the first failed
/// check, if it differs from `code`.
fn fix_for_code(code: Option<CheckCode>, first_code: Option<CheckCode>, address: &str) -> String {
    match code {
        Some(CheckCode::ConnectTimeout)
            if matches!(
                first_code,
                Some(CheckCode::TlsTimeout | CheckCode::AnswerTimeout)
            ) =>
        {
            // A check that keeps its connection gets no answer from a dead host, either.
            format!(
                "At first, an open connection got no answer, and now {address} accepts none: either \
                 the host or its network is down, or the server hangs with a full accept queue."
            )
        }
        Some(CheckCode::ConnectFailed) => {
            format!("No process listens at {address}: start the server, or check its log.")
        }
        Some(CheckCode::ConnectTimeout) => format!(
            "There is no answer from {address}: check that the host is up, that no firewall \
             blocks the port, and that the server does not hang. A server that hangs stops \
             accepting connections when its queue is full."
        ),
        Some(CheckCode::TlsFailed) => {
            "Its last check shows why TLS fails: fix the certificate, or the `tls` settings of the \
             check."
                .to_owned()
        }
        Some(CheckCode::TlsTimeout) => format!(
            "It accepts connections but does not finish the TLS handshake: it hangs, or it does \
             not use TLS at {address}."
        ),
        Some(CheckCode::AnswerTimeout) => {
            "It accepts connections but does not answer: it hangs or is overloaded.".to_owned()
        }
        Some(CheckCode::UnexpectedStatus | CheckCode::UnexpectedAnswer) => {
            "Its answer differs from what its check expects: send it the same request manually."
                .to_owned()
        }
        // The server's checks pass, so it is DOWN for another reason.
        _ => "`lb explain SERVER` shows the reason.".to_owned(),
    }
}
