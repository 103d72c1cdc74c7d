//! Paths of the API, and their timeouts. The comment on each path begins with the type of its
//! response, and names the type of its request. The manual is generated from these comments.

use std::time::Duration;

/// [`Status`](super::Status).
pub const STATUS: &str = "/v1/status";
/// [`Stats`](super::Stats).
pub const STATS: &str = "/v1/stats";
/// [`Flows`](super::Flows); the query is a [`FlowFilter`](super::FlowFilter).
pub const FLOWS: &str = "/v1/flows";
/// [`Events`](super::Events); the query is an [`EventFilter`](super::EventFilter).
pub const EVENTS: &str = "/v1/events";
/// [`Trace`](super::Trace); the query is a [`TraceQuery`](super::TraceQuery).
pub const TRACE: &str = "/v1/trace";
/// [`OpenWork`](super::OpenWork); the query is a [`SessionQuery`](super::SessionQuery).
pub const SESSIONS: &str = "/v1/sessions";
/// [`ReloadResponse`](super::ReloadResponse).
pub const RELOAD: &str = "/v1/reload";
/// [`ChangeResponse`](super::ChangeResponse); the body is a
/// [`ChangeRequest`](super::ChangeRequest).
pub const OVERRIDES: &str = "/v1/overrides";
/// [`AcceptResponse`](super::AcceptResponse). The body is an
/// [`AcceptRequest`](super::AcceptRequest).
pub const ACCEPT: &str = "/v1/accept";
/// [`PauseResponse`](super::PauseResponse); the body is a [`PauseRequest`](super::PauseRequest).
pub const PAUSE: &str = "/v1/pause";
/// [`PauseResponse`](super::PauseResponse); the body is a [`ResumeRequest`](super::ResumeRequest).
pub const RESUME: &str = "/v1/resume";
/// [`ResetResponse`](super::ResetResponse); the body is a [`ResetRequest`](super::ResetRequest).
pub const RESET: &str = "/v1/reset";
/// [`ForgetRequest`](super::ForgetRequest); the body is a [`ForgetRequest`](super::ForgetRequest).
pub const FORGET: &str = "/v1/forget";
/// [`RebalanceResponse`](super::RebalanceResponse); the body is a
/// [`RebalanceRequest`](super::RebalanceRequest).
pub const REBALANCE: &str = "/v1/rebalance";
/// Paths for GET, which change nothing.
pub const GET_PATHS: [&str; 6] = [STATUS, STATS, FLOWS, EVENTS, TRACE, SESSIONS];
/// Paths for POST.
pub const POST_PATHS: [&str; 8] = [
    RELOAD, OVERRIDES, ACCEPT, PAUSE, RESUME, RESET, FORGET, REBALANCE,
];

/// Returns the time that the agent has for an answer. If it takes longer, its main loop is stuck.
/// Reading a large configuration, loading a BPF program and searching a full connection table can
/// take a while.
pub fn response_timeout(path: &str) -> Duration {
    let path = path.split('?').next().unwrap_or_default();
    Duration::from_secs(match path {
        RELOAD | OVERRIDES | TRACE | FLOWS | RESET | REBALANCE | SESSIONS => 30,
        _ => 4,
    })
}
