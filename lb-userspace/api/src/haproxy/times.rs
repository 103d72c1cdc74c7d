//! HAProxy's columns for the times of requests.

use crate::RequestSummary;

/// Returns `ctime` and `rtime` for the requests at these `servers`, and `ttime` for those in `whole`.
pub(super) fn cells(
    servers: &[&RequestSummary],
    whole: &[&RequestSummary],
) -> [(&'static str, String); 3] {
    let answer_ms = |it: &RequestSummary| it.answer.map_or(0.0, |times| times.mean_ms);
    [
        ("ctime", mean(servers, |it| it.connect_ms)),
        ("rtime", mean(servers, |it| answer_ms(it) - it.connect_ms)),
        ("ttime", mean(whole, answer_ms)),
    ]
}

/// Returns the mean of all requests in whole milliseconds, or 0 if there are none.
fn mean(parts: &[&RequestSummary], mean_ms: impl Fn(&RequestSummary) -> f64) -> String {
    let requests: u64 = parts.iter().map(|it| it.requests).sum();
    let sum: f64 = parts
        .iter()
        .map(|it| mean_ms(it) * it.requests as f64)
        .sum();
    ((sum / requests.max(1) as f64).round() as u64).to_string()
}
