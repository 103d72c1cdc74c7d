//! Writes the table for `docs/guides/failover.md`.

use lb_config::Service;

use super::{Cause, Fate, When, describe};

/// The causes of each line, and examples of them.
#[rustfmt::skip]
pub(super) const LINES: &[(&[Cause], &str)] = &[
    (&[Cause::NotLeader], "another server has the writes; it says that it follows; it belongs to another cluster"),
    (&[Cause::CutOff], "for readers: it still claims to lead, or reports no role, after the election of another server"),
    (&[Cause::Refuses], "it has closed its listener, and finishes its work; its process has ended"),
    (&[Cause::TurnsAway], "it is full, or rejects the login of the checks"),
    (&[Cause::Unchecked], "for writers: no server has admitted a check for `check.unchecked_timeout`"),
    (&[Cause::Silent], "a timeout or no route, at the port for clients"),
    (&[Cause::SilentInRaft], "the same with `evidence = \"raft\"`, as in etcd, whose clients hold short leases"),
    (&[Cause::OverLimit, Cause::Lags], "it is over `max_lag` or Patroni's limit, and another replica gets the reads"),
    (&[Cause::Lags], "the same, but the leader gets the reads"),
    (&[Cause::Disconnected], "its replication is stopped or disconnected; a Raft node without a leader is only the last resort"),
    (&[Cause::Unfit], "it shuts down, or is cut off from its cluster; only its separate check port fails"),
    (&[Cause::Unsuited], "a replica was promoted, or fails the `replica` test; a better server is back"),
    (&[Cause::LostItsLeader], "with `route = \"leader-first\"`: it is a former leader, and its successor fails"),
    (&[Cause::Removed(Service::DRAIN_TIMEOUT)], "`lb drain`, `lb pause --drain`, a reload"),
    (&[Cause::Other], "it has failed a single check, or has the weight 0"),
];

/// Returns the table of open connections, in Markdown.
#[must_use]
pub fn table_of_open_connections() -> String {
    let mut text =
        "| row | the server | for example | its connections | if no other server can take them |\n\
        |---|---|---|---|---|\n"
            .to_owned();
    for (causes, example) in LINES {
        let Fate { row, when, .. } = causes[0].default_fate();
        let fate = describe(causes.iter().map(|cause| cause.default_fate()));
        let alone = match when {
            When::Always => "the same",
            When::WithSuccessor => "stay",
        };
        let (number, cause) = (row as u8, row.cause());
        text += &format!("| {number} | {cause} | {example} | {fate} | {alone} |\n");
    }
    text
}
