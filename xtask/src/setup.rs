//! `cargo xtask setup`: installs missing dependencies.
//!
//! [`Machine`] describes what is installed. [`plan`] decides what to install, without changing
//! anything. [`Install`] is a single installation. If everything is installed, the command ends at
//! once.

mod system;
mod toolchain;

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::Args;
use lb_toolchain::{Compiler, LINKER_VERSION, find_linker, which};

pub use self::system::{Manager, apt, update_package_lists};
use self::toolchain::Source;
use crate::privileges::Privileges;
use crate::step::step;
use crate::workspace::Workspace;

/// Programs that the lab uses, and their Debian packages.
const TOOLS: [(&str, &str); 4] = [
    ("ip", "iproute2"),
    ("ethtool", "ethtool"),
    ("nft", "nftables"),
    ("curl", "curl"),
];
/// Further programs that the tests in the lab use.
const TEST_TOOLS: [(&str, &str); 3] = [("tc", "iproute2"), ("tmux", "tmux"), ("sysctl", "procps")];
/// libFuzzer is written in C++.
const CPP_COMPILER: (&str, &str) = ("c++", "g++");
/// The programs that the benchmarks compare with. nginx's stream module is not a program, see
/// [`STREAM_MODULE`].
pub const BENCHMARK_PROGRAMS: [(&str, &str); 4] = [
    ("haproxy", "haproxy"),
    ("nginx", "nginx"),
    ("etcd", "etcd-server"),
    ("etcdctl", "etcd-client"),
];
/// nginx's module for TCP, and its Debian package.
pub const STREAM_MODULE: (&str, &str) = (
    "usr/lib/nginx/modules/ngx_stream_module.so",
    "libnginx-mod-stream",
);

#[derive(Args)]
pub struct Options {
    /// Print what is missing and what would be installed, without installing it
    #[arg(long)]
    dry_run: bool,
    /// Search for installed files in this directory; implies --dry-run
    #[arg(long, default_value = "/", hide = true)]
    root: PathBuf,
}

/// What the dependencies are needed for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// `build`: compiler and linker.
    Building,
    /// `run`: also the tools of the lab.
    Running,
    /// `test`: also the tools of the lab and of its tests.
    Testing,
    /// `fuzz`: also a C++ compiler.
    Fuzzing,
    /// The end-to-end benchmarks: also the programs to compare with.
    Benchmarks,
}

/// Runs `cargo xtask setup`.
pub fn run(options: &Options) -> Result<()> {
    let dry_run = options.dry_run || options.root != Path::new("/");
    install_missing(&options.root, Purpose::Running, dry_run)
}

/// Installs the missing dependencies for `purpose` on this machine.
pub fn install(purpose: Purpose) -> Result<()> {
    install_missing(Path::new("/"), purpose, false)
}

/// Prepares `run` and `test`, and returns the workspace to build in. Without privileges, no kernel
/// program can be loaded, so nothing is installed; `lb` then has none if the toolchain is missing.
pub fn prepare(
    workspace: &Workspace,
    privileges: Option<Privileges>,
    purpose: Purpose,
) -> Result<Workspace> {
    if privileges.is_some() {
        install(purpose)?;
    } else if Compiler::find().and(find_linker()).is_none() {
        eprintln!("xtask: no eBPF toolchain: lb is built for hook = \"none\" only");
        return Ok(workspace.proxy_only());
    }
    Ok(workspace.clone())
}

/// Installs the dependencies that are missing below `root`, or only prints them if `dry_run` is
/// set.
///
/// # Errors
/// If something has to be installed by the user, the error lists it.
fn install_missing(root: &Path, purpose: Purpose, dry_run: bool) -> Result<()> {
    for install in plan(&Machine::inspect(root, purpose))? {
        match &install {
            _ if dry_run => eprintln!("xtask: dry run, skipped: {install}"),
            Install::Packages(manager, packages) => manager.install(packages)?,
            Install::Compiler(sources) => toolchain::install_compiler(sources)?,
            Install::Linker => step(&install, toolchain::install_linker)?,
        }
    }
    Ok(())
}

/// Returns true if [`STREAM_MODULE`] is installed.
pub fn has_stream_module(root: &Path) -> bool {
    root.join(STREAM_MODULE.0).exists()
}

/// The installed dependencies of this machine.
#[derive(Debug, Clone, Default)]
struct Machine {
    /// True if any compiler can build the kernel programs.
    compiler: bool,
    /// True if the user's compiler has the LLVM that the linker needs.
    llvm_fits: bool,
    /// True if the user's compiler is another one than the kernel programs are tested with.
    is_untested: bool,
    linker: bool,
    missing_tools: Vec<(&'static str, &'static str)>,
    manager: Option<Manager>,
    rustup: bool,
}

impl Machine {
    fn inspect(root: &Path, purpose: Purpose) -> Self {
        let is_own_system = root == Path::new("/");
        let mut missing_tools = match purpose {
            Purpose::Building => Vec::new(),
            Purpose::Running => TOOLS.to_vec(),
            Purpose::Testing => [&TOOLS[..], &TEST_TOOLS].concat(),
            Purpose::Fuzzing => vec![CPP_COMPILER],
            Purpose::Benchmarks => [&TOOLS[..], &BENCHMARK_PROGRAMS].concat(),
        };
        missing_tools.retain(|(program, _)| !is_own_system || which(program).is_none());
        if purpose == Purpose::Benchmarks && !has_stream_module(root) {
            missing_tools.push(STREAM_MODULE);
        }
        let own = Compiler::of_user();
        Self {
            compiler: is_own_system && Compiler::find().is_some(),
            llvm_fits: own.is_some(),
            is_untested: own.is_some_and(|it| !it.is_tested()),
            linker: is_own_system && find_linker().is_some(),
            missing_tools,
            manager: Manager::find(),
            rustup: which("rustup").is_some(),
        }
    }

    /// Returns the ways to get a compiler, the best way first.
    fn compiler_sources(&self) -> Vec<Source> {
        match (self.rustup, self.llvm_fits) {
            (true, true) if self.is_untested => {
                vec![Source::RustupToolchain, Source::RustupComponent]
            }
            (true, true) => vec![Source::RustupComponent, Source::RustupToolchain],
            (true, false) => vec![Source::RustupToolchain],
            (false, _) => Vec::new(),
        }
    }
}

/// A single installation.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Install {
    Packages(Manager, Vec<&'static str>),
    /// The first of these sources that works.
    Compiler(Vec<Source>),
    Linker,
}

impl fmt::Display for Install {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Packages(_, names) => write!(f, "installing the packages {}", names.join(" ")),
            Self::Compiler(sources) => {
                let sources: Vec<_> = sources.iter().map(Source::to_string).collect();
                f.write_str(&sources.join("; or else "))
            }
            Self::Linker => write!(f, "compiling bpf-linker {LINKER_VERSION} (about a minute)"),
        }
    }
}

/// Returns what to install on `machine`. Steps that ask the user come before long ones.
///
/// # Errors
/// If something has to be installed by the user, the error lists it.
fn plan(machine: &Machine) -> Result<Vec<Install>> {
    let (mut installs, mut by_hand) = (Vec::new(), Vec::new());
    let tools = machine.missing_tools.iter();
    match machine.manager {
        Some(manager) if !machine.missing_tools.is_empty() => {
            let packages = tools.map(|(program, package)| manager.package_of(program, package));
            let mut seen = BTreeSet::new();
            let packages = packages.filter(|&package| seen.insert(package));
            installs.push(Install::Packages(manager, packages.collect()));
        }
        _ => {
            by_hand.extend(tools.map(|(program, package)| {
                format!("{program} (often in a package named {package})")
            }))
        }
    }
    match machine.compiler_sources() {
        _ if machine.compiler => {}
        sources if sources.is_empty() => by_hand.push("rustup (https://rustup.rs)".to_owned()),
        sources => installs.push(Install::Compiler(sources)),
    }
    installs.extend((!machine.linker).then_some(Install::Linker));
    ensure!(
        by_hand.is_empty(),
        "please install the following and try again: {}",
        by_hand.join("; ")
    );
    Ok(installs)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fresh system with rustup's stable toolchain only.
    fn fresh(manager: Option<Manager>) -> Machine {
        Machine {
            missing_tools: TOOLS[..2].to_vec(),
            manager,
            rustup: true,
            llvm_fits: true,
            ..Machine::default()
        }
    }

    #[test]
    fn each_distribution_gets_the_same_toolchain() {
        let sources = [Source::RustupComponent, Source::RustupToolchain];
        for (manager, ip) in [(Manager::Apt, "iproute2"), (Manager::Dnf, "iproute")] {
            let expected = [
                Install::Packages(manager, vec![ip, "ethtool"]),
                Install::Compiler(sources.to_vec()),
                Install::Linker,
            ];
            assert_eq!(plan(&fresh(Some(manager))).unwrap(), expected);
        }
    }

    #[test]
    fn fedora_has_a_separate_package_for_tc() {
        let machine = Machine {
            missing_tools: TEST_TOOLS.to_vec(),
            ..fresh(Some(Manager::Dnf))
        };
        let packages = vec!["iproute-tc", "tmux", "procps-ng"];
        assert_eq!(
            plan(&machine).unwrap()[0],
            Install::Packages(Manager::Dnf, packages)
        );
    }

    #[test]
    fn a_compiler_with_another_llvm_gets_a_second_toolchain() {
        let machine = Machine {
            llvm_fits: false,
            ..fresh(None)
        };
        assert_eq!(machine.compiler_sources(), [Source::RustupToolchain]);
    }

    #[test]
    fn the_tested_compiler_comes_before_another_one_with_the_same_llvm() {
        let machine = Machine {
            is_untested: true,
            ..fresh(None)
        };
        let sources = [Source::RustupToolchain, Source::RustupComponent];
        assert_eq!(machine.compiler_sources(), sources);
    }

    #[test]
    fn an_installed_toolchain_needs_no_rustup() {
        let machine = Machine {
            compiler: true,
            linker: true,
            ..Machine::default()
        };
        assert_eq!(plan(&machine).unwrap(), []);
    }

    #[test]
    fn the_error_lists_everything_to_install_by_hand() {
        let machine = Machine {
            rustup: false,
            ..fresh(None)
        };
        let error = plan(&machine).unwrap_err().to_string();
        for name in ["rustup", "iproute2", "ethtool"] {
            assert!(error.contains(name), "{name} is not in: {error}");
        }
    }

    #[test]
    fn everything_is_missing_in_an_empty_root() {
        let root = tempfile::tempdir().unwrap();
        let machine = Machine::inspect(root.path(), Purpose::Running);
        assert!(!machine.compiler && !machine.linker);
        assert_eq!(machine.missing_tools, TOOLS);
        let building = Machine::inspect(root.path(), Purpose::Building);
        assert_eq!(building.missing_tools, []);
        let comparing = Machine::inspect(root.path(), Purpose::Benchmarks);
        assert_eq!(
            comparing.missing_tools.len(),
            TOOLS.len() + BENCHMARK_PROGRAMS.len() + 1
        );
        assert!(comparing.missing_tools.contains(&STREAM_MODULE));
    }

    #[test]
    fn the_manual_names_the_versions_that_setup_installs() {
        let manual = include_str!("../../docs/start/install.md");
        assert!(manual.contains(&format!("rustup toolchain install {} ", lb_toolchain::RUST)));
        assert!(manual.contains(&format!("bpf-linker --version {LINKER_VERSION} ")));
    }
}
