//! The files of the container image: `lb`, and a few packages of Debian.

use std::fs::{self, OpenOptions, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use lb_toolchain::output_of;

use crate::licenses;
use crate::packages::Repository;
use crate::step::run;
use crate::workspace::Workspace;

/// The licenses of `lb` and of the packages, as an SPDX expression.
pub const LICENSES: &str = "(MIT OR Apache-2.0) AND LGPL-2.1-or-later AND GPL-2.0-only AND MPL-2.0";

/// The packages, each with the patterns of its files that the image gets.
const PACKAGES: [(&str, &[&str]); 4] = [
    (
        "base-files",
        &["./usr/share/common-licenses", "*/os-release"],
    ),
    ("libc6", &["*/ld-linux*", "*/lib*.so.[0-9]"]),
    ("ca-certificates", &["./usr/share/ca-certificates"]),
    // Compose files have commands and health checks that need a shell.
    ("busybox", &["*/bin/busybox"]),
];

/// The programs of busybox that get a link. busybox cannot be asked for its list, because it may be
/// for another architecture.
const APPLETS: &str = "awk cat chmod cp cut date echo env false grep head hostname id ip kill ls \
                       mkdir mv nc netstat nslookup pidof printf ps rm sed sh sleep tail test \
                       timeout touch tr true wget";

/// The directories that no package creates, with their modes. Any user ID can run the agent.
const DIRECTORIES: [(&str, u32); 5] = [
    ("etc/lb", 0o755),
    ("run/lb", 0o777),
    ("tmp", 0o1777),
    ("usr/local/etc/haproxy", 0o755),
    ("var/lib/lb", 0o777),
];

const TEXTS: [(&str, &str); 2] = [
    (
        "etc/passwd",
        "root:x:0:0::/:/bin/sh\nhaproxy:x:99:99::/:/bin/false\nnobody:x:65534:65534::/:/bin/false\n",
    ),
    ("etc/group", "root:x:0:\nhaproxy:x:99:\nnogroup:x:65534:\n"),
];

/// Returns the files of the packages. Downloads them, unless `directory` has the current versions.
pub fn download(repository: &Repository, directory: &Path) -> Result<Vec<PathBuf>> {
    let names = PACKAGES.map(|(name, _)| name);
    repository.with_lists(|| {
        let mut apt = repository.apt_get();
        let list = output_of(apt.args(["download", "--print-uris"]).args(names));
        let list = list.with_context(|| format!("apt-get does not know {}", names.join(" ")))?;
        let files = list.lines().filter_map(|line| line.split(' ').nth(1));
        let files: Vec<PathBuf> = files.map(|name| directory.join(name)).collect();
        match files.len() == names.len() && files.iter().all(|file| file.exists()) {
            true => Ok(files),
            false => repository.download(&names, directory),
        }
    })
}

/// Writes all files of the image into the empty directory `root`.
pub fn fill(root: &Path, packages: &[PathBuf], binary: &Path, workspace: &Workspace) -> Result<()> {
    // Releases of Debian differ in whether a package has its files in /lib or in /usr/lib.
    for name in ["bin", "lib", "lib64", "sbin"] {
        fs::create_dir_all(root.join("usr").join(name))?;
        symlink(format!("usr/{name}"), root.join(name))?;
    }
    for package in packages {
        unpack(package, root)?;
    }
    for applet in APPLETS.split(' ') {
        symlink("busybox", root.join("usr/bin").join(applet))?;
    }
    write_certificates(root)?;
    for (path, text) in TEXTS {
        fs::write(root.join(path), text)?;
    }
    fs::copy(binary, root.join("usr/bin/lb"))?;
    // The commands of the image haproxy.
    for path in [
        "usr/local/sbin/haproxy",
        "usr/local/bin/docker-entrypoint.sh",
    ] {
        let link = root.join(path);
        fs::create_dir_all(link.parent().unwrap_or(root))?;
        symlink("/usr/bin/lb", link)?;
    }
    let documents = root.join("usr/share/doc/lb");
    fs::create_dir_all(&documents)?;
    for name in ["LICENSE-APACHE", "LICENSE-MIT"] {
        fs::copy(workspace.source(name), documents.join(name))?;
    }
    fs::copy(
        licenses::path(workspace),
        documents.join(licenses::FILE_NAME),
    )?;
    for (path, _) in DIRECTORIES {
        fs::create_dir_all(root.join(path))?;
    }
    // The modes must not depend on the umask.
    run(Command::new("chmod")
        .args(["-R", "u=rwX,go=rX,a-s"])
        .arg(root))?;
    for (path, mode) in DIRECTORIES {
        fs::set_permissions(root.join(path), Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Unpacks the selected files of a package, its license, and its description. Scanners for
/// vulnerabilities read the versions from these descriptions.
fn unpack(package: &Path, root: &Path) -> Result<()> {
    let description = output_of(Command::new("dpkg-deb").arg("--field").arg(package));
    let description = description.with_context(|| format!("cannot read {}", package.display()))?;
    let is_described = |name: &str| description.starts_with(&format!("Package: {name}\n"));
    let selected = PACKAGES.into_iter().find(|(name, _)| is_described(name));
    let (name, patterns) = selected.with_context(|| format!("unknown {}", package.display()))?;
    let files = root.with_extension("tar");
    let mut dpkg = Command::new("dpkg-deb");
    run(dpkg
        .arg("--fsys-tarfile")
        .arg(package)
        .stdout(fs::File::create(&files)?))?;
    let mut tar = Command::new("tar");
    tar.args(["--keep-directory-symlink", "--wildcards", "-xf"]);
    tar.arg(&files).arg("-C").arg(root).args(patterns);
    run(tar.arg(format!("./usr/share/doc/{name}/copyright")))?;
    fs::remove_file(files)?;
    let descriptions = root.join("var/lib/dpkg/status.d");
    fs::create_dir_all(&descriptions)?;
    Ok(fs::write(descriptions.join(name), description + "\n")?)
}

/// Replaces the single certificates by the bundle that `update-ca-certificates` would write. The
/// bundle of this machine is not used, because it may contain private authorities.
fn write_certificates(root: &Path) -> Result<()> {
    let source = root.join("usr/share/ca-certificates");
    let files = fs::read_dir(source.join("mozilla"))?.map(|file| Ok(file?.path()));
    let mut files = files.collect::<Result<Vec<_>>>()?;
    files.sort();
    fs::create_dir_all(root.join("etc/ssl/certs"))?;
    let path = root.join("etc/ssl/certs/ca-certificates.crt");
    let mut bundle = OpenOptions::new().create_new(true).write(true).open(path)?;
    for file in files {
        writeln!(bundle, "{}", fs::read_to_string(file)?.trim_end())?;
    }
    Ok(fs::remove_dir_all(source)?)
}
