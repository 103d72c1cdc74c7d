//! Kernels of one architecture, and the tools to boot them, from Debian packages. Those for this
//! machine are in `target/kernels`.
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
use lb_toolchain::which;

use crate::architecture::Architecture;
use crate::packages::{Repository, recreate_directory};
use crate::step::step;
use crate::workspace::Workspace;

/// A script that starts the unpacked QEMU. It works from any directory. `HOST` and `GUEST` stand for
/// architectures.
const QEMU_SCRIPT: &str = r#"#!/bin/sh
root=$(dirname "$(readlink -f "$0")")/root
export LD_LIBRARY_PATH=$root/usr/lib/HOST-linux-gnu:$root/lib/HOST-linux-gnu
exec "$root/usr/bin/qemu-system-GUEST" -L "$root/usr/share/qemu" -L "$root/usr/share/seabios" "$@"
"#;
const PREFIX: &str = "linux-image-";
/// Modules for a lab, for ufw, and for a virtio disk and NIC. They are not built into Debian's kernels.
const MODULES: [&str; 47] = [
    "llc",
    "stp",
    "bridge",
    "veth",
    "sch_ingress",
    "cls_bpf",
    "inet_diag",
    "tcp_diag",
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
    "nft_reject",
    "nft_reject_inet",
    "nf_reject_ipv4",
    "nf_reject_ipv6",
    "nf_socket_ipv4",
    "nf_socket_ipv6",
    "nft_socket",
    "x_tables",
    "ip_tables",
    "nft_compat",
    "nft_limit",
    "ipt_REJECT",
    "xt_addrtype",
    "xt_conntrack",
    "xt_limit",
    "xt_multiport",
    "xt_recent",
    "xt_tcpudp",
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
/// Further modules for the suite `drivers`.
const DRIVERS: [&str; 11] = [
    "e1000",
    "dca",
    "i2c-algo-bit",
    "igb",
    "vmxnet3",
    "tls",
    "bonding",
    "garp",
    "mrp",
    "8021q",
    "nf_conntrack_netlink",
];
/// The file in a kernel's directory that lists the [`MODULES`] at the time it was unpacked.
const MODULE_LIST: &str = "modules.txt";

/// The directory with kernels and tools.
#[derive(Debug)]
pub struct KernelStore {
    directory: PathBuf,
    repository: Repository,
    modules: Vec<&'static str>,
}

impl KernelStore {
    /// Uses `directory`, which does not have to exist yet, for the kernels of `repository`.
    pub fn new(directory: PathBuf, repository: Repository) -> Self {
        Self {
            directory,
            repository,
            modules: MODULES.into(),
        }
    }

    /// Provides a kernel with the drivers of network cards, and a QEMU that emulates these cards, in
    /// `target/drivers`.
    pub fn fetch_for_drivers(workspace: &Workspace) -> Result<()> {
        let mut store = Self::new(workspace.output_directory("drivers"), Repository::HOST);
        store.modules.extend(DRIVERS);
        let tools = store.directory.join("tools");
        fs::create_dir_all(&tools)?;
        // igb needs QEMU 8.
        if !tools.join("qemu").exists() {
            let backports = Repository::with_backports(&store.directory.join("apt"))?;
            store.unpack_qemu(&backports, &tools)?;
        }
        store.fetch_tools()?;
        let kernel = store.fetch_one(Architecture::HOST.debian_name(), |names| {
            let has_cards = |name: &&String| !name.contains("-cloud-") && !name.contains("-rt-");
            names.iter().rfind(has_cards)
        })?;
        replace_link(
            Path::new(name_of(&kernel)?),
            &store.directory.join("kernel"),
        )
    }

    /// Returns the store with the kernels for the architecture of this machine.
    pub fn for_host(workspace: &Workspace) -> Self {
        Self::new(workspace.output_directory("kernels"), Repository::HOST)
    }

    /// Links to the installed QEMU and busybox, or unpacks their packages.
    pub fn fetch_tools(&self) -> Result<()> {
        let tools = self.directory.join("tools");
        fs::create_dir_all(&tools)?;
        // `exists` follows links, so a link to a program that was uninstalled counts as missing.
        if !tools.join("qemu").exists() {
            self.fetch_qemu(&tools)?;
        }
        if !tools.join("busybox").exists() {
            self.fetch_busybox(&tools)?;
        }
        Ok(())
    }

    fn fetch_qemu(&self, tools: &Path) -> Result<()> {
        let (guest, link) = (self.repository.architecture, tools.join("qemu"));
        if let Some(installed) = which(&format!("qemu-system-{}", guest.linux_name())) {
            return replace_link(&installed, &link);
        }
        self.unpack_qemu(&Repository::HOST, tools)
    }

    fn unpack_qemu(&self, repository: &Repository, tools: &Path) -> Result<()> {
        let (guest, link) = (self.repository.architecture, tools.join("qemu"));
        let package = match guest {
            Architecture::Amd64 => "qemu-system-x86",
            Architecture::Arm64 => "qemu-system-arm",
        };
        unpack_tool(repository, package, tools)?;
        let script = QEMU_SCRIPT.replace("HOST", Architecture::HOST.linux_name());
        let _ = fs::remove_file(&link);
        fs::write(&link, script.replace("GUEST", guest.linux_name()))?;
        Ok(fs::set_permissions(
            &link,
            fs::Permissions::from_mode(0o755),
        )?)
    }

    /// Provides the busybox that runs in the virtual machine.
    fn fetch_busybox(&self, tools: &Path) -> Result<()> {
        let link = tools.join("busybox");
        let is_for_host = self.repository.architecture == Architecture::HOST;
        if let Some(installed) = which("busybox").filter(|_| is_for_host) {
            return replace_link(&installed, &link);
        }
        unpack_tool(&self.repository, "busybox-static", tools)?;
        let candidates = ["root/bin/busybox", "root/usr/bin/busybox"];
        let path = candidates
            .into_iter()
            .find(|path| tools.join(path).exists());
        replace_link(
            Path::new(path.context("the package has no busybox")?),
            &link,
        )
    }

    /// Downloads the oldest and the newest kernel of each series (such as 6.1) in the Debian
    /// archive.
    pub fn fetch_available(&self) -> Result<Vec<PathBuf>> {
        self.repository.with_lists(|| {
            let packages = oldest_and_newest(self.available_packages(&self.smallest_flavour())?);
            packages.iter().map(|package| self.fetch(package)).collect()
        })
    }

    /// Downloads the oldest kernel and points the link `oldest` to it.
    pub fn fetch_oldest(&self) -> Result<()> {
        let kernel = self.fetch_one(&self.smallest_flavour(), <[String]>::first)?;
        replace_link(Path::new(name_of(&kernel)?), &self.directory.join("oldest"))
    }

    /// Downloads the kernel of a flavour, such as `cloud-amd64`, that `choose` selects. It gets the
    /// names of the packages, oldest first.
    pub fn fetch_one(
        &self,
        flavour: &str,
        choose: fn(&[String]) -> Option<&String>,
    ) -> Result<PathBuf> {
        self.repository.with_lists(|| {
            let packages = self.available_packages(flavour)?;
            self.fetch(choose(&packages).context("no kernel package is available")?)
        })
    }

    /// Returns the flavour of Debian's smallest kernels.
    fn smallest_flavour(&self) -> String {
        format!("cloud-{}", self.repository.architecture.debian_name())
    }

    /// Returns the kernel packages of a flavour in apt's lists, oldest first.
    fn available_packages(&self, flavour: &str) -> Result<Vec<String>> {
        let pattern = format!(r"^{PREFIX}[0-9]+\.[0-9]+\.[0-9].*-{flavour}$");
        let mut names = self.repository.search(&pattern)?;
        names.sort_by_key(|name| version(name));
        ensure!(
            !names.is_empty(),
            "no package matches {pattern}; run `apt-get update`"
        );
        Ok(names)
    }

    /// Downloads and unpacks the kernel in `package`, if it is not in the store yet, or if a lab
    /// now needs other modules.
    fn fetch(&self, package: &str) -> Result<PathBuf> {
        let kernel = self.directory.join(directory_name(package));
        let modules = fs::read_to_string(kernel.join(MODULE_LIST)).unwrap_or_default();
        if !modules.lines().eq(self.modules.iter().copied()) {
            let downloads = self.directory.join("downloads");
            step(format!("fetching {package}"), || {
                let [file] = &self.repository.download(&[package], &downloads)?[..] else {
                    bail!("apt-get did not download exactly one file");
                };
                let new = downloads.join("kernel");
                unpack_kernel(file, &new, &self.modules)?;
                recreate_directory(&kernel)?;
                // Rename the directory last, so that a kernel in the store is always complete.
                Ok(fs::rename(new, &kernel)?)
            })?;
            fs::remove_dir_all(downloads)?;
        }
        Ok(kernel)
    }

    /// Adds a kernel from a file: a Debian package or a kernel image.
    pub fn unpack(&self, file: &Path) -> Result<PathBuf> {
        let name = file.file_name().with_context(|| {
            format!(
                "{} is not a file; pass a .deb or a kernel image",
                file.display()
            )
        })?;
        let kernel = self.directory.join("files").join(name);
        if file.extension().is_some_and(|end| end == "deb") {
            unpack_kernel(file, &kernel, &self.modules)?;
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

fn unpack_tool(repository: &Repository, package: &str, tools: &Path) -> Result<()> {
    let unpack = || repository.unpack_with_dependencies(&[package], &tools.join("root"));
    step(format!("unpacking {package}"), || {
        repository.with_lists(unpack)
    })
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
fn unpack_kernel(package: &Path, kernel: &Path, modules: &[&str]) -> Result<()> {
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
    tar.args(modules.iter().map(|module| format!("*/{module}.ko*")));
    // tar reports an error for modules that are built into the kernel. Ignore it.
    tar.stderr(Stdio::null());
    tar.stdin(archive.stdout.take().context("dpkg-deb has no stdout")?);
    tar.status().context("cannot start tar")?;
    ensure!(
        archive.wait()?.success() && kernel.join("vmlinuz").exists(),
        "{} is not a kernel package",
        package.display()
    );
    Ok(fs::write(kernel.join(MODULE_LIST), modules.join("\n"))?)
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
