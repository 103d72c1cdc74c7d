//! `cargo xtask setup`: installs missing dependencies.
//!
//! [`Machine`] describes what is installed. [`plan`] decides what to install, without changing
//! anything. [`Install`] is a single installation. If everything is installed, the command ends at
//! once.

use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, bail};
use clap::Args;
use lb_toolchain::{
    COMPILER_PACKAGES, Compiler, LINKER_VERSION, LLVM, NIGHTLY, PREBUILT_LINKER_VERSION, output_of,
    search_path_variable, which,
};

use crate::step::{run as run_command, step};
use crate::workspace::Workspace;

/// Programs that the lab uses, and their Debian packages.
const TOOLS: [(&str, &str); 4] = [
    ("ip", "iproute2"),
    ("ethtool", "ethtool"),
    ("nft", "nftables"),
    ("curl", "curl"),
];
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
    /// `run` and `test`: also the tools of the lab.
    Running,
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

/// Prepares `run` and `test`, and returns the workspace to build in. Only root can load kernel
/// programs or create a lab, so nothing is installed for other users. If they have no eBPF
/// toolchain, `lb` is built without the kernel program.
pub fn prepare_running(workspace: &Workspace) -> Result<Workspace> {
    if is_root() {
        install(Purpose::Running)?;
    } else if !Machine::inspect(Path::new("/"), Purpose::Building).is_complete() {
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
    let mut machine = Machine::inspect(root, purpose);
    if machine.is_complete() {
        return Ok(());
    }
    if machine.apt && machine.may_need_packages() && !dry_run {
        require_root("install Debian packages")?;
        update_package_lists()?;
    }
    machine.debian_compiler_available = machine.apt && package_exists(COMPILER_PACKAGES[1]);
    for install in plan(&machine)? {
        if dry_run {
            eprintln!("xtask: dry run, skipped: {install}");
        } else {
            step(&install, || run_command(&mut install.command()))?;
        }
    }
    if dry_run {
        return Ok(());
    }
    let after = Machine::inspect(root, purpose);
    if !after.is_complete() {
        bail!("still missing after the installation: {after}");
    }
    Ok(())
}

/// Returns true if [`STREAM_MODULE`] is installed.
pub fn has_stream_module(root: &Path) -> bool {
    root.join(STREAM_MODULE.0).exists()
}

/// The installed dependencies of this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Machine {
    compiler: Option<Compiler>,
    linker: bool,
    llvm: bool,
    missing_tools: Vec<(&'static str, &'static str)>,
    apt: bool,
    /// True if Debian's eBPF compiler can be installed.
    debian_compiler_available: bool,
    rustup: bool,
    binstall: bool,
}

impl Machine {
    fn inspect(root: &Path, purpose: Purpose) -> Self {
        let is_own_system = root == Path::new("/");
        let is_installed = |program: &str| is_own_system && which(program).is_some();
        let tools = match purpose {
            Purpose::Building => Vec::new(),
            Purpose::Running => TOOLS.to_vec(),
            Purpose::Fuzzing => vec![CPP_COMPILER],
            Purpose::Benchmarks => [&TOOLS[..], &BENCHMARK_PROGRAMS].concat(),
        };
        let mut missing_tools: Vec<_> = tools
            .into_iter()
            .filter(|(program, _)| !is_installed(program))
            .collect();
        if purpose == Purpose::Benchmarks && !has_stream_module(root) {
            missing_tools.push(STREAM_MODULE);
        }
        Self {
            compiler: if is_own_system {
                Compiler::find(root)
            } else {
                None
            },
            linker: is_installed("bpf-linker"),
            llvm: root
                .join(format!("usr/lib/llvm-{LLVM}/include/llvm-c"))
                .exists(),
            missing_tools,
            apt: which("apt-get").is_some(),
            debian_compiler_available: false,
            rustup: which("rustup").is_some(),
            binstall: which("cargo-binstall").is_some(),
        }
    }

    /// Returns true if Debian packages could provide something that is missing.
    fn may_need_packages(&self) -> bool {
        self.compiler.is_none() || !self.missing_tools.is_empty() || (!self.linker && !self.llvm)
    }

    fn is_complete(&self) -> bool {
        self.compiler.is_some() && self.linker && self.missing_tools.is_empty()
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut missing = Vec::new();
        if self.compiler.is_none() {
            missing.push("an eBPF compiler");
        }
        if !self.linker {
            missing.push("bpf-linker");
        }
        missing.extend(self.missing_tools.iter().map(|(program, _)| program));
        f.write_str(&missing.join(", "))
    }
}

/// A single installation.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Install {
    Packages(Vec<&'static str>),
    Nightly,
    LinkerFromSource,
    LinkerBinary,
}

impl Install {
    fn command(&self) -> Command {
        match self {
            Self::Packages(packages) => install_command(packages),
            Self::Nightly => {
                let mut command = Command::new("rustup");
                command.args(["toolchain", "install", NIGHTLY]);
                command.args(["--profile", "minimal", "--component", "rust-src"]);
                command
            }
            Self::LinkerFromSource => {
                let mut command = Command::new("cargo");
                command.args(["install", "bpf-linker", "--version", LINKER_VERSION]);
                command.args(["--locked", "--no-default-features"]);
                command.args(["--features", &format!("llvm-{LLVM}")]);
                command.env("LLVM_PREFIX", format!("/usr/lib/llvm-{LLVM}"));
                command.env("PATH", search_path_variable());
                // Without optimization, bpf-linker compiles in half the time. It does not run
                // slower, because LLVM does most of the work.
                command.env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "0");
                command.env("CARGO_PROFILE_RELEASE_DEBUG", "0");
                // Do not use the target directory of xtask.
                command.env_remove("CARGO_TARGET_DIR");
                command
            }
            Self::LinkerBinary => {
                let mut command = Command::new("cargo");
                command.args(["binstall", "-y"]);
                command.arg(format!("bpf-linker@{PREBUILT_LINKER_VERSION}"));
                command
            }
        }
    }
}

impl fmt::Display for Install {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Packages(packages) => {
                write!(f, "installing the Debian packages {}", packages.join(" "))
            }
            Self::Nightly => write!(f, "installing rustup's {NIGHTLY} with rust-src"),
            Self::LinkerFromSource => write!(
                f,
                "compiling bpf-linker {LINKER_VERSION} against LLVM {LLVM} (about a minute)"
            ),
            Self::LinkerBinary => write!(f, "installing bpf-linker {PREBUILT_LINKER_VERSION}"),
        }
    }
}

/// Returns what to install on `machine`, in this order.
///
/// # Errors
/// If something has to be installed by the user, the error lists it.
fn plan(machine: &Machine) -> Result<Vec<Install>> {
    let mut packages = Vec::new();
    let mut installs = Vec::new();
    let mut manual_steps = Vec::new();

    let uses_debian_compiler = match &machine.compiler {
        Some(Compiler::Debian(_)) => true,
        Some(Compiler::Nightly) => false,
        None if machine.debian_compiler_available => {
            packages.extend(COMPILER_PACKAGES);
            true
        }
        None if machine.rustup => {
            installs.push(Install::Nightly);
            false
        }
        None => {
            manual_steps.push(format!(
                "rustup with the toolchain {NIGHTLY} and its component rust-src"
            ));
            false
        }
    };
    if !machine.linker {
        if machine.llvm || (uses_debian_compiler && machine.apt) {
            if !machine.llvm {
                packages.push("llvm-22-dev");
            }
            installs.push(Install::LinkerFromSource);
        } else if machine.binstall {
            installs.push(Install::LinkerBinary);
        } else {
            manual_steps.push(format!(
                "bpf-linker (`cargo binstall bpf-linker@{PREBUILT_LINKER_VERSION}`, or this \
                 version from its release page)"
            ));
        }
    }
    for &(program, package) in &machine.missing_tools {
        if machine.apt {
            packages.push(package);
        } else {
            manual_steps.push(format!("{program} (often in a package named {package})"));
        }
    }
    if !manual_steps.is_empty() {
        bail!(
            "please install the following and try again: {}",
            manual_steps.join("; ")
        );
    }
    if !packages.is_empty() {
        installs.insert(0, Install::Packages(packages));
    }
    Ok(installs)
}

/// Returns an error if the user is not root. `reason` completes the sentence "root is needed to …".
pub fn require_root(reason: &str) -> Result<()> {
    if !is_root() {
        let arguments: Vec<String> = std::env::args().skip(1).collect();
        bail!(
            "root is needed to {reason}; run: sudo -E env PATH=$PATH cargo xtask {}",
            arguments.join(" ")
        );
    }
    Ok(())
}

/// Returns true if the effective user is root. The effective user is the owner of the process's
/// directory in `/proc`.
pub fn is_root() -> bool {
    std::fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0)
}

/// Returns an `apt-get` command that asks no questions and waits for other running instances.
pub fn apt() -> Command {
    let mut command = Command::new("apt-get");
    command.env("DEBIAN_FRONTEND", "noninteractive");
    command.args(["-o", "DPkg::Lock::Timeout=300"]);
    command
}

/// Downloads the lists of Debian packages.
pub fn update_package_lists() -> Result<()> {
    step("updating the package lists", || {
        run_command(apt().args(["update", "-qq"]))
    })
}

/// Returns the command that installs Debian packages.
pub fn install_command(packages: &[&str]) -> Command {
    let mut command = apt();
    command.args(["install", "-y", "-qq", "--no-install-recommends"]);
    // `rustc-web` conflicts with Debian's `rustc`. Only the user may decide to remove `rustc`.
    command.arg("--no-remove").args(packages);
    command
}

/// Returns true if a version of `package` is in the package lists.
fn package_exists(package: &str) -> bool {
    let policy = output_of(
        Command::new("apt-cache")
            .env("LC_ALL", "C")
            .args(["policy", package]),
    );
    policy.is_some_and(|policy| has_candidate(&policy))
}

/// Parses the output of `apt-cache policy`.
fn has_candidate(policy: &str) -> bool {
    policy
        .lines()
        .filter_map(|line| line.trim().strip_prefix("Candidate:"))
        .any(|version| version.trim() != "(none)")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::step::command_line;

    /// A fresh Debian with rustup's stable toolchain only.
    fn fresh_debian() -> Machine {
        Machine {
            compiler: None,
            linker: false,
            llvm: false,
            missing_tools: vec![("ethtool", "ethtool")],
            apt: true,
            debian_compiler_available: true,
            rustup: true,
            binstall: false,
        }
    }

    #[test]
    fn a_fresh_debian_gets_its_packages_first_and_then_the_linker() {
        assert_eq!(
            plan(&fresh_debian()).unwrap(),
            [
                Install::Packages(vec![
                    "rustc-web",
                    "libstd-rust-web-dev-bpf",
                    "llvm-22-dev",
                    "ethtool"
                ]),
                Install::LinkerFromSource,
            ]
        );
    }

    #[test]
    fn only_what_is_missing_is_installed() {
        let debian = Some(Compiler::Debian("/usr/bin/rustc".into()));
        let machine = Machine {
            compiler: debian,
            llvm: true,
            ..fresh_debian()
        };
        assert_eq!(
            plan(&machine).unwrap(),
            [
                Install::Packages(vec!["ethtool"]),
                Install::LinkerFromSource
            ]
        );
        let machine = Machine {
            linker: true,
            missing_tools: vec![],
            ..machine
        };
        assert!(machine.is_complete());
        assert!(!machine.may_need_packages());
        assert!(plan(&machine).unwrap().is_empty());
    }

    #[test]
    fn a_machine_without_debians_compiler_gets_rustups_nightly() {
        let machine = Machine {
            debian_compiler_available: false,
            binstall: true,
            missing_tools: vec![],
            ..fresh_debian()
        };
        assert_eq!(
            plan(&machine).unwrap(),
            [Install::Nightly, Install::LinkerBinary]
        );
        let machine = Machine {
            llvm: true,
            ..machine
        };
        assert_eq!(
            plan(&machine).unwrap(),
            [Install::Nightly, Install::LinkerFromSource]
        );
    }

    #[test]
    fn the_nightly_has_a_date_and_each_linker_has_a_version() {
        for (install, part) in [
            (Install::Nightly, " nightly-20"),
            (Install::LinkerFromSource, " --version 0."),
            (Install::LinkerBinary, " bpf-linker@0."),
        ] {
            let line = command_line(&install.command());
            assert!(line.contains(part), "{line}");
        }
    }

    #[test]
    fn the_error_lists_everything_to_install_by_hand() {
        let machine = Machine {
            apt: false,
            debian_compiler_available: false,
            rustup: false,
            ..fresh_debian()
        };
        let error = plan(&machine).unwrap_err().to_string();
        for name in ["rust-src", "bpf-linker", "ethtool"] {
            assert!(error.contains(name), "{name} is not in: {error}");
        }
    }

    #[test]
    fn everything_is_missing_in_an_empty_root() {
        let root = tempfile::tempdir().unwrap();
        let machine = Machine::inspect(root.path(), Purpose::Running);
        assert_eq!(machine.compiler, None);
        assert!(!machine.linker && !machine.llvm);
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
    fn a_package_without_a_candidate_does_not_exist() {
        assert!(has_candidate(
            "rustc-web:\n  Installed: (none)\n  Candidate: 1.96.0\n"
        ));
        assert!(!has_candidate(
            "rustc-web:\n  Installed: (none)\n  Candidate: (none)\n"
        ));
        assert!(!has_candidate(""));
    }
}
