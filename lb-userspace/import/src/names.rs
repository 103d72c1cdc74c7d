//! Creates valid and unique names from the names in another load balancer's configuration.

use std::collections::{BTreeMap, BTreeSet};

use lb_config::{NAME_LENGTH_MAX, is_valid_name};

/// The names that are already in use for one kind of item, such as pools or the servers of a pool.
#[derive(Debug, Default)]
pub(super) struct Names {
    used: BTreeSet<String>,
    /// The last number that was added to each name.
    numbers: BTreeMap<String, usize>,
}

impl Names {
    /// Returns `proposed` as a valid name. Adds a number if it is in use.
    pub(super) fn reserve(&mut self, proposed: &str) -> String {
        let base = sanitize(proposed);
        let mut name = base.clone();
        while !self.used.insert(name.clone()) {
            let number = self.numbers.entry(base.clone()).or_insert(1);
            *number += 1;
            let number = format!("-{number}");
            let length_max = NAME_LENGTH_MAX - number.len();
            name = format!("{}{number}", &base[..base.len().min(length_max)]);
        }
        name
    }
}

fn sanitize(proposed: &str) -> String {
    if is_valid_name(proposed) {
        return proposed.to_owned();
    }
    let allowed = |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
    let characters = proposed.chars().map(|character| match allowed(character) {
        true => character,
        false => '-',
    });
    let name: String = characters.collect();
    let name = name.trim_start_matches(['-', '_', '.']);
    let name: String = name.chars().take(NAME_LENGTH_MAX).collect();
    match name.is_empty() {
        true => "unnamed".to_owned(),
        false => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_names_are_unique_and_valid() {
        let mut names = Names::default();
        assert_eq!(names.reserve("db"), "db");
        assert_eq!(names.reserve("db"), "db-2");
        assert_eq!(names.reserve("web:80"), "web-80");
        assert_eq!(names.reserve("é"), "unnamed");
        let long = "a".repeat(80);
        for _ in 0..12 {
            assert!(is_valid_name(&names.reserve(&long)));
        }
    }
}
