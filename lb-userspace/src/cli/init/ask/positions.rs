//! Asks the nodes for what `--fresh-reads` needs.

use futures_util::future::join_all;
use lb_config::Endpoint;
use lb_engine::Role;
use toml::Table;

use super::Survey;

/// The leader, or a replica.
pub struct FreshNode {
    pub address: Endpoint,
    pub has_position: bool,
    /// True if it serves one connection at a time.
    pub is_sequential: bool,
}

/// Checks each server with these keys of `role`. Returns those that have a role.
pub async fn positions(survey: &Survey, role: &Table) -> Vec<FreshNode> {
    // A wrong login could lock the account.
    if survey.contact.needs_login() {
        return Vec::new();
    }
    let approach = &survey.contact.approach.with("role", role.clone());
    let servers = survey.members.resolved().into_iter();
    let checks = servers.map(|server| async move {
        let inspector = approach.inspector(&server).ok()?;
        let report = inspector.check().await.role;
        let report = report.filter(|it| matches!(it.role, Role::Leader | Role::Replica))?;
        Some(FreshNode {
            address: server.line.address,
            has_position: report.applied.is_some(),
            is_sequential: inspector.is_blocked_by_silent_client().await,
        })
    });
    join_all(checks).await.into_iter().flatten().collect()
}
