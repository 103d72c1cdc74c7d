//! Adds a hint to the result of a plain check if the server seems to expect TLS.

use lb_config::CheckKind;
use lb_engine::Outcome;

use super::check::CheckResult;

/// First bytes of a TLS alert: its content type, and the first byte of the version.
const TLS_ALERT: &[u8] = &[21, 3];

/// If the server uses TLS or may use it, extends the description with a hint that names the setting
/// for TLS. `answer_start` is the start of the server's answer.
pub fn add_tls_hint(
    kind: &CheckKind,
    (outcome, detail): CheckResult,
    answer_start: &[u8],
) -> CheckResult {
    let (key, sends_request) = match kind {
        CheckKind::Http { .. } => ("`type = \"https\"`", true),
        CheckKind::Grpc { .. } => ("`tls = true`", true),
        CheckKind::Tcp { send, .. } => ("`tls = true`", !send.is_empty()),
        CheckKind::Query { protocol, .. } => ("`tls = true`", !protocol.negotiates_tls()),
    };
    let detail = match outcome {
        _ if answer_start.starts_with(TLS_ALERT) => format!("it uses TLS: set {key}"),
        Outcome::Closed if sends_request => format!("{detail}: if it uses TLS, set {key}"),
        _ => detail,
    };
    (outcome, detail)
}
