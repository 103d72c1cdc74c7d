//! Asks a server that speaks the protocol of a system what it really is.

use lb_config::System;
use lb_engine::CheckReport;
use lb_host::network::resolver::SystemResolver;
use toml::toml;

use super::list::named_by;
use crate::cli::init::approach::Approach;
use crate::cli::init::server_line::Resolved;

/// A path that no service has.
pub const UNKNOWN_PATH: &str = "/lb-expects-status-404";

/// Returns a more specific system with the same protocol, whose `open_port` a firewall hides.
pub(super) async fn hidden_system(
    approach: &Approach,
    server: &Resolved,
) -> Option<(&'static System, CheckReport)> {
    let is_variant = |system: &&System| {
        system.init.open_port.is_some() && system.check_type() == approach.system.check_type()
    };
    let system = System::all().iter().find(is_variant)?;
    let approach = Approach {
        system,
        ..approach.clone()
    };
    let report = approach.inspector(server).ok()?.check().await;
    (report.identity.cluster_size > Some(0)).then_some((system, report))
}

/// Returns true for a web server that answers any path with status 200, and so seems to lead.
pub(super) async fn answers_any_path(approach: &Approach, server: &Resolved) -> bool {
    for path in ["/replica", UNKNOWN_PATH] {
        let approach = approach.with("role", toml! { leader = path replica = false });
        if let Ok(inspector) = approach.inspector(server)
            && inspector.check().await.outcome != lb_engine::Outcome::Answered
        {
            return false;
        }
    }
    true
}

/// Returns the reason if the server runs in a mode for which `lb` is not suitable.
pub(super) async fn why_unsupported(approach: &Approach, server: &Resolved) -> Option<String> {
    for (pattern, reason) in approach.system.init.unsupported.clone() {
        let approach = approach.with("role", false);
        let approach = approach.with_check_keys(toml! { expect = { regex = pattern } });
        let outcome = approach.inspector(server).ok()?.check().await.outcome;
        if outcome.passed() && outcome != lb_engine::Outcome::LastResort {
            return Some(reason);
        }
    }
    None
}

/// Returns the leader that the server monitors, if it is a monitor.
pub(super) async fn monitored_leader(
    approach: &Approach,
    server: &Resolved,
    resolver: &SystemResolver,
) -> Result<Option<Resolved>, String> {
    let Some(request) = &approach.system.init.monitor else {
        return Ok(None);
    };
    match &named_by(approach, request, server).await[..] {
        [] => Ok(None),
        [leader] => Resolved::look_up(leader.clone(), resolver).await.map(Some),
        leaders => {
            let leaders: Vec<_> = leaders
                .iter()
                .map(|line| line.address.to_string())
                .collect();
            Err(format!(
                "it monitors several clusters; name one of {}",
                leaders.join(", ")
            ))
        }
    }
}
