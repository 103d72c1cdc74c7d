//! Asks the nodes for the position that `--fresh-reads` needs.

use futures_util::future::join_all;
use lb_config::Endpoint;
use lb_engine::Role;
use toml::Table;

use super::Survey;

/// Checks each server with these keys of `role`. Returns the leader and the replicas, each with true if
/// it has reported a position.
pub async fn positions(survey: &Survey, role: &Table) -> Vec<(Endpoint, bool)> {
    // A wrong login could lock the account.
    if survey.contact.needs_login() {
        return Vec::new();
    }
    let approach = &survey.contact.approach.with("role", role.clone());
    let servers = survey.members.resolved().into_iter();
    let checks = servers.map(|server| async move {
        let report = approach.inspector(&server).ok()?.check().await.role?;
        matches!(report.role, Role::Leader | Role::Replica)
            .then(|| (server.line.address, report.applied.is_some()))
    });
    join_all(checks).await.into_iter().flatten().collect()
}
