//! `cargo xtask test arm64`: builds the packages and the tests for arm64, and runs some of the tests
//! in QEMU, with the `lb` of the Debian package.
//!
//! This tests the build, the verifier, the JIT and the page size. It cannot show a wrong memory
//! order, because an emulated processor keeps the order of the host.

use std::fs;
use std::os::unix::fs::symlink;
use std::panic::resume_unwind;
use std::path::Path;
use std::process::Command;
use std::thread;

use anyhow::{Result, ensure};

use crate::architecture::Architecture;
use crate::build::{Binaries, Profile};
use crate::kernels::{KernelStore, name_of, run_machine};
use crate::packages::{Repository, recreate_directory, unpack};
use crate::step::step;
use crate::test::{Suite, compile_lab_tests};
use crate::workspace::Workspace;
use crate::{package, servers, setup};

/// The tests of `tests/it` that run on each machine, after the tour.
const TESTS: [&str; 9] = [
    "kernel::order::endurance::only_the_program_for_x86_64_has_no_instructions_for_the_order",
    "kernel::order::endurance::the_programs_for_weak_memory_keep_their_order",
    "kernel::rows::every_row_passes_in_the_kernel_at_tc",
    "kernel::rows::every_row_passes_in_the_kernel_in_generic_mode",
    "kernel::rows::every_row_passes_in_the_kernel_in_native_mode",
    "queue::new_connections_wait_for_a_leader::variants::with_the_other_hooks",
    "queue::new_connections_wait_for_a_leader::with_native_xdp",
    "queue::new_connections_wait_for_a_leader_in_the_proxy",
    "queue::real_hosts::clients_behind_a_nat_wait_in_a_full_queue::kernel",
];
/// The Debian packages with the programs that the tests start, and with the libraries of `lb`.
const PACKAGES: [&str; 5] = ["bash", "ethtool", "iproute2", "libc6", "nftables"];

/// A virtual machine.
struct Machine {
    /// The flavour of Debian's kernel.
    flavour: &'static str,
    /// Selects a version from those of the flavour, which are sorted from old to new.
    version: fn(&[String]) -> Option<&String>,
    page_kib: u32,
    /// QEMU's name of the processor.
    processor: &'static str,
}

const MACHINES: [Machine; 2] = [
    Machine {
        flavour: "cloud-arm64",
        version: <[String]>::first,
        page_kib: 4,
        // As in Graviton 1. It has no atomic instructions, so the JIT emits loops and barriers.
        processor: "cortex-a72",
    },
    Machine {
        flavour: "arm64-16k",
        version: <[String]>::last,
        page_kib: 16,
        // As in Graviton 2 and Ampere Altra.
        processor: "neoverse-n1",
    },
];

/// Runs the suite.
///
/// # Errors
/// If a test fails.
pub fn run(host: &Workspace) -> Result<()> {
    setup::install(setup::Purpose::Building)?;
    servers::install(&[Suite::Arm64].into());
    let directory = host.output_directory("arm64");
    let repository = Repository::separate(host, Architecture::Arm64);
    let store = KernelStore::new(directory.join("kernels"), repository.clone());
    store.fetch_tools()?;
    let mut kernels = Vec::new();
    for machine in &MACHINES {
        kernels.push(store.fetch_one(machine.flavour, machine.version)?);
    }
    let root = directory.join("root");
    unpack_system(&repository, &root)?;
    add_programs(host, &root)?;

    // The machines run at the same time, because each of them mostly uses one CPU.
    let results: Vec<Result<()>> = thread::scope(|scope| {
        let root = &root;
        let machines = MACHINES.iter().zip(&kernels);
        let threads: Vec<_> = machines
            .map(|(machine, kernel)| scope.spawn(move || machine.run(host, kernel, root)))
            .collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|result| result.unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    });
    fs::remove_dir_all(root)?;
    results.into_iter().collect::<Result<()>>()?;
    eprintln!(
        "xtask: arm64: the tour and {} tests passed on each kernel",
        TESTS.len()
    );
    Ok(())
}

/// Creates the files of the virtual machine in `root`, without those of this project.
fn unpack_system(repository: &Repository, root: &Path) -> Result<()> {
    step(format!("unpacking {}", PACKAGES.join(" ")), || {
        recreate_directory(root)?;
        repository.with_lists(|| repository.unpack_with_dependencies(&PACKAGES, root))?;
        // Since Debian 13, the packages have the dynamic linker only in /usr/lib.
        if !root.join("lib").exists() {
            symlink("usr/lib", root.join("lib"))?;
        }
        Ok(())
    })
}

/// Builds the programs of this project, and adds those for arm64 to `root`.
fn add_programs(host: &Workspace, root: &Path) -> Result<()> {
    let workspace = &host.for_architecture(Architecture::Arm64)?;
    let tests = step("building the tests for arm64", || {
        compile_lab_tests(workspace)
    })?;
    let package = package::build_all(host, workspace, &Binaries::lb_for_tests())?;
    unpack(&[package], root)?;
    // The kernel unpacks all files at each boot, which takes long in an emulator.
    fs::remove_dir_all(root.join("usr/share"))?;
    let programs = root.join("usr/bin");
    fs::copy(tests, programs.join("it"))?;
    for name in ["lab", "raft-node"] {
        fs::copy(workspace.binary(Profile::Test, name), programs.join(name))?;
    }
    let boot = Binaries {
        only: &["boot"],
        ..Binaries::lb_for_tests()
    };
    boot.build(host)
}

impl Machine {
    /// Boots the machine. Returns an error unless the pages have the expected size, and each test has
    /// run and passed.
    fn run(&self, host: &Workspace, kernel: &Path, root: &Path) -> Result<()> {
        // With CI, a test fails instead of being skipped.
        let script = format!(
            "grep -m 1 'KernelPageSize: *{} kB' /proc/self/smaps && lb --version && lab tour && \
             CI=true it --exact --include-ignored --test-threads=1 {}",
            self.page_kib,
            TESTS.join(" ")
        );
        let mut boot = Command::new(host.binary(Profile::Test, "boot"));
        boot.args(["--arm64", self.processor, "--root"]).arg(root);
        boot.arg(kernel).args(["/busybox/sh", "-c", &script]);
        // A test that was renamed would not run, and the others would pass.
        let summary = format!("test result: ok. {} passed;", TESTS.len());
        let description = format!("testing {} on {}", name_of(kernel)?, self.processor);
        step(description, || {
            let mut have_all_run = false;
            let succeeded = run_machine(boot, |line| {
                println!("{:>2} KiB: {line}", self.page_kib);
                have_all_run |= line.starts_with(&summary);
            })?;
            ensure!(succeeded && have_all_run, "not all tests have passed");
            Ok(())
        })
    }
}
