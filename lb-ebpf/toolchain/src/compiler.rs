//! Selects one of the installed Rust compilers for the kernel programs.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::{BuildError, LLVM, RUST, TARGET, output_of, sources_directory};

/// The compiler of Debian's packages.
pub const DEBIAN_RUSTC: &str = "/usr/bin/rustc";
/// The sources of the standard library, below a sysroot.
const LIBRARY: &str = "lib/rustlib/src/rust/library";

/// An installed compiler with [`LLVM`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rustc {
    sysroot: PathBuf,
    /// True if its version is [`RUST`].
    pub is_tested: bool,
}

impl Rustc {
    /// Returns the compiler that the user has selected, if it has the right LLVM.
    pub fn of_user() -> Option<Self> {
        Self::ask(&["rustc"])
    }

    /// Returns all compilers with the right LLVM.
    pub fn all() -> Vec<Self> {
        let of_rustup = Self::ask(&["rustup", "run", RUST, "rustc"]);
        let all = [Self::of_user(), of_rustup, Self::ask(&[DEBIAN_RUSTC])];
        all.into_iter().flatten().collect()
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
}

/// Where `core` for [`TARGET`] comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Core {
    /// The compiler's component `rust-src`.
    OwnSources,
    /// The same sources in another directory.
    Sources(PathBuf),
    /// A Debian package.
    Prebuilt,
}

/// A compiler that can build for [`TARGET`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compiler {
    rustc: Rustc,
    core: Core,
}

impl Compiler {
    /// Returns the best compiler of this machine, if it has one.
    pub fn find() -> Option<Self> {
        Self::select(Rustc::all(), &sources_directory())
    }

    fn select(candidates: Vec<Rustc>, downloaded: &Path) -> Option<Self> {
        let has_sources = |root: &Path| root.join(LIBRARY).join("Cargo.lock").exists();
        let usable = candidates.into_iter().filter_map(|rustc| {
            let core = if contains_core(&rustc.sysroot.join(format!("lib/rustlib/{TARGET}/lib"))) {
                Core::Prebuilt
            } else if has_sources(&rustc.sysroot) {
                Core::OwnSources
            } else if rustc.is_tested && has_sources(downloaded) {
                Core::Sources(downloaded.join(LIBRARY))
            } else {
                return None;
            };
            Some(Self { rustc, core })
        });
        usable.min_by_key(|compiler| (!compiler.uses_sources(), !compiler.rustc.is_tested))
    }

    /// Returns false for Debian's packages, which are only a fallback.
    pub fn uses_sources(&self) -> bool {
        self.core != Core::Prebuilt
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
        let mut cargo = Command::new(match self.uses_sources() {
            true => self.program("cargo").into(),
            false => env::var_os("CARGO").unwrap_or_else(|| "cargo".into()),
        });
        cargo.arg("build").env("RUSTC", self.program("rustc"));
        cargo.env("RUSTC_BOOTSTRAP", "1");
        cargo.args(self.uses_sources().then_some("-Zbuild-std=core"));
        if let Core::Sources(library) = &self.core {
            // Cargo has no documented setting for this, but only one version of it gets here.
            cargo.env("__CARGO_TESTS_ONLY_SRC_ROOT", library);
        }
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
        self.rustc.sysroot.join("bin").join(name)
    }
}

/// Returns true if a library directory has `libcore-*.rlib`.
pub fn contains_core(directory: &Path) -> bool {
    let Ok(entries) = fs::read_dir(directory) else {
        return false;
    };
    entries.flatten().any(|entry| {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        name.starts_with("libcore-") && name.ends_with(".rlib")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rustc(release: &str, llvm: &str, sysroot: &Path) -> Option<Rustc> {
        let versions = format!("rustc {release}\nrelease: {release}\nLLVM version: {llvm}");
        Rustc::parse(&versions, sysroot.to_owned())
    }

    fn create(file: &Path) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }

    #[test]
    fn a_compiler_with_another_llvm_is_not_used() {
        for (llvm, fits) in [("21.1.8", false), ("22.1.2", true), ("23.1.0", false)] {
            assert_eq!(rustc(RUST, llvm, Path::new("/usr")).is_some(), fits);
        }
    }

    #[test]
    fn a_compiler_without_a_shared_llvm_gets_no_advice_to_install_it_again() {
        let root = tempfile::tempdir().unwrap();
        create(&root.path().join("bin/rustc"));
        let compiler = Compiler {
            rustc: rustc(RUST, "22.1.2", root.path()).unwrap(),
            core: Core::OwnSources,
        };
        let error = compiler.llvm_library().unwrap_err().to_string();
        assert!(
            error.contains("glibc") && !error.contains("setup"),
            "{error}"
        );
    }

    #[test]
    fn the_tested_version_is_preferred_and_debians_packages_come_last() {
        let root = tempfile::tempdir().unwrap();
        let [debian, newer, tested, download] = ["a", "b", "c", "d"].map(|it| root.path().join(it));
        let selected = || {
            let all = [("1.96.0", &debian), ("1.96.0", &newer), (RUST, &tested)];
            let all = all.map(|(release, sysroot)| rustc(release, "22.1.2", sysroot).unwrap());
            Compiler::select(all.into(), &download).map(|it| (it.rustc.sysroot, it.core))
        };
        let libraries = debian.join(format!("lib/rustlib/{TARGET}/lib"));
        create(&libraries.join("libcompiler_builtins-1.rlib"));
        assert_eq!(selected(), None);
        create(&libraries.join("libcore-1.rlib"));
        assert_eq!(selected(), Some((debian.clone(), Core::Prebuilt)));
        for (sources, sysroot, core) in [
            (&newer, &newer, Core::OwnSources),
            (&download, &tested, Core::Sources(download.join(LIBRARY))),
            (&tested, &tested, Core::OwnSources),
        ] {
            create(&sources.join(LIBRARY).join("Cargo.lock"));
            assert_eq!(selected(), Some((sysroot.clone(), core)));
        }
    }
}
