//! The tests that the arguments of `cargo xtask test` select.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use clap::ValueEnum as _;

use super::suite::{self, Suite};

/// The word for all suites.
const ALL: &str = "all";

/// Suites, and optionally a filter for their tests.
#[derive(Debug, PartialEq, Eq)]
pub struct Selection {
    pub suites: BTreeSet<Suite>,
    /// Only tests with this text in their name are run.
    pub filter: Option<String>,
}

impl Selection {
    /// Parses names of suites. Any other word is a filter. Without a suite, the filter applies to
    /// all suites except `kernels` and `arm64`, which run tests of the lab a second time.
    pub fn parse(words: &[String]) -> Result<Self> {
        let (mut suites, mut filter) = (BTreeSet::new(), None);
        for word in words {
            if word == ALL {
                suites.extend(Suite::all());
            } else if let Ok(suite) = Suite::from_str(word, false) {
                suites.insert(suite);
            } else if let Some(first) = filter.replace(word.clone()) {
                bail!("neither `{first}` nor `{word}` is a suite; pass at most one filter");
            }
        }
        match (suites.is_empty(), &filter) {
            (true, None) => suites.extend(suite::DEFAULT),
            (true, Some(_)) => suites.extend(Suite::all().filter(|suite| !suite.repeats_tests())),
            (false, _) => {}
        }
        Ok(Self { suites, filter })
    }

    /// Returns true if the test `name` of `tests/it` is selected.
    pub fn has_lab_test(&self, name: &str) -> bool {
        self.suites.contains(&Suite::of_lab_test(name)) && self.matches(name)
    }

    /// Returns true if there is no filter, or if `name` contains it.
    pub fn matches(&self, name: &str) -> bool {
        name.contains(self.filter.as_deref().unwrap_or_default())
    }

    /// Returns the suites that are not selected.
    pub fn other_suites(&self) -> impl Iterator<Item = Suite> {
        Suite::all().filter(|suite| !self.suites.contains(suite))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Selection> {
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        Selection::parse(&words)
    }

    #[test]
    fn suites_are_selected_by_their_names() {
        let suites = |line| Vec::from_iter(parse(line).unwrap().suites);
        assert_eq!(suites(""), suite::DEFAULT);
        assert_eq!(suites("kernels"), [Suite::Kernels]);
        assert_eq!(suites("package upgrade"), [Suite::Upgrade, Suite::Package]);
        assert_eq!(parse("all").unwrap().other_suites().count(), 0);
    }

    #[test]
    fn any_other_word_is_a_filter() {
        for filter in ["kernel", "oldest::", "oldest::the_agent"] {
            let selection = parse(filter).unwrap();
            assert!(selection.has_lab_test("other_kernels::oldest::the_agent_works"));
            assert!(!selection.has_lab_test("queue::clients_wait"));
            assert!(selection.other_suites().eq([Suite::Kernels, Suite::Arm64]));
        }
        assert!(parse("queue pair").is_err());
    }

    #[test]
    fn a_filter_can_be_limited_to_suites() {
        let selection = parse("lab pair").unwrap();
        assert!(selection.has_lab_test("pair::replication::a_handover"));
        assert!(!selection.has_lab_test("pair::keepalived::the_vip_moves"));
    }
}
