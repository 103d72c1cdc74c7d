//! The three tiers: how often a test runs. Each tier includes those before it.

use clap::ValueEnum;

use super::suite::{Suite, modules};

/// The name of the modules whose tests only run in [`Tier::All`], or with the name of their suite.
pub const EXTENDED_MODULE: &str = "extended";

/// The tests for one occasion. The doc comments are shown to the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Tier {
    /// the default: each feature, without third-party programs
    Quick,
    /// for each change: also real servers, the packages, the upgrade and the simulator
    Ci,
    /// before a release: also long runs, virtual machines, containers and benchmarks
    All,
}

impl Tier {
    /// Returns the first tier that has tests of `suite`.
    pub fn of_suite(suite: Suite) -> Self {
        match suite {
            Suite::Unit | Suite::Lab => Self::Quick,
            Suite::Variants
            | Suite::Endurance
            | Suite::Servers
            | Suite::Tools
            | Suite::Package
            | Suite::Upgrade => Self::Ci,
            Suite::OldUpgrades
            | Suite::Acceptance
            | Suite::Newcomer
            | Suite::Versions
            | Suite::DEngine
            | Suite::RaftPrograms
            | Suite::Ansible
            | Suite::Containers
            | Suite::Bench
            | Suite::OldestKernel
            | Suite::Drivers
            | Suite::Kernels
            | Suite::Arm64 => Self::All,
        }
    }

    /// Returns the first tier that has the test `name` of `suite`.
    pub fn of_test(suite: Suite, name: &str) -> Self {
        match modules(name).any(|module| module == EXTENDED_MODULE) {
            true => Self::All,
            false => Self::of_suite(suite),
        }
    }

    /// Returns the tiers, from the smallest to the largest.
    pub fn all() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied()
    }
}
