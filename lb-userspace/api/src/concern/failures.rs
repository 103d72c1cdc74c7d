//! Messages about services and servers whose requests fail.

use super::{Concern, important_concern, join_names, urgent_concern};
use crate::{LastMinute, RequestSummary, ServiceStatus};

const SERVER_ERRORS: &str = "guides/troubleshooting.md#a-server-answers-500";
const OWN_ERRORS: &str = "guides/troubleshooting.md#requests-get-502-503-or-504";

/// Returns a problem if the clients of `service` get many failures. Otherwise, returns a warning for
/// each server that has many.
pub(super) fn failing_requests(service: &ServiceStatus) -> Vec<Concern> {
    let (Some(LastMinute { all, servers, .. }), name) = (&service.last_minute, &service.name)
    else {
        return Vec::new();
    };
    let failing = servers.iter().filter(|it| it.all.is_failing);
    if !all.is_failing {
        let warnings = failing.map(|it| {
            let server = format!("{}/{}", service.pool, it.server);
            let what = format!("{server} fails for {name}: {}.", it.all.describe_failures());
            let (fix, manual) = advise(&it.all, it.server.as_str());
            important_concern(what, fix, manual)
        });
        return warnings.collect();
    }
    // A server can still count as failing, while lb now answers because it has none.
    let usual = all.usual_failure.as_deref().unwrap_or_default();
    let failing = failing.filter(|_| !usual.starts_with("503 "));
    let failing = Vec::from_iter(failing.map(|it| it.server.as_str()));
    let (place, servers) = match failing.is_empty() {
        true => (String::new(), "the servers".to_owned()),
        false => (
            format!(" at {}", join_names(&failing)),
            join_names(&failing),
        ),
    };
    let what = format!("{name} fails{place}: {}.", all.describe_failures());
    let (fix, manual) = advise(all, &servers);
    vec![urgent_concern(what, fix, manual)]
}

/// Returns the fix for the usual failure, and its section of the manual.
fn advise(requests: &RequestSummary, servers: &str) -> (String, &'static str) {
    let usual = requests.usual_failure.as_deref().unwrap_or_default();
    let fix = match usual.split_once(' ') {
        None => {
            let fix = format!("This status does not come from lb: see the log of {servers}.");
            return (fix, SERVER_ERRORS);
        }
        Some((_, "destination_unavailable")) => {
            "lb has found no server for them in time. `lb events` shows why.".to_owned()
        }
        Some((_, "connection_limit_reached")) => {
            "They have met a limit of lb, which the body of the answer names.".to_owned()
        }
        Some((_, "http_response_timeout")) => {
            format!("No answer has come in time: check the load of {servers}.")
        }
        Some((_, error))
            if error == "connection_terminated" || usual == RequestSummary::NO_ANSWER =>
        {
            format!("They have ended without an answer: see the log of {servers}.")
        }
        Some(_) => "lb sends this status itself, and the body of the answer says why.".to_owned(),
    };
    (fix, OWN_ERRORS)
}
