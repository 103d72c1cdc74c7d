//! Builds the RPM with `rpmbuild`, from the files and the description of the Debian package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use lb_toolchain::output_of;

use crate::build::Profile;
use crate::package::VERSION;
use crate::packages::{recreate_directory, unpack};
use crate::step::run;
use crate::workspace::Workspace;

/// The directories that belong to the RPM, with all directories below them. The other packages
/// that have some of them may not be installed.
const OWN_DIRECTORIES: [&str; 7] = [
    "/etc/lb",
    "/etc/logrotate.d",
    "/usr/share/bash-completion",
    "/usr/share/doc/lb",
    "/usr/share/fish",
    "/usr/share/lb",
    "/usr/share/zsh",
];

/// The unpacked files of an RPM.
pub struct Rpm<'a> {
    workspace: &'a Workspace,
    profile: Profile,
    description: String,
    /// The directory for `rpmbuild`. The files are in `tree`.
    directory: PathBuf,
}

impl<'a> Rpm<'a> {
    /// Takes the content of a Debian package, which has an `lb` that was built with `profile`.
    pub fn from_debian(workspace: &'a Workspace, package: &Path, profile: Profile) -> Result<Self> {
        let directory = workspace.output_directory("package").join("rpmbuild");
        recreate_directory(&directory)?;
        let tree = directory.join("tree");
        unpack(&[package.to_owned()], &tree)?;
        // Only Debian's zsh reads the first directory.
        let zsh = tree.join("usr/share/zsh");
        fs::rename(zsh.join("vendor-completions"), zsh.join("site-functions"))?;
        let mut dpkg = Command::new("dpkg-deb");
        let field = output_of(dpkg.arg("--field").arg(package).arg("Description"));
        let field = field.context("the Debian package has no description")?;
        // The first line is the summary, and a dot stands for an empty line.
        let lines = field.lines().skip(1).map(str::trim);
        let lines = lines.map(|line| if line == "." { "" } else { line });
        Ok(Self {
            workspace,
            profile,
            description: lines.collect::<Vec<_>>().join("\n"),
            directory,
        })
    }

    /// Returns the path of the file that is installed as `path`, which is relative to the root.
    pub fn file(&self, path: &str) -> PathBuf {
        self.directory.join("tree").join(path)
    }

    /// Writes the RPM with this release number to `output`, a directory, and returns its path.
    pub fn write(&self, release: u32, output: &Path) -> Result<PathBuf> {
        let (tree, list) = (self.file(""), self.directory.join("files"));
        let mut lines = Vec::new();
        list_files(&tree, "", &mut lines)?;
        lines.sort();
        fs::write(&list, lines.join("\n"))?;
        let architecture = self.workspace.architecture().linux_name();
        let name = format!("lb-{VERSION}-{release}.{architecture}.rpm");
        let compression = match self.profile {
            Profile::Dev | Profile::Test => "w1.gzdio",
            Profile::Release => "w6.xzdio",
        };
        let text = |path: &Path| path.display().to_string();
        let mut rpmbuild = Command::new("rpmbuild");
        rpmbuild.args(["-bb", "--quiet", "--nodeps"]);
        rpmbuild.arg(format!("--target={architecture}-linux"));
        for (name, value) in [
            ("lb_version", VERSION.to_owned()),
            ("lb_release", release.to_string()),
            ("lb_description", format!("{{{}}}", self.description)),
            ("lb_tree", text(&tree)),
            ("lb_files", text(&list)),
            ("_topdir", text(&self.directory)),
            // Debian's rpm would create a database in the home directory.
            ("_dbpath", text(&self.directory.join("database"))),
            ("_rpmdir", text(output)),
            ("_rpmfilename", name.clone()),
            ("_buildhost", "lb.invalid".to_owned()),
            ("_binary_payload", compression.to_owned()),
        ] {
            rpmbuild.arg("--define").arg(format!("{name} {value}"));
        }
        rpmbuild.stdout(Stdio::null());
        fs::create_dir_all(output)?;
        run(rpmbuild.arg(self.workspace.source("lb-userspace/package/lb.spec")))?;
        Ok(output.join(name))
    }
}

impl Drop for Rpm<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Adds the lines of the section `%files` for `directory`, which is installed as `installed`.
fn list_files(directory: &Path, installed: &str, lines: &mut Vec<String>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let path = format!("{installed}/{}", entry.file_name().display());
        if !entry.file_type()?.is_dir() {
            lines.push(format!("{}\"{path}\"", file_directive(&path)));
            continue;
        }
        let is_below = |own| Path::new(&path).starts_with(own);
        if OWN_DIRECTORIES.into_iter().any(is_below) {
            lines.push(format!("%dir \"{path}\""));
        }
        list_files(&entry.path(), &path, lines)?;
    }
    Ok(())
}

/// Returns the directive for a file. `rpmbuild` recognizes the documentation by itself.
fn file_directive(path: &str) -> &'static str {
    match path {
        "/usr/share/doc/lb/copyright" | "/usr/share/doc/lb/THIRD-PARTY-LICENSES" => "%license ",
        _ if path.starts_with("/etc/") => "%config(noreplace) ",
        _ => "",
    }
}
