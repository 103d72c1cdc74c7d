//! `target/kernels`: kernels, and the tools to boot them, from Debian packages.
//!
//! ```text
//! tools/{qemu,busybox}       links to the installed programs, if there are any
//! KERNEL/{vmlinuz,*.ko}      a kernel with the modules that a lab needs
//! oldest                     link to the oldest kernel
//! ```

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use lb_toolchain::{output_of, which};

use crate::packages::{
    download, recreate_directory, retry_with_new_package_lists, unpack_with_dependencies,
};
use crate::step::step;

/// Name of the tool in the store, name of the program, and Debian package.
const TOOLS: [(&str, &str, &str); 2] = [
    ("qemu", "qemu-system-x86_64", "qemu-system-x86"),
    ("busybox", "busybox", "busybox-static"),
];
/// A script that starts the unpacked QEMU. It works from any directory.
const QEMU_SCRIPT: &str = r#"#!/bin/sh
root=$(dirname "$(readlink -f "$0")")/root
export LD_LIBRARY_PATH=$root/usr/lib/x86_64-linux-gnu:$root/lib/x86_64-linux-gnu
exec "$root/usr/bin/qemu-system-x86_64" -L "$root/usr/share/qemu" -L "$root/usr/share/seabios" "$@"
"#;
/// Matches the packages of Debian's smallest kernels. The package name contains the version.
const PACKAGES: &str = r"^linux-image-[0-9]+\.[0-9]+\.[0-9].*-cloud-amd64$";
const PREFIX: &str = "linux-image-";
/// Modules for a lab and for a virtio disk and NIC. They are not built into Debian's kernels.
const MODULES: [&str; 27] = [
    "llc",
    "stp",
    "bridge",
    "veth",
    "sch_ingress",
    "cls_bpf",
    "crc32c_generic",
    "libcrc32c",
    "nfnetlink",
    "nf_tables",
    "nf_defrag_ipv4",
    "nf_defrag_ipv6",
    "nf_conntrack",
    "nf_nat",
    "nft_chain_nat",
    "nft_counter",
    "nft_ct",
    "nft_masq",
    "virtio",
    "virtio_ring",
    "virtio_pci_legacy_dev",
    "virtio_pci_modern_dev",
    "virtio_pci",
    "virtio_blk",
    "failover",
    "net_failover",
    "virtio_net",
];
/// The file in a kernel's directory that lists the [`MODULES`] at the time it was unpacked.
const MODULE_LIST: &str = "modules.txt";

/// The directory with kernels and tools.
#[derive(Debug)]
pub struct KernelStore(PathBuf);

impl KernelStore {
    /// Uses `directory`, which does not have to exist yet.
    pub fn new(directory: PathBuf) -> Self {
        Self(directory)
    }

    /// Links to the installed QEMU and busybox, or unpacks their packages.
    pub fn fetch_tools(&self) -> Result<()> {
        let tools = self.0.join("tools");
        fs::create_dir_all(&tools)?;
        let mut missing = Vec::new();
        for (name, program, package) in TOOLS {
            let tool = tools.join(name);
            // `exists` follows links, so a link to a program that was uninstalled counts as
            // missing.
            if tool.exists() {
                continue;
            }
            match which(program) {
                Some(program) => replace_link(&program, &tool)?,
                None => missing.push(package),
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let root = tools.join("root");
        retry_with_new_package_lists(|| {
            let description = format!("unpacking {}", missing.join(" "));
            step(description, || unpack_with_dependencies(&missing, &root))
        })?;
        if missing.contains(&TOOLS[0].2) {
            let qemu = tools.join(TOOLS[0].0);
            fs::write(&qemu, QEMU_SCRIPT)?;
            fs::set_permissions(&qemu, fs::Permissions::from_mode(0o755))?;
        }
        if missing.contains(&TOOLS[1].2) {
            let candidates = ["bin/busybox", "usr/bin/busybox"];
            let path = candidates.into_iter().find(|path| root.join(path).exists());
            let path = path.context("the package has no busybox")?;
            replace_link(&Path::new("root").join(path), &tools.join(TOOLS[1].0))?;
        }
        Ok(())
    }

    /// Downloads the oldest and the newest kernel of each series (such as 6.1) in the Debian
    /// archive.
    pub fn fetch_available(&self) -> Result<Vec<PathBuf>> {
        retry_with_new_package_lists(|| {
            let packages = oldest_and_newest(available_packages()?);
            packages.iter().map(|package| self.fetch(package)).collect()
        })
    }

    /// Downloads the oldest kernel and points the link `oldest` to it.
    pub fn fetch_oldest(&self) -> Result<()> {
        retry_with_new_package_lists(|| {
            let packages = available_packages()?;
            let oldest = packages.first().context("no kernel package is available")?;
            self.fetch(oldest)?;
            replace_link(Path::new(directory_name(oldest)), &self.0.join("oldest"))
        })
    }

    /// Downloads and unpacks the kernel in `package`, if it is not in the store yet, or if a lab
    /// now needs other modules.
    fn fetch(&self, package: &str) -> Result<PathBuf> {
        let kernel = self.0.join(directory_name(package));
        let modules = fs::read_to_string(kernel.join(MODULE_LIST)).unwrap_or_default();
        if !modules.lines().eq(MODULES) {
            let downloads = self.0.join("downloads");
            step(format!("fetching {package}"), || {
                let [file] = &download(&[package], &downloads)?[..] else {
                    bail!("apt-get did not download exactly one file");
                };
                let new = downloads.join("kernel");
                unpack_kernel(file, &new)?;
                recreate_directory(&kernel)?;
                // Rename the directory last, so that a kernel in the store is always complete.
                Ok(fs::rename(new, &kernel)?)
            })?;
            fs::remove_dir_all(downloads)?;
        }
        Ok(kernel)
    }

    /// Adds a kernel from a file: a Debian package or a bzImage.
    pub fn unpack(&self, file: &Path) -> Result<PathBuf> {
        let name = file.file_name().with_context(|| {
            format!("{} is not a file; pass a .deb or a bzImage", file.display())
        })?;
        let kernel = self.0.join("files").join(name);
        if file.extension().is_some_and(|end| end == "deb") {
            unpack_kernel(file, &kernel)?;
        } else {
            recreate_directory(&kernel)?;
            fs::copy(file, kernel.join("vmlinuz"))?;
        }
        Ok(kernel)
    }
}

/// Returns the name of a kernel, which is the name of its directory.
pub fn name_of(kernel: &Path) -> Result<&str> {
    let name = kernel.file_name().and_then(|name| name.to_str());
    name.context("the kernel's name is not UTF-8")
}

fn directory_name(package: &str) -> &str {
    package.strip_prefix(PREFIX).unwrap_or(package)
}

/// Returns the kernel packages in apt's lists, oldest first.
fn available_packages() -> Result<Vec<String>> {
    let found = output_of(Command::new("apt-cache").args(["search", "--names-only", PACKAGES]));
    let found = found.context("apt-cache failed")?;
    let names = found.lines().filter_map(|line| line.split(' ').next());
    let mut names: Vec<String> = names.map(str::to_owned).collect();
    names.sort_by_key(|name| version(name));
    ensure!(
        !names.is_empty(),
        "no package matches {PACKAGES}; run `apt-get update`"
    );
    Ok(names)
}

/// Returns the numbers in a package name, for comparisons.
fn version(package: &str) -> Vec<u32> {
    let numbers = package.split(|character: char| !character.is_ascii_digit());
    numbers.filter_map(|number| number.parse().ok()).collect()
}

/// Returns the first and the last package of each series. `packages` must be sorted.
fn oldest_and_newest(packages: Vec<String>) -> Vec<String> {
    let series = |package: &String| version(package).into_iter().take(2).collect::<Vec<_>>();
    let mut chosen = Vec::new();
    for series in packages.chunk_by(|package, next| series(package) == series(next)) {
        chosen.extend(series.first().cloned());
        chosen.extend(series[1..].last().cloned());
    }
    chosen
}

/// Extracts the kernel and the modules for a lab from a package.
fn unpack_kernel(package: &Path, kernel: &Path) -> Result<()> {
    recreate_directory(kernel)?;
    let mut archive = Command::new("dpkg-deb")
        .arg("--fsys-tarfile")
        .arg(package)
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start dpkg-deb")?;
    let mut tar = Command::new("tar");
    tar.args(["-x", "--wildcards", "--transform"]);
    tar.arg(r"s|.*/||;s|^vmlinuz-.*|vmlinuz|")
        .arg("-C")
        .arg(kernel);
    tar.arg("./boot/vmlinuz-*");
    tar.args(MODULES.map(|module| format!("*/{module}.ko*")));
    // tar reports an error for modules that are built into the kernel. Ignore it.
    tar.stderr(Stdio::null());
    tar.stdin(archive.stdout.take().context("dpkg-deb has no stdout")?);
    tar.status().context("cannot start tar")?;
    ensure!(
        archive.wait()?.success() && kernel.join("vmlinuz").exists(),
        "{} is not a kernel package",
        package.display()
    );
    Ok(fs::write(kernel.join(MODULE_LIST), MODULES.join("\n"))?)
}

/// Creates a symbolic link, and replaces an existing one.
fn replace_link(target: &Path, link: &Path) -> Result<()> {
    let _ = fs::remove_file(link);
    symlink(target, link).with_context(|| format!("cannot create the link {}", link.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        let mut names = ["6.12.9+deb12", "6.12.121+deb12", "6.1.0-58", "6.1.0-9"];
        names.sort_by_key(|name| version(name));
        let sorted = ["6.1.0-9", "6.1.0-58", "6.12.9+deb12", "6.12.121+deb12"];
        assert_eq!(names, sorted);
    }

    #[test]
    fn the_oldest_and_newest_of_each_series_are_chosen() {
        let packages = [
            "6.1.0-9", "6.1.0-10", "6.1.0-58", "6.12.121", "7.0.1", "7.0.2",
        ];
        let chosen = oldest_and_newest(packages.map(str::to_owned).to_vec());
        assert_eq!(
            chosen,
            ["6.1.0-9", "6.1.0-58", "6.12.121", "7.0.1", "7.0.2"]
        );
    }

    #[test]
    fn an_existing_link_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let link = directory.path().join("oldest");
        for target in ["6.1.0-47", "6.1.0-48"] {
            replace_link(Path::new(target), &link).unwrap();
            assert_eq!(fs::read_link(&link).unwrap(), Path::new(target));
        }
    }
}
