//! `cargo xtask package`: builds the packages for installing `lb` on machines without a toolchain:
//! a Debian package, an RPM and a tarball with the same files, and a container image.
//!
//! All contain one binary, which is linked with zig for an old glibc. Only `main.rs` is compiled
//! for this; all other code is reused from a normal cargo build.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Result;
use clap::Args;
use lb_toolchain::{search_path_variable, which};

use crate::architecture::Architecture;
use crate::build::{Binaries, Profile};
use crate::rpm::Rpm;
use crate::step::{run as run_command, step};
use crate::workspace::Workspace;
use crate::{docs, image, licenses, man_page, setup, zig};

/// Version of cargo-deb.
const CARGO_DEB: &str = "3.8.0";
/// The version of `lb`.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The release number of the RPM.
const RPM_RELEASE: u32 = 1;

/// Options of `cargo xtask package`.
#[derive(Args, Clone, Copy, Debug)]
pub struct Options {
    /// Build for this architecture, and install a cross-compiler if necessary
    #[arg(long = "arch", value_name = "ARCH", value_enum, default_value_t = Architecture::HOST)]
    architecture: Architecture,
    /// Build only the container image, with the unoptimized `lb` of the tests
    #[arg(long)]
    test_image: bool,
}

/// Builds the optimized packages, or the image for the tests, and prints their paths.
pub fn run(host: &Workspace, options: Options) -> Result<()> {
    setup::install(setup::Purpose::Building)?;
    let workspace = &host.for_architecture(options.architecture)?;
    if options.test_image {
        println!("{}", build_test_image(workspace)?.display());
        return Ok(());
    }
    let source = Binaries::new(Profile::Release, &["lb-userspace"]);
    build_all(host, workspace, &source).map(drop)
}

/// Builds all packages of `source` for the architecture of `workspace`, and prints their paths.
/// Returns the path of the Debian package. `host` is the workspace for this machine.
pub fn build_all(
    host: &Workspace,
    workspace: &Workspace,
    source: &Binaries<'_>,
) -> Result<PathBuf> {
    let has_rpmbuild = install_rpmbuild();
    let package = make_debian_package(host, workspace, source)?;
    let mut files = vec![package.clone(), make_tarball(workspace, &package)?];
    if has_rpmbuild {
        let directory = workspace.output_directory("package");
        files.push(step("building the RPM", || {
            Rpm::from_debian(workspace, &package, source.profile)?.write(RPM_RELEASE, &directory)
        })?);
    }
    files.push(make_image(workspace)?);
    files.iter().for_each(|file| println!("{}", file.display()));
    Ok(package)
}

/// Builds an unoptimized container image, and returns the path of its archive.
pub fn build_test_image(workspace: &Workspace) -> Result<PathBuf> {
    make_binary(workspace, workspace, &Binaries::lb_for_tests())?;
    make_image(workspace)
}

/// Builds an unoptimized Debian package and tarball.
pub fn build_for_tests(workspace: &Workspace) -> Result<()> {
    let package = make_debian_package(workspace, workspace, &Binaries::lb_for_tests())?;
    make_tarball(workspace, &package).map(drop)
}

/// Builds the RPM with the result of [`build_for_tests`]. For the test of an upgrade, also builds
/// an RPM in `target/package/next`, with a higher release number and another `lb.toml`.
pub fn build_rpms_for_tests(workspace: &Workspace) -> Result<()> {
    if !install_rpmbuild() {
        return Ok(());
    }
    step("building two RPMs", || {
        let directory = workspace.output_directory("package");
        let rpm = Rpm::from_debian(workspace, &debian_package_path(workspace), Profile::Test)?;
        rpm.write(RPM_RELEASE, &directory)?;
        let configuration = rpm.file("etc/lb/lb.toml");
        let text = fs::read_to_string(&configuration)? + "# The next release.\n";
        fs::write(configuration, text)?;
        rpm.write(RPM_RELEASE + 1, &directory.join("next"))
            .map(drop)
    })
}

/// Builds `source` in `workspace`, and returns the path of its Debian package. `host` is the
/// workspace for this machine, which has the tools.
pub fn make_debian_package(
    host: &Workspace,
    workspace: &Workspace,
    source: &Binaries<'_>,
) -> Result<PathBuf> {
    install_cargo_deb()?;
    make_binary(host, workspace, source)?;
    write_pages(host, workspace)?;
    docs::write_index(workspace)?;
    let package = debian_package_path(workspace);
    step("building the Debian package", || {
        let mut cargo = workspace.cargo("deb");
        // The linker has stripped the binary, and `strip` knows only its own architecture.
        cargo.args(["--quiet", "-p", "lb-userspace", "--no-build", "--no-strip"]);
        cargo.args(["--compress-system", "--output"]).arg(&package);
        if source.profile == Profile::Test {
            cargo.arg("--fast");
        }
        cargo.env("PATH", search_path_variable());
        run_command(cargo.stdout(Stdio::null()))
    })?;
    Ok(package)
}

fn debian_package_path(workspace: &Workspace) -> PathBuf {
    let architecture = workspace.architecture().debian_name();
    let directory = workspace.output_directory("package");
    directory.join(format!("lb_{VERSION}_{architecture}.deb"))
}

fn binary_path(workspace: &Workspace) -> PathBuf {
    workspace.output_directory("package").join("lb")
}

/// Builds `source`, and links its library with `main`. This calls rustc directly: with another
/// linker or another selection of packages, cargo would compile all dependencies again. Also writes
/// the licenses of the dependencies, which each package with the binary must contain.
fn make_binary(host: &Workspace, workspace: &Workspace, source: &Binaries<'_>) -> Result<()> {
    let linker = zig::compiler(host, workspace.architecture())?;
    source.build(workspace)?;
    fs::create_dir_all(workspace.output_directory("package"))?;
    licenses::write_file(workspace)?;
    step(format!("linking lb for glibc {}", zig::GLIBC), || {
        let mut rustc = workspace.rustc();
        rustc.arg(workspace.source("lb-userspace/src/main.rs"));
        rustc.args(["--crate-name", "lb", "--edition", "2024", "-O"]);
        rustc.args(source.link_arguments(workspace, "lb_userspace")?);
        rustc.arg(format!("-Clinker={}", linker.display()));
        let functions = zig::write_missing_functions(workspace)?;
        rustc.arg(format!("-Clink-arg={}", functions.display()));
        rustc.args(["-Cstrip=symbols", "-o"]);
        run_command(rustc.arg(binary_path(workspace)))
    })
}

/// Writes the man pages and the shell completions.
fn write_pages(host: &Workspace, workspace: &Workspace) -> Result<()> {
    let lb = if workspace.architecture() == Architecture::HOST {
        binary_path(workspace)
    } else {
        // This machine cannot run the binary of the package.
        Binaries::lb_for_tests().build(host)?;
        host.binary(Profile::Test, "lb")
    };
    let pages = workspace.output_directory("package").join("share");
    run_command(Command::new(lb).arg("pages").arg(&pages))?;
    // `workspace` can be the checkout of an earlier release, which has no page at this path.
    let manual = fs::read_to_string(host.source("docs/reference/configuration.md"))?;
    let reference = man_page::convert(&manual, "lb.toml", "the configuration file of lb");
    fs::create_dir_all(pages.join("man/man5"))?;
    Ok(fs::write(pages.join("man/man5/lb.toml.5"), reference)?)
}

/// Builds the image with the result of [`make_binary`], and returns the path of its archive.
fn make_image(workspace: &Workspace) -> Result<PathBuf> {
    step("building the container image", || {
        image::build(workspace, &binary_path(workspace))
    })
}

fn make_tarball(workspace: &Workspace, package: &Path) -> Result<PathBuf> {
    step("building the tarball", || tarball(workspace, package))
}

/// Installs `rpmbuild`. Returns false if only the user can install it: the other packages need
/// neither `rpmbuild` nor root.
fn install_rpmbuild() -> bool {
    let report = |error: &anyhow::Error| eprintln!("xtask: no RPM is built: {error:#}");
    which("rpmbuild").is_some()
        || setup::Manager::Apt
            .install(&["rpm"])
            .inspect_err(report)
            .is_ok()
}

fn install_cargo_deb() -> Result<()> {
    if which("cargo-deb").is_some() {
        return Ok(());
    }
    step(format!("installing cargo-deb {CARGO_DEB}"), || {
        let mut cargo = Command::new("cargo");
        cargo.args(["install", "cargo-deb", "--version", CARGO_DEB, "--locked"]);
        // Without optimization and default features, cargo-deb compiles in half the time.
        // Compression, which takes longest, is done by xz.
        cargo.args(["--debug", "--no-default-features"]);
        run_command(cargo.env_remove("CARGO_TARGET_DIR"))
    })
}

/// Creates a tarball with the files of the Debian package and a `Containerfile`. The files are
/// extracted from the package, so that only one list of files has to be maintained.
fn tarball(workspace: &Workspace, package: &Path) -> Result<PathBuf> {
    let directory = workspace.output_directory("package");
    let architecture = workspace.architecture().linux_name();
    let name = format!("lb-{VERSION}-{architecture}-linux");
    let tree = directory.join(&name);
    if tree.exists() {
        fs::remove_dir_all(&tree)?;
    }
    run_command(Command::new("dpkg-deb").arg("-x").arg(package).arg(&tree))?;
    let recipe = workspace.source("lb-userspace/package/Containerfile");
    fs::copy(recipe, tree.join("Containerfile"))?;
    let tarball = directory.join(format!("{name}.tar.gz"));
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--numeric-owner", "--sort=name"]);
    tar.arg("-C").arg(&directory).arg("-czf").arg(&tarball);
    run_command(tar.arg(&name))?;
    fs::remove_dir_all(&tree)?;
    Ok(tarball)
}
