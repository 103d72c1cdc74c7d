//! Finds values in the labels of metrics, such as the role in `raft_state{state="leader"} 1`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::{Regex, escape};

use super::fields::Place;
use super::vocabulary::PEER_METRIC;

/// The ends of the names of counters and histograms, whose value is only 1 by chance.
const COUNTER_SUFFIXES: [&str; 4] = ["_total", "_count", "_sum", "_bucket"];

static SERIES: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r"(?m)^([A-Za-z_:][A-Za-z0-9_:]*)\{([^}\n]*)\}[ \t]+(\S+)";
    Regex::new(pattern).expect("the pattern is valid")
});
static LABEL: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"([A-Za-z_][A-Za-z0-9_]*)="([^"]+)""#).expect("the pattern is valid")
});

/// Returns the labels of each metric that shows a state: one series has the value 1, and all others 0.
pub(super) fn find(text: &str) -> Vec<(Place, String)> {
    let mut selected = BTreeMap::new();
    let mut are_no_states = BTreeSet::new();
    for series in SERIES.captures_iter(text) {
        let (_, [metric, labels, value]) = series.extract();
        let is_state = match value.parse::<f64>() {
            Ok(0.0) => true,
            Ok(1.0) => selected.insert(metric, labels).is_none(),
            _ => false,
        };
        if !is_state {
            are_no_states.insert(metric);
        }
    }
    let mut values = Vec::new();
    for (metric, labels) in selected {
        let is_counter = COUNTER_SUFFIXES.iter().any(|end| metric.ends_with(end));
        if is_counter || are_no_states.contains(metric) || PEER_METRIC.contains(metric) {
            continue;
        }
        for pair in LABEL.captures_iter(labels) {
            let (_, [label, value]) = pair.extract();
            let (metric, label) = (metric.to_owned(), label.to_owned());
            values.push((Place::Label { metric, label }, value.to_owned()));
        }
    }
    values
}

/// Returns a regular expression for a series with the value 1. Its only group is the label's value,
/// which must match `value`.
pub(super) fn regex(metric: &str, label: &str, value: &str) -> String {
    let (metric, label) = (escape(metric), escape(label));
    format!(r#"(?m)^{metric}\{{[^}}]*\b{label}="({value})"[^}}]*\}}[ \t]+1(?:\.0*)?(?:\s|$)"#)
}
