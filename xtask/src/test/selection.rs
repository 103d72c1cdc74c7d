//! The tests that the arguments of `cargo xtask test` select.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use clap::ValueEnum as _;

use super::suite::Suite;
use super::tier::Tier;

/// Tiers and suites, and optionally a filter for their tests.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// The tests that each of these tiers adds to the tier before it.
    tiers: BTreeSet<Tier>,
    /// All tests of these suites.
    whole_suites: BTreeSet<Suite>,
    /// Only tests with this text in their name are run.
    pub filter: Option<String>,
}

impl Selection {
    /// Parses names of tiers and suites. Any other word is a filter, which alone applies to all
    /// tiers. With `only_additions`, a tier does not include those before it.
    pub fn parse(words: &[String], only_additions: bool) -> Result<Self> {
        let mut selection = Self::default();
        for word in words {
            if let Ok(tier) = Tier::from_str(word, false) {
                let is_included = |other: &Tier| *other == tier || *other < tier && !only_additions;
                selection.tiers.extend(Tier::all().filter(is_included));
            } else if let Ok(suite) = Suite::from_str(word, false) {
                selection.whole_suites.insert(suite);
            } else if let Some(first) = selection.filter.replace(word.clone()) {
                bail!(
                    "neither `{first}` nor `{word}` is a tier or a suite; pass at most one filter"
                );
            }
        }
        ensure!(
            !only_additions || !selection.tiers.is_empty(),
            "--only needs a tier; for example: cargo xtask test ci --only"
        );
        if selection.tiers.is_empty() && selection.whole_suites.is_empty() {
            match selection.filter {
                None => selection.tiers = [Tier::Quick].into(),
                Some(_) => selection.tiers = Tier::all().collect(),
            }
        }
        Ok(selection)
    }

    /// Returns the selection of one suite.
    pub fn of_suite(suite: Suite) -> Self {
        Self {
            whole_suites: [suite].into(),
            ..Self::default()
        }
    }

    /// Returns true if the tests of `suite` are selected, apart from the filter and from the modules
    /// `extended`.
    pub fn has_suite(&self, suite: Suite) -> bool {
        // These suites cannot filter their tests, and would boot their machines for half an hour.
        let is_filtered_out = suite.repeats_tests() && self.filter.is_some();
        self.whole_suites.contains(&suite)
            || self.tiers.contains(&Tier::of_suite(suite)) && !is_filtered_out
    }

    /// Returns true if the test `name` of `suite` is selected.
    pub fn has_test(&self, suite: Suite, name: &str) -> bool {
        let has_tier = self.tiers.contains(&Tier::of_test(suite, name));
        let matches = name.contains(self.filter.as_deref().unwrap_or_default());
        (has_tier || self.whole_suites.contains(&suite)) && matches
    }

    /// Returns true if no test outside of [`Tier::Quick`] is selected.
    pub fn is_quick(&self) -> bool {
        let of_suites = self.whole_suites.iter().map(|&suite| Tier::of_suite(suite));
        let mut tiers = of_suites.chain(self.tiers.iter().copied());
        tiers.all(|tier| tier == Tier::Quick)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test of each tier, and one more of the last tier, whose suite also has tests in CI.
    const TESTS: [&str; 4] = [
        "queue::waits",
        "pair::servers::keepalived::moves",
        "pair::servers::keepalived::extended::moves",
        "other_kernels::oldest_kernel::works",
    ];

    fn parse(line: &str) -> Result<Selection> {
        let words = line.split_whitespace().filter(|word| *word != "--only");
        let words: Vec<String> = words.map(str::to_owned).collect();
        Selection::parse(&words, line.contains("--only"))
    }

    /// Returns the indexes of the selected [`TESTS`].
    fn selected(line: &str) -> Vec<usize> {
        let selection = parse(line).unwrap();
        let is_selected = |name| selection.has_test(Suite::of_lab_test(name), name);
        (0..4).filter(|&index| is_selected(TESTS[index])).collect()
    }

    #[test]
    fn a_tier_includes_those_before_it() {
        assert_eq!(selected(""), [0]);
        assert_eq!(selected("quick"), [0]);
        assert_eq!(selected("ci"), [0, 1]);
        assert_eq!(selected("all"), [0, 1, 2, 3]);
        assert!(Suite::all().all(|suite| parse("all").unwrap().has_suite(suite)));
    }

    #[test]
    fn the_additions_of_the_tiers_have_each_test_once() {
        assert_eq!(selected("quick --only"), [0]);
        assert_eq!(selected("ci --only"), [1]);
        assert_eq!(selected("all --only"), [2, 3]);
        assert!(parse("servers --only").is_err());
    }

    #[test]
    fn the_name_of_a_suite_selects_all_its_tests() {
        assert_eq!(selected("servers"), [1, 2]);
        assert_eq!(selected("lab oldest-kernel"), [0, 3]);
        let names = "unit lab variants endurance acceptance upgrade package servers tools versions \
            d-engine raft-programs ansible containers bench old-upgrades oldest-kernel drivers kernels arm64";
        let selection = parse(names).unwrap();
        assert!(selection.filter.is_none() && selection.whole_suites.len() == 20);
    }

    #[test]
    fn any_other_word_is_a_filter() {
        assert_eq!(selected("moves"), [1, 2]);
        assert_eq!(selected("ci moves"), [1]);
        assert_eq!(selected("lab moves"), [0; 0]);
        for line in ["kernel", "all kernel"] {
            let selection = parse(line).unwrap();
            assert!(!selection.has_suite(Suite::Kernels) && !selection.has_suite(Suite::Arm64));
        }
        assert!(parse("queue pair").is_err());
    }
}
