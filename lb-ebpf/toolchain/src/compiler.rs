//! Selects one of the installed Rust compilers for the kernel programs.

use std::path::PathBuf;
use std::process::Command;

use crate::{BuildError, LLVM, RUST, output_of};

/// A file of the component `rust-src`, below a sysroot.
const SOURCES: &str = "lib/rustlib/src/rust/library/Cargo.lock";

/// An installed compiler with [`LLVM`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compiler {
    sysroot: PathBuf,
    /// True if its version is [`RUST`].
    is_tested: bool,
}

impl Compiler {
    /// Returns the best compiler of this machine that has the sources of `core`, if there is one.
    pub fn find() -> Option<Self> {
        let of_rustup = Self::ask(&["rustup", "run", RUST, "rustc"]);
        Self::select([Self::of_user(), of_rustup].into_iter().flatten())
    }

    /// Returns the compiler that the user has selected, if it has the right LLVM. It may lack the
    /// sources.
    pub fn of_user() -> Option<Self> {
        Self::ask(&["rustc"])
    }

    /// Returns true if its version is [`RUST`].
    pub const fn is_tested(&self) -> bool {
        self.is_tested
    }

    /// Returns a warning for any other version, because verifiers have rejected the output of new ones.
    pub fn warn_if_untested(&self) -> Option<String> {
        (!self.is_tested).then(|| {
            format!(
                "{} compiles the kernel program, which is only tested with Rust {RUST}; if a kernel \
                 rejects it, run: rustup toolchain install {RUST} --profile minimal --component \
                 rust-src && cargo clean",
                self.program("rustc").display()
            )
        })
    }

    fn select(candidates: impl Iterator<Item = Self>) -> Option<Self> {
        let usable = candidates.filter(|compiler| compiler.sysroot.join(SOURCES).exists());
        usable.min_by_key(|compiler| !compiler.is_tested)
    }

    fn ask(command: &[&str]) -> Option<Self> {
        let print = |option| {
            let mut rustc = Command::new(command[0]);
            // Cargo has added the libraries of its own compiler to this path.
            rustc.env_remove("LD_LIBRARY_PATH");
            rustc.env("RUSTUP_AUTO_INSTALL", "0");
            output_of(rustc.args(&command[1..]).arg(option))
        };
        Self::parse(&print("-vV")?, print("--print=sysroot")?.into())
    }

    fn parse(versions: &str, sysroot: PathBuf) -> Option<Self> {
        let field = |name| versions.lines().find_map(|line| line.strip_prefix(name));
        let (llvm, _) = field("LLVM version: ")?.split_once('.')?;
        let is_tested = field("release: ")? == RUST;
        (llvm == LLVM).then_some(Self { sysroot, is_tested })
    }

    /// Returns the shared library with this compiler's LLVM.
    ///
    /// # Errors
    /// The compiler is linked statically with its LLVM.
    pub fn llvm_library(&self) -> Result<PathBuf, BuildError> {
        self.find_llvm_library().ok_or_else(|| {
            BuildError::Failed(format!(
                "{} has no shared LLVM library, as is usual with musl, but the linker for eBPF needs \
                 one; build lb on a system with glibc, or only its proxy: cargo build --release \
                 -p lb-userspace --features proxy-only",
                self.program("rustc").display()
            ))
        })
    }

    fn find_llvm_library(&self) -> Option<PathBuf> {
        let mut ldd = Command::new("ldd");
        ldd.env_remove("LD_LIBRARY_PATH").arg(self.program("rustc"));
        let libraries = output_of(&mut ldd)?;
        let mut lines = libraries.lines();
        let line = lines.find(|line| line.trim_start().starts_with("libLLVM"))?;
        Some(line.split_once(" => ")?.1.rsplit_once(" (")?.0.into())
    }

    /// Returns the command `cargo build` with this compiler.
    pub(crate) fn cargo_build(&self) -> Command {
        // Only a compiler's own cargo knows how to build its `core`.
        let mut cargo = Command::new(self.program("cargo"));
        cargo.args(["build", "-Zbuild-std=core"]);
        cargo.env("RUSTC", self.program("rustc"));
        cargo.env("RUSTC_BOOTSTRAP", "1");
        // Clippy runs as a wrapper of `rustc`, and has no `core` for kernel programs. With
        // incremental compilation, the programs need more stack than the kernel has.
        for name in [
            "RUSTC_WRAPPER",
            "RUSTC_WORKSPACE_WRAPPER",
            "CARGO_INCREMENTAL",
        ] {
            cargo.env_remove(name);
        }
        cargo
    }

    fn program(&self, name: &str) -> PathBuf {
        self.sysroot.join("bin").join(name)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    fn rustc(release: &str, llvm: &str, sysroot: &Path) -> Option<Compiler> {
        let versions = format!("rustc {release}\nrelease: {release}\nLLVM version: {llvm}");
        Compiler::parse(&versions, sysroot.to_owned())
    }

    fn create(file: &Path) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }

    #[test]
    fn a_compiler_with_another_llvm_is_not_used() {
        for (llvm, fits) in [("22.1.8", false), ("23.1.5", true), ("24.1.0", false)] {
            assert_eq!(rustc(RUST, llvm, Path::new("/usr")).is_some(), fits);
        }
    }

    #[test]
    fn only_an_untested_version_gets_a_warning() {
        let warning = |release| {
            rustc(release, "23.1.5", Path::new("/usr"))
                .unwrap()
                .warn_if_untested()
        };
        assert_eq!(warning(RUST), None);
        assert!(
            warning("1.101.0")
                .unwrap()
                .contains(&format!("install {RUST} "))
        );
    }

    #[test]
    fn a_compiler_without_a_shared_llvm_gets_no_advice_to_install_it_again() {
        let root = tempfile::tempdir().unwrap();
        create(&root.path().join("bin/rustc"));
        let compiler = rustc(RUST, "23.1.5", root.path()).unwrap();
        let error = compiler.llvm_library().unwrap_err().to_string();
        assert!(
            error.contains("glibc") && !error.contains("setup"),
            "{error}"
        );
    }

    #[test]
    fn the_tested_version_is_preferred_if_it_has_the_sources() {
        let root = tempfile::tempdir().unwrap();
        let [newer, tested] = ["a", "b"].map(|it| root.path().join(it));
        let selected = || {
            let all = [("1.101.0", &newer), (RUST, &tested)];
            let all = all.map(|(release, sysroot)| rustc(release, "23.1.5", sysroot).unwrap());
            Compiler::select(all.into_iter()).map(|it| it.sysroot)
        };
        assert_eq!(selected(), None);
        for sysroot in [&newer, &tested] {
            create(&sysroot.join(SOURCES));
            assert_eq!(selected().as_ref(), Some(sysroot));
        }
    }
}
