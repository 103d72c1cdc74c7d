//! The named suites. Each test belongs to exactly one suite, and a suite installs only what its own
//! tests need.

use clap::ValueEnum;

use super::further_cases::FURTHER_CASES;

/// A group of tests with the same requirements. The doc comments are shown to the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Suite {
    /// the tests that need neither root nor the lab, including those of the proxy
    Unit,
    /// the lab tests that need no third-party server
    Lab,
    /// further cases of the features in `lab`: the proxy, the other hooks and address family, longer scenarios
    Variants,
    /// long runs: chaos, a million connections, a hundred kills, random packets, the program for arm64
    Endurance,
    /// the installed package in a virtual machine with Debian's kernel and systemd
    Acceptance,
    /// the upgrade from the last release
    Upgrade,
    /// the upgrades from the releases before the last one
    OldUpgrades,
    /// the Debian package, the RPM, the tarball and the systemd units
    Package,
    /// the examples with real databases, keepalived and BIRD; comparisons with HAProxy and nginx
    Servers,
    /// the newest Patroni, PostgreSQL and Redis, and MySQL 5.7
    Versions,
    /// the example with the real d-engine
    DEngine,
    /// the web page in Chromium, Prometheus, HAProxy's monitoring tools, Kubernetes schemas, Helm, ansible-lint, Taplo, herd7, cargo-deny, actionlint
    Tools,
    /// the Ansible roles, on three Debian systems with systemd
    Ansible,
    /// the Helm chart, the manifests and the Compose examples, in real Kubernetes and Docker
    Containers,
    /// a short run of each benchmark
    Bench,
    /// packet capture and the host's own clients, on Debian's oldest kernel
    OldestKernel,
    /// each hook on Debian's kernels; up to ten minutes for each kernel
    Kernels,
    /// the packages for arm64, on Debian's kernels with 4 and 16 KiB pages in an emulator
    Arm64,
}

/// The suites of `cargo xtask test` without arguments.
pub const DEFAULT: [Suite; 2] = [Suite::Unit, Suite::Lab];

/// The name of the modules with the tests of [`Suite::Endurance`]. Outside of `tests/it`, these
/// tests also have `#[ignore]`, so that a plain `cargo test` is quick.
pub const ENDURANCE_MODULE: &str = "endurance::";

/// The name of the modules in `tests/it` with the tests of [`Suite::Variants`].
const VARIANTS_MODULE: &str = "::variants::";

/// Prefixes of the names of the tests in `tests/it`. The first match decides. A test without a match
/// belongs to [`Suite::Lab`].
const PREFIXES: [(&str, Suite); 29] = [
    ("packaging::ansible::lint_", Suite::Tools),
    ("packaging::ansible::", Suite::Ansible),
    ("packaging::acceptance::", Suite::Acceptance),
    ("bench::", Suite::Bench),
    ("containers::", Suite::Containers),
    ("examples::one_host::", Suite::Lab),
    ("examples::raft::", Suite::Lab),
    ("examples::the_program_accepts_every_key", Suite::Package),
    ("examples::versions::", Suite::Versions),
    ("examples::d_engine::", Suite::DEngine),
    ("examples::", Suite::Servers),
    ("kernel::order::litmus::", Suite::Tools),
    ("kernel::order::", Suite::Endurance),
    ("other_kernels::oldest::", Suite::OldestKernel),
    ("packaging::helm::", Suite::Tools),
    ("packaging::kubernetes::manifests_", Suite::Tools),
    ("monitoring::prometheus::", Suite::Tools),
    ("monitoring::haproxy_tools::", Suite::Tools),
    ("packaging::install::", Suite::Package),
    ("packaging::repository::", Suite::Tools),
    ("packaging::rpm::", Suite::Package),
    ("packaging::schema::", Suite::Tools),
    ("monitoring::page::", Suite::Tools),
    ("pair::ecmp::", Suite::Servers),
    ("pair::keepalived::", Suite::Servers),
    ("pair::sessions::", Suite::Servers),
    (
        "packaging::released::an_upgrade_from_the_last_",
        Suite::Upgrade,
    ),
    ("packaging::released::", Suite::OldUpgrades),
    ("monitoring::show_stat::", Suite::Servers),
];

impl Suite {
    /// Returns the suite of a test in `tests/it`.
    pub fn of_lab_test(name: &str) -> Self {
        if name.contains(ENDURANCE_MODULE) {
            return Self::Endurance;
        }
        let found = PREFIXES.iter().find(|(prefix, _)| name.starts_with(prefix));
        let is_further_case = FURTHER_CASES.iter().any(|prefix| name.starts_with(prefix));
        match found.map_or(Self::Lab, |&(_, suite)| suite) {
            Self::Lab if is_further_case || name.contains(VARIANTS_MODULE) => Self::Variants,
            suite => suite,
        }
    }

    /// Returns all suites.
    pub fn all() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied()
    }

    /// Returns true if the suite has no tests of its own, but runs those of other suites in virtual
    /// machines.
    pub fn repeats_tests(self) -> bool {
        matches!(self, Self::Kernels | Self::Arm64)
    }

    /// Returns true if the output of the suite's tests is a result, and is printed even if they pass.
    pub fn prints_measurements(self) -> bool {
        self == Self::Bench
    }

    /// Returns how many processes with tests may run at the same time.
    pub fn jobs(self, cpus: usize) -> usize {
        match self {
            // These tests wait most of the time.
            Self::Lab | Self::Variants => 3 * cpus,
            Self::Unit => 2 * cpus + 1,
            Self::Endurance => cpus + 1,
            Self::Servers | Self::Versions | Self::DEngine => cpus,
            // Two systemds in one cgroup would each take the other's `lb.service` for their own.
            Self::Package => 1,
            // Each of these tests uses all CPUs.
            Self::Acceptance
            | Self::Tools
            | Self::Ansible
            | Self::Containers
            | Self::Upgrade
            | Self::OldUpgrades
            | Self::Bench
            | Self::OldestKernel
            | Self::Kernels
            | Self::Arm64 => 1,
        }
    }

    /// Returns the name on the command line.
    pub fn name(self) -> String {
        let value = self.to_possible_value().expect("no suite is hidden");
        value.get_name().to_owned()
    }

    /// Returns the command that runs the suite, and what the suite tests.
    pub fn usage(self) -> String {
        let value = self.to_possible_value().expect("no suite is hidden");
        let help = value.get_help().expect("each suite has a doc comment");
        format!("  cargo xtask test {:<14} {help}", value.get_name())
    }
}

/// Returns a prefix that matches none of the tests in `tests/it`. Then tests were renamed, and have
/// moved to a suite that does not install what they need.
pub fn unused_prefix(tests: &[String]) -> Option<&'static str> {
    all_prefixes().find(|prefix| !tests.iter().any(|test| test.starts_with(prefix)))
}

fn all_prefixes() -> impl Iterator<Item = &'static str> {
    let prefixes = PREFIXES.iter().map(|&(prefix, _)| prefix);
    prefixes.chain(FURTHER_CASES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_prefix_is_hidden_by_an_earlier_one() {
        for (prefix, suite) in PREFIXES {
            assert_eq!(Suite::of_lab_test(prefix), suite, "{prefix}");
        }
        for prefix in FURTHER_CASES {
            assert_eq!(Suite::of_lab_test(prefix), Suite::Variants, "{prefix}");
        }
    }

    #[test]
    fn a_new_test_runs_by_default() {
        assert!(DEFAULT.contains(&Suite::of_lab_test("new::test")));
    }

    #[test]
    fn the_module_endurance_can_be_at_any_depth() {
        for name in ["leader::endurance::x", "pair::replication::endurance::x"] {
            assert_eq!(Suite::of_lab_test(name), Suite::Endurance);
        }
    }

    #[test]
    fn a_variant_of_a_test_outside_of_the_lab_stays_in_the_suite_of_that_test() {
        for (name, suite) in [
            ("leader::x::variants::proxy", Suite::Variants),
            ("leader::endurance::x::variants::proxy", Suite::Endurance),
            ("examples::x::variants::proxy", Suite::Servers),
        ] {
            assert_eq!(Suite::of_lab_test(name), suite);
        }
    }

    #[test]
    fn a_prefix_without_a_test_is_found() {
        let mut tests: Vec<_> = all_prefixes().map(|prefix| format!("{prefix}x")).collect();
        assert_eq!(unused_prefix(&tests), None);
        tests.remove(0);
        assert_eq!(unused_prefix(&tests), Some(PREFIXES[0].0));
    }
}
