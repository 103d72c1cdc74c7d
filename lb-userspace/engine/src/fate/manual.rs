//! Writes the table for `docs/guides/failover.md`.

use lb_config::Service;

use super::{Cause, Fate, When, describe};

/// The usual causes of each row, and examples of them.
#[rustfmt::skip]
pub(super) const ROWS: &[(&[Cause], &str)] = &[
    (&[Cause::NotLeader], "another server has the writes; it says that it follows; it belongs to another cluster"),
    (&[Cause::Refuses], "it has closed its listener; its process has ended"),
    (&[Cause::TurnsAway], "it is full, or rejects the login of the checks"),
    (&[Cause::Silent], "a timeout or no route, at the port for clients"),
    (&[Cause::Lags, Cause::Disconnected], "it is over `max_lag` or Patroni's limit; its replication has stopped; it is a Raft node without a leader"),
    (&[Cause::Unfit], "it shuts down, or is cut off from its cluster; only its separate check port fails"),
    (&[Cause::Unsuited], "a replica was promoted, or fails the `replica` test; a better server is back"),
    (&[Cause::Removed(Service::DRAIN_TIMEOUT)], "`lb drain`, `lb pause --drain`, a reload"),
    (&[Cause::Other], "it has failed a single check, or has the weight 0"),
];

/// The causes that differ from their row, each with the start of its sentence.
#[rustfmt::skip]
pub(super) const EXCEPTIONS: &[(Cause, &str)] = &[
    (Cause::CutOff, "after the election of another server, the readers of one that still claims to lead, or reports no role,"),
    (Cause::Unchecked, "if no server has admitted a check for `check.unchecked_timeout`, the writers"),
    (Cause::SilentInRaft, "with `evidence = \"raft\"`, as in etcd, whose clients hold short leases, the connections"),
    (Cause::OverLimit, "if the replica is over the limit, and another replica gets the reads, the connections already"),
    (Cause::LostItsLeader, "with `route = \"leader-first\"`, the connections to a former leader whose successor fails"),
];

/// Returns the table of open connections and its exceptions, in Markdown.
#[must_use]
pub fn table_of_open_connections() -> String {
    let mut text =
        "| row | the server | for example | its connections | only if another server can take them |\n\
        |---|---|---|---|---|\n"
            .to_owned();
    let mut exceptions = String::new();
    for (causes, example) in ROWS {
        let Fate { row, when, .. } = causes[0].default_fate();
        let fate = describe(causes.iter().map(|cause| cause.default_fate()));
        let needs_successor = match when {
            When::Always => "|",
            When::WithSuccessor => "yes |",
        };
        let (number, cause) = (row as u8, row.cause());
        text += &format!("| {number} | {cause} | {example} | {fate} | {needs_successor}\n");

        for (cause, start) in EXCEPTIONS {
            let exception = cause.default_fate();
            if exception.row != row {
                continue;
            }
            let condition = match exception.when {
                same if same == when => "",
                When::Always => ", even without another server",
                When::WithSuccessor => ", if another server can take them",
            };
            let fate = exception.describe();
            exceptions += &format!("- **Row {number}**: {start} {fate}{condition}.\n");
        }
    }
    format!("{text}\nExceptions:\n{exceptions}")
}
