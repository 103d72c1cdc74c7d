//! Skips or fails tests if their requirements (capabilities, kernel features, installed programs) are missing.

use std::fs;
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::process::{Resource, getrlimit, setrlimit};

use crate::binaries::CONDA_PROGRAMS;
use crate::capabilities::{Capabilities, FOR_LAB};
use crate::kernel_features::Feature;
use crate::lab::environment;

/// The lock that makes the privileged tests of one process run one at a time.
static TURN: Mutex<()> = Mutex::new(());

/// The lock of a privileged test. The next test starts when this is dropped.
#[derive(Debug)]
pub struct Turn(#[expect(dead_code, reason = "keeps the lock")] MutexGuard<'static, ()>);

/// Returns true if this process can create a lab.
pub fn is_privileged() -> bool {
    Capabilities::effective().lacks(FOR_LAB).is_none()
}

/// Waits until the calling test may run. If it cannot run here, prints the reason and returns
/// `None`.
///
/// # Panics
/// The test cannot run and `CI` is set: in CI, no test may be skipped.
pub fn wait_for_turn(features: &[Feature]) -> Option<Turn> {
    if let Some(missing) = find_missing(features) {
        assert!(
            std::env::var_os("CI").is_none(),
            "this test requires {missing}, and must not be skipped in CI"
        );
        eprintln!("SKIPPED: this test requires {missing}");
        return None;
    }
    // A test may create a cgroup or a file before its lab.
    environment::set_umask();
    // A login shell may open 1,024 files, and some tests have more clients.
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    let _ = setrlimit(Resource::Nofile, files);
    // Ignore the poisoned lock: the test that panicked has already failed.
    Some(Turn(TURN.lock().unwrap_or_else(PoisonError::into_inner)))
}

/// Returns what a test with these `features` needs, but does not find here.
fn find_missing(features: &[Feature]) -> Option<String> {
    if let Some(capability) = Capabilities::effective().lacks(FOR_LAB) {
        return Some(format!("root with {capability}"));
    }
    features.iter().find_map(|feature| {
        let error = feature.probe().err()?;
        Some(format!("a kernel with {} ({error})", feature.requirement()))
    })
}

/// Returns true if all `requirements` are installed. Otherwise prints which are missing. A
/// requirement is a program, the path of a file, or a user, for example `user mysql`.
///
/// # Panics
/// A requirement is missing and `CI` is set.
pub fn has_requirements(requirements: &[&str]) -> bool {
    let missing: Vec<&str> = requirements
        .iter()
        .copied()
        .filter(|requirement| !is_installed(requirement))
        .collect();
    if missing.is_empty() {
        return true;
    }
    let missing = missing.join(", ");
    assert!(
        std::env::var_os("CI").is_none(),
        "this test requires {missing}, and must not be skipped in CI; run: cargo xtask test NAME"
    );
    eprintln!(
        "SKIPPED: this test requires {missing}; `cargo xtask test NAME` explains how to install it"
    );
    false
}

/// Returns true if the user, file or program exists. Looks for programs in `PATH`, in Debian's
/// PostgreSQL directories and in [`CONDA_PROGRAMS`].
fn is_installed(requirement: &str) -> bool {
    if let Some(user) = requirement.strip_prefix("user ") {
        let id = Command::new("id").args(["-u", user]).output();
        return id.is_ok_and(|output| output.status.success());
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let versions = versions.flatten().map(|version| version.path().join("bin"));
    std::env::split_paths(&path)
        .chain(versions)
        .chain([CONDA_PROGRAMS.into()])
        // This also works for the path of a file, because `join` returns an absolute path
        // unchanged.
        .any(|directory| directory.join(requirement).is_file())
}

/// Must be the first statement of a test that needs root. Waits until the test may run. Without
/// root, or without a [`Feature`] that the arguments name, skips the test, or fails it if `CI` is set.
#[macro_export]
macro_rules! privileged {
    ($($feature:ident),*) => {
        let features = [$($crate::kernel_features::Feature::$feature),*];
        let Some(_turn) = $crate::privilege::wait_for_turn(&features) else {
            return;
        };
    };
}
