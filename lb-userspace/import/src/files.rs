//! The files of a configuration: the files on the command line, and the files that `include`
//! directives refer to.
//!
//! The lines of all files are numbered consecutively, so that one number identifies a line and its
//! file. [`Files::locate`] returns the position for messages.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use glob::{MatchOptions, Pattern};
use lb_config::{FILE_MAX, read_file};

use super::limits::{INCLUDES_MAX, Limit};
use super::line::Line;
use super::{ImportError, encoding};

/// A configuration file.
#[derive(Clone, Debug)]
pub struct InputFile {
    /// The path. It is shown in messages, and relative includes start in its directory.
    pub path: PathBuf,
    /// The content.
    pub bytes: Vec<u8>,
}

impl InputFile {
    /// Reads a file, or the configuration files in a directory.
    ///
    /// # Errors
    /// The path that could not be read, and the error of the operating system.
    pub fn read(path: &Path) -> Result<Vec<Self>, (PathBuf, io::Error)> {
        let paths = match path.is_dir() {
            true => list_directory(path).map_err(|error| (path.to_owned(), error))?,
            false => vec![path.to_owned()],
        };
        let files = paths.into_iter().map(|path| match read_file(&path) {
            Ok(bytes) => Ok(Self { path, bytes }),
            Err(error) => Err((path, error)),
        });
        files.collect()
    }
}

/// Returns the files that the load balancer reads: `nginx.conf` and `keepalived.conf` include the
/// other files of their directory. HAProxy reads all `*.cfg` in alphabetical order.
fn list_directory(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let main_files = ["nginx.conf", "keepalived.conf"].map(|name| directory.join(name));
    if let Some(file) = main_files.into_iter().find(|file| file.is_file()) {
        return Ok(vec![file]);
    }
    let entries = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    let with_extension = |extension: &str| -> Vec<PathBuf> {
        let is_hidden = |path: &Path| {
            let name = path.file_name().unwrap_or_default();
            name.as_encoded_bytes().starts_with(b".")
        };
        let files = paths.iter().filter(|path| {
            path.extension() == Some(OsStr::new(extension)) && !is_hidden(path) && path.is_file()
        });
        files.cloned().collect()
    };
    let found = ["cfg", "conf"].map(with_extension);
    found
        .into_iter()
        .find(|files| !files.is_empty())
        .ok_or_else(|| {
            let reason = "the directory has no file *.cfg or *.conf";
            io::Error::new(io::ErrorKind::NotFound, reason)
        })
}

/// The position of a message: `FILE:LINE`, or `FILE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    /// The path of the file.
    pub path: PathBuf,
    /// The line number, starting at 1. `None`: the message is about the whole file.
    pub line: Option<usize>,
}

impl fmt::Display for Location {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        match self.line {
            Some(line) => write!(out, "{path}:{line}"),
            None => write!(out, "{path}"),
        }
    }
}

/// The files that were read so far. The number of a file is its index in this list.
#[derive(Debug, Default)]
pub(super) struct Files {
    list: Vec<File>,
    /// The numbers of the files, by their path without symbolic links.
    numbers: HashMap<PathBuf, usize>,
    /// The size of all files in bytes.
    size: usize,
}

#[derive(Clone, Debug)]
struct File {
    path: PathBuf,
    first_line: usize,
    text: String,
}

impl Files {
    /// Adds a file and returns its number.
    pub(super) fn add(&mut self, file: InputFile) -> Result<usize, ImportError> {
        let next_line = |last: &File| last.first_line + last.text.lines().count();
        let first_line = self.list.last().map_or(1, next_line);
        let decoded = encoding::decode(&file.bytes, first_line);
        // An empty file has one line, so that no two files have the same first line.
        let mut text = decoded.as_ref().cloned().unwrap_or_default();
        if !text.ends_with('\n') {
            text.push('\n');
        }
        self.numbers
            .entry(real_path(&file.path))
            .or_insert(self.list.len());
        self.size += file.bytes.len();
        self.list.push(File {
            path: file.path,
            first_line,
            text,
        });
        Limit::Files.check(self.size > FILE_MAX, first_line)?;
        decoded.map(|_| self.list.len() - 1)
    }

    /// Returns the text of all files.
    pub(super) fn joined_text(&self) -> String {
        self.texts().map(|(_, text)| text).collect()
    }

    /// Returns the number of files.
    pub(super) fn count(&self) -> usize {
        self.list.len()
    }

    /// Returns the number of the first line, and the text of a file.
    pub(super) fn text(&self, file: usize) -> (usize, &str) {
        let file = &self.list[file];
        (file.first_line, &file.text)
    }

    /// Returns the number of the first line, and the text of each file.
    pub(super) fn texts(&self) -> impl Iterator<Item = (usize, &str)> {
        (0..self.count()).map(move |file| self.text(file))
    }

    /// Returns the number of the first line of each file.
    pub(super) fn first_lines(&self) -> impl Iterator<Item = usize> {
        self.list.iter().map(|file| file.first_line)
    }

    /// Returns the file that contains `line`, and the line number within that file. If `line` is
    /// `None`, returns the first file without a line number.
    pub(super) fn locate(&self, line: Option<usize>) -> Location {
        let next = self
            .list
            .partition_point(|file| line.is_some_and(|line| file.first_line <= line));
        let file = self.list.get(next.saturating_sub(1));
        Location {
            path: file.map(|file| file.path.clone()).unwrap_or_default(),
            line: line
                .zip(file)
                .map(|(line, file)| line - file.first_line + 1),
        }
    }

    /// Returns the position of a line for a comment: `line 5`, or `pg.cfg:5` with several files.
    pub(super) fn describe_line(&self, line: usize) -> String {
        match self.list.len() {
            1 => format!("line {line}"),
            _ => self.locate(Some(line)).to_string(),
        }
    }

    /// Returns the names of the files for a comment.
    pub(super) fn describe(&self) -> String {
        let name = self.list.first().and_then(|file| file.path.file_name());
        let name = name.unwrap_or_default().to_string_lossy();
        match self.list.len() - 1 {
            0 => name.into_owned(),
            1 => format!("{name} and 1 more file"),
            more => format!("{name} and {more} more files"),
        }
    }

    /// Finds the files that the line `include PATTERN` names, and reads those that are new.
    /// Returns their numbers in alphabetical order, or `None` if they are not on this host.
    ///
    /// Relative paths start in the directory of the file `main`. The configuration may be a copy
    /// from another host, so paths below `/etc/nginx/` and `/etc/keepalived/` are first looked up
    /// in the directory of `main`. If no path matches, the files that were already read are matched
    /// by their file name alone.
    pub(super) fn include(
        &mut self,
        line: &Line,
        main: usize,
    ) -> Result<Option<Vec<usize>>, ImportError> {
        // In these programs, `**` is not recursive.
        let pattern = &*line.word(1).replace("**", "*");
        let directory = self.list[main].path.parent().unwrap_or(Path::new(""));
        let directory = PathBuf::from(Pattern::escape(&directory.to_string_lossy()));
        let path_in_copy = ["/etc/nginx/", "/etc/keepalived/"]
            .iter()
            .find_map(|directory| pattern.strip_prefix(directory));
        // `join` returns an absolute pattern unchanged.
        let patterns = [path_in_copy.unwrap_or(pattern), pattern].map(|path| directory.join(path));
        for pattern in &patterns {
            let options = MatchOptions {
                case_sensitive: true,
                require_literal_separator: true,
                require_literal_leading_dot: true,
            };
            let paths = glob::glob_with(&pattern.to_string_lossy(), options);
            let paths = paths.into_iter().flatten().flatten();
            let paths = paths.filter(|path| path.is_file());
            let paths: Vec<PathBuf> = paths.take(INCLUDES_MAX + 1).collect();
            Limit::Includes.check(paths.len() > INCLUDES_MAX, line.number)?;
            if !paths.is_empty() {
                let numbers = paths.into_iter().map(|path| self.read(path, line));
                return numbers.collect::<Result<_, _>>().map(Some);
            }
        }
        let name = Path::new(pattern).file_name().unwrap_or_default();
        let name = Pattern::new(&name.to_string_lossy()).unwrap_or_default();
        let name_matches = |file: &File| {
            let own_name = file.path.file_name().unwrap_or_default();
            name.matches(&own_name.to_string_lossy())
        };
        let matching_files =
            (0..self.list.len()).filter(|&file| file != main && name_matches(&self.list[file]));
        let matching_files: Vec<usize> = matching_files.collect();
        // A wildcard pattern may match no file. If its directory exists, the result is an empty
        // list, and the files do not count as missing.
        let is_empty_directory = name.as_str().contains(['*', '?', '['])
            && patterns[0].parent().is_some_and(Path::is_dir);
        Ok(Some(matching_files)
            .filter(|matching_files| !matching_files.is_empty() || is_empty_directory))
    }

    /// Returns the number of an included file, and reads it if it is new.
    fn read(&mut self, path: PathBuf, line: &Line) -> Result<usize, ImportError> {
        if let Some(&file) = self.numbers.get(&real_path(&path)) {
            return Ok(file);
        }
        let bytes = read_file(&path).map_err(|error| ImportError::Unreadable {
            line: line.number,
            file: path.clone(),
            reason: error.to_string(),
        })?;
        self.add(InputFile { path, bytes })
    }
}

fn real_path(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}
