//! The named suites. Each test belongs to exactly one suite, and a suite installs only what its own
//! tests need.

use clap::ValueEnum;

use super::tier::EXTENDED_MODULE;

/// All network namespaces share the kernel's table of neighbours, which has 1,024 entries by default.
/// A lab with six hosts needs up to 30.
const LABS_MAX: usize = 24;

/// A group of tests with the same requirements. The suites start in this order. The doc comments are
/// shown to the user.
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
    /// the examples with real databases, keepalived and BIRD; comparisons with HAProxy and nginx
    #[value(alias = "examples")]
    Servers,
    /// the web page in Chromium, Prometheus, HAProxy's monitoring tools, Kubernetes schemas, Helm, ansible-lint, Taplo, herd7, cargo-deny, actionlint, the links of the book
    Tools,
    /// the Debian package, the RPM, the tarball and the systemd units
    Package,
    /// the upgrade from the last release
    Upgrade,
    /// the upgrades from the releases before the last one
    OldUpgrades,
    /// the installed package in a virtual machine with Debian's kernel and systemd
    Acceptance,
    /// the tour in a clean Debian 13: as a user with sudo, as root, and as root without capabilities
    Newcomer,
    /// the newest Patroni, PostgreSQL and Redis, and MySQL 5.7
    Versions,
    /// the example with the real d-engine
    DEngine,
    /// SeaweedFS and a service on hashicorp/raft, with files from `lb init`
    RaftPrograms,
    /// the Ansible roles, on three Debian systems with systemd
    Ansible,
    /// the Helm chart, the manifests and the Compose examples, in real Kubernetes and Docker
    Containers,
    /// a short run of each benchmark
    Bench,
    /// packet capture and the host's own clients, on Debian's oldest kernel
    OldestKernel,
    /// native XDP on igb, vmxnet3 and virtio, LRO on vmxnet3, and TC on a bond with a VLAN, in an emulator
    Drivers,
    /// each hook on Debian's kernels; up to ten minutes for each kernel
    Kernels,
    /// the packages for arm64, on Debian's kernels with 4 and 16 KiB pages in an emulator
    Arm64,
}

impl Suite {
    /// Returns the suite of a test in `tests/it`: that of its innermost module with the name of a
    /// suite, or `lab`. The modules `variants` and `extended` only take a test out of `lab`.
    pub fn of_lab_test(name: &str) -> Self {
        modules(name).fold(Self::Lab, |outer, module| match Self::of_module(module) {
            Some(Self::Variants) if outer == Self::Lab => Self::Variants,
            None | Some(Self::Unit | Self::Variants) => outer,
            Some(inner) => inner,
        })
    }

    /// Returns the suite of a test in another binary. Those of `endurance` and `tools` also have
    /// `#[ignore]`, so that a plain `cargo test` is quick and needs no other programs.
    pub fn of_other_test(name: &str) -> Self {
        let mut suites = modules(name).filter_map(Self::of_module);
        let suite = suites.find(|suite| matches!(suite, Self::Endurance | Self::Tools));
        suite.unwrap_or(Self::Unit)
    }

    fn of_module(module: &str) -> Option<Self> {
        match module {
            EXTENDED_MODULE => Some(Self::Variants),
            _ => Self::from_str(&module.replace('_', "-"), false).ok(),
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

    /// Returns how many processes with tests of this suite keep `cpus` busy.
    pub fn jobs(self, cpus: usize) -> usize {
        let jobs = match self {
            // These tests wait most of the time.
            Self::Lab | Self::Variants => 3 * cpus,
            Self::Unit => 2 * cpus + 1,
            Self::Endurance | Self::Servers | Self::RaftPrograms => 2 * cpus,
            Self::Tools | Self::Package | Self::Upgrade | Self::Versions | Self::DEngine => cpus,
            // Each of these tests uses all CPUs.
            Self::Acceptance
            | Self::Newcomer
            | Self::Ansible
            | Self::Containers
            | Self::OldUpgrades
            | Self::Bench
            | Self::OldestKernel
            | Self::Drivers
            | Self::Kernels
            | Self::Arm64 => 1,
        };
        if self == Self::Unit {
            jobs
        } else {
            jobs.min(LABS_MAX)
        }
    }

    /// Returns the name on the command line.
    pub fn name(self) -> String {
        let value = self.to_possible_value().expect("no suite is hidden");
        value.get_name().to_owned()
    }
}

/// Returns the modules of the test `name`, from the outermost to the innermost.
pub fn modules(name: &str) -> impl Iterator<Item = &str> {
    let modules = name.rsplit_once("::").map(|(modules, _)| modules);
    modules.into_iter().flat_map(|modules| modules.split("::"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_machine_starts_no_more_labs_than_the_kernel_has_room_for() {
        assert_eq!([2, 64].map(|cpus| Suite::Lab.jobs(cpus)), [6, LABS_MAX]);
    }

    #[test]
    fn the_modules_of_a_test_select_its_suite() {
        for (name, suite) in [
            ("new::test", Suite::Lab),
            ("new::servers", Suite::Lab),
            ("local_servers::x", Suite::Lab),
            ("packaging::unit::x", Suite::Lab),
            ("leader::x::variants::proxy", Suite::Variants),
            ("leader::extended::x", Suite::Variants),
            ("pair::replication::endurance::x", Suite::Endurance),
            ("leader::endurance::x::variants::proxy", Suite::Endurance),
            ("examples::redis::extended::x", Suite::Servers),
            ("examples::d_engine::x", Suite::DEngine),
            ("examples::raft::lab::x", Suite::Lab),
            ("packaging::ansible::tools::x", Suite::Tools),
        ] {
            assert_eq!(Suite::of_lab_test(name), suite, "{name}");
        }
        assert_eq!(Suite::of_other_test("servers::tests::x"), Suite::Unit);
        assert_eq!(Suite::of_other_test("a::endurance::x"), Suite::Endurance);
        assert_eq!(Suite::of_other_test("book::tests::tools::x"), Suite::Tools);
    }
}
