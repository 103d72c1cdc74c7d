//! Finds the issuers of a certificate among those of the same file, and the dates that limit them.

use std::time::SystemTime;

use lb_config::FileReference;

use crate::Warning;
use crate::certificate::Summary;

/// The maximum number of certificates in a path. CAs that have signed each other form a cycle.
const DEPTH_MAX: usize = 8;

/// Returns each path from `all[first]` through its issuers, as indexes of `all`. There is at least one.
pub(crate) fn list_paths(all: &[Summary], first: usize) -> Vec<Vec<usize>> {
    let (mut open, mut complete) = (vec![vec![first]], Vec::new());
    while let Some(path) = open.pop() {
        let last = &all[path[path.len() - 1]];
        let is_issuer = |index: &usize| {
            let other = &all[*index];
            !last.is_self_signed
                && path.len() < DEPTH_MAX
                && other.subject_text == last.signed.issuer_text
                && path.iter().all(|&it| !all[it].is_same_ca(other))
                && last.signed.is_by(other)
        };
        let count = open.len();
        let issuers = (0..all.len()).filter(is_issuer);
        open.extend(issuers.map(|issuer| [&path[..], &[issuer]].concat()));
        if open.len() == count {
            complete.push(path);
        }
    }
    complete
}

/// Returns the path from the first certificate that is valid for the longest time from now.
pub(crate) fn select_path(all: &[Summary]) -> Vec<&Summary> {
    let now = SystemTime::now();
    let paths = list_paths(all, 0).into_iter();
    let paths = paths.map(|path| Vec::from_iter(path.into_iter().map(|index| &all[index])));
    let best = paths.max_by_key(|path| {
        let periods = path.iter().map(|it| it.validity);
        let end = periods.clone().map(|it| it.not_after).min();
        (periods.into_iter().all(|it| it.contains(now)), end)
    });
    best.unwrap_or_default()
}

/// Returns the CAs without those that a certificate with the same name and key and a later end replaces.
pub(crate) fn list_current(all: &[Summary]) -> impl Iterator<Item = &Summary> + Clone {
    all.iter().filter(|own| {
        !all.iter().any(|other| {
            other.is_same_ca(own)
                && other.validity.not_after > own.validity.not_after
                && other.validity.not_before <= own.validity.not_after.max(SystemTime::now())
        })
    })
}

/// Returns a warning for each trusted certificate that is not valid, or expires soon. `effect` says what
/// happens outside of its period.
pub(crate) fn warn_about_dates(
    file: &FileReference,
    all: &[Summary],
    effect: &str,
) -> Vec<Warning> {
    let warnings = list_current(all).filter_map(|it| {
        let (name, state) = (&it.subject_text, it.validity.describe_problem()?);
        let what = format!("has the certificate {name}, which {state}");
        let fix = format!("{effect}, so replace or remove it");
        Some(Warning::soon(file, &what, &fix))
    });
    warnings.collect()
}
