//! Creates the files of a virtual machine as an initramfs (a cpio archive).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use cpio::newc::{self, Builder, ModeFileType};
use rustix::fs::{MemfdFlags, memfd_create};

/// The files by their path in the virtual machine. The order ensures that directories come before
/// their content.
#[derive(Debug, Default)]
pub struct Image(BTreeMap<PathBuf, Content>);

#[derive(Debug)]
enum Content {
    Directory,
    Text(String),
    CopyOf(PathBuf),
    LinkTo(PathBuf),
}

impl Image {
    /// Adds a directory and its parents.
    pub fn add_directory(&mut self, guest_path: impl AsRef<Path>) {
        for directory in guest_path.as_ref().ancestors() {
            self.0.insert(directory.to_owned(), Content::Directory);
        }
    }

    /// Adds an executable file with this text.
    pub fn add_text(&mut self, guest_path: impl AsRef<Path>, text: &str) {
        self.add(guest_path.as_ref(), Content::Text(text.to_owned()));
    }

    /// Adds a copy of a file of the host.
    pub fn add_file(&mut self, guest_path: impl AsRef<Path>, file: &Path) {
        self.add(guest_path.as_ref(), Content::CopyOf(file.to_owned()));
    }

    /// Adds the files, directories and symbolic links in a directory of the host.
    pub fn add_tree(&mut self, guest_path: &Path, directory: &Path) -> Result<()> {
        self.add_directory(guest_path);
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let (guest_path, file) = (guest_path.join(entry.file_name()), entry.path());
            if file.is_symlink() {
                self.add(&guest_path, Content::LinkTo(fs::read_link(file)?));
            } else if file.is_dir() {
                self.add_tree(&guest_path, &file)?;
            } else {
                self.add_file(guest_path, &file);
            }
        }
        Ok(())
    }

    /// Adds a program of the host and its libraries.
    pub fn add_program(&mut self, program: &Path) -> Result<()> {
        self.add_file(program, program);
        let output = Command::new("ldd").arg(program).output();
        // For a static program, the output has no paths.
        let output = output.context("cannot start `ldd`")?.stdout;
        for word in String::from_utf8_lossy(&output).split_whitespace() {
            if word.starts_with('/') {
                self.add_file(word, Path::new(word));
            }
        }
        Ok(())
    }

    fn add(&mut self, guest_path: &Path, content: Content) {
        if let Some(directory) = guest_path.parent() {
            self.add_directory(directory);
        }
        self.0.insert(guest_path.to_owned(), content);
    }

    /// Returns the archive as a file in memory. Child processes inherit its file descriptor.
    pub fn create_archive(self) -> Result<File> {
        let archive = File::from(memfd_create("initramfs", MemfdFlags::empty())?);
        let mut output = BufWriter::new(&archive);
        for (number, (guest_path, content)) in (1..).zip(self.0) {
            let (kind, bytes) = match content {
                Content::Directory => (ModeFileType::Directory, Vec::new()),
                Content::Text(text) => (ModeFileType::Regular, text.into_bytes()),
                Content::LinkTo(target) => (
                    ModeFileType::Symlink,
                    target.into_os_string().into_encoded_bytes(),
                ),
                Content::CopyOf(file) => {
                    let bytes = fs::read(&file);
                    let bytes = bytes.with_context(|| format!("cannot read {}", file.display()))?;
                    (ModeFileType::Regular, bytes)
                }
            };
            let name = guest_path.strip_prefix("/")?.to_str();
            let name = name.with_context(|| format!("{} is not UTF-8", guest_path.display()))?;
            if name.is_empty() {
                continue;
            }
            let entry = Builder::new(name).ino(number).mode(0o755);
            let entry = entry.set_mode_file_type(kind);
            let mut entry = entry.write(output, u32::try_from(bytes.len())?);
            entry.write_all(&bytes)?;
            output = entry.finish()?;
        }
        newc::trailer(output)?.flush()?;
        Ok(archive)
    }
}
