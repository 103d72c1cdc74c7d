//! Problems of a configuration file: the position, the reason and how to fix it.
//!
//! The whole file is read even if it has problems, so that one run of `lb check` shows all of
//! them. Each problem is one line: `FILE:LINE:COLUMN: reason; fix`.
//!
//! A file may have a problem in every line. The time to report the problems still grows only
//! linearly with the size of the file.

use std::cell::RefCell;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use super::other_balancers::find_synonym;
use crate::base::text::printable;
use crate::secrets::hide_passwords;

/// Maximum number of problems that are collected.
const PROBLEMS_MAX: usize = 100_000;

/// Maximum number of problems in a message, except for `lb check`.
const PROBLEMS_SHOWN_MAX: usize = 20;

/// Maximum number of known words in a message. Enough for the keys of any table.
const WORDS_LISTED_MAX: usize = 50;

/// Maximum length of a message in bytes. Only a message that quotes a long value is longer.
const MESSAGE_MAX: usize = 4096;

/// The reason why no configuration was loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file could not be read.
    #[error("{}: {}", path.display(), explain_io_error(source))]
    Unreadable {
        /// The path as given by the user.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file is invalid. The message shows the first problems and the number of further
    /// problems.
    #[error("{}", ProblemList { path, problems })]
    Invalid {
        /// The path as given by the user.
        path: PathBuf,
        /// In the order of the file. Never empty.
        problems: Vec<Problem>,
    },
    /// The agent cannot run with a `haproxy.cfg`. There is one line for each reason.
    #[error(
        "{}\nlb cannot do what these lines ask for; change them, or convert the file with `lb \
         import` and edit the result",
        .0.join("\n")
    )]
    NotConverted(Vec<String>),
}

/// One problem of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Starting at 1.
    pub line: usize,
    /// In characters, starting at 1.
    pub column: usize,
    /// The reason and, if possible, how to fix it.
    pub message: String,
}

/// Prints the first problems, one per line, without a line feed at the end.
struct ProblemList<'a> {
    path: &'a Path,
    problems: &'a [Problem],
}

impl fmt::Display for ProblemList<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        for (index, problem) in self.problems.iter().take(PROBLEMS_SHOWN_MAX).enumerate() {
            let Problem {
                line,
                column,
                message,
            } = problem;
            let separator = if index == 0 { "" } else { "\n" };
            write!(out, "{separator}{path}:{line}:{column}: {message}")?;
        }
        match self.problems.len().saturating_sub(PROBLEMS_SHOWN_MAX) {
            0 => Ok(()),
            more => write!(
                out,
                "\n{path}: {more} more problems; `lb check -f {path}` lists all"
            ),
        }
    }
}

/// Returns why the configuration file cannot be read, and how to fix that.
pub fn explain_io_error(source: &io::Error) -> String {
    match source.kind() {
        io::ErrorKind::NotFound => {
            "no such file; create it, or select another one with --config".to_owned()
        }
        io::ErrorKind::IsADirectory => "this is a directory; select a file".to_owned(),
        io::ErrorKind::PermissionDenied => {
            "permission denied; make the file readable for this user".to_owned()
        }
        _ => format!("cannot be read: {source}"),
    }
}

/// Collects problems with their byte offsets, in any order.
#[derive(Debug, Default)]
pub(crate) struct Problems {
    found: RefCell<Vec<(usize, String)>>,
}

impl Problems {
    /// Adds a problem at `span`. The message may quote the file.
    pub(crate) fn report(&self, span: &Range<usize>, message: impl Into<String>) {
        let mut found = self.found.borrow_mut();
        if found.len() < PROBLEMS_MAX {
            found.push((span.start, message.into()));
        } else if found.len() == PROBLEMS_MAX {
            let message = format!("more than {PROBLEMS_MAX} problems; the rest is not listed");
            found.push((usize::MAX, message));
        }
    }

    /// Replaces each message for which `rewrite` returns a new one. `rewrite` also gets the offset.
    pub(crate) fn rewrite(&self, rewrite: impl Fn(usize, &str) -> Option<String>) {
        for (offset, message) in self.found.borrow_mut().iter_mut() {
            if let Some(new) = rewrite(*offset, message) {
                *message = new;
            }
        }
    }

    /// Returns true if no problem was reported.
    pub(crate) fn is_empty(&self) -> bool {
        self.found.borrow().is_empty()
    }

    /// Returns true if there are more problems than a message shows. The caller can then skip the
    /// slow search for similar names.
    pub(crate) fn exceed_shown_max(&self) -> bool {
        self.found.borrow().len() > PROBLEMS_SHOWN_MAX
    }

    /// Returns the problems in the order of `text`, with line and column.
    pub(crate) fn into_sorted(self, text: &str) -> Vec<Problem> {
        let mut found = self.found.into_inner();
        found.sort_by_key(|(offset, _)| *offset);
        let mut position = Position::START;
        let problems = found.into_iter().map(|(offset, message)| {
            position = position.advance_to(offset, text);
            Problem {
                line: position.line,
                column: position.column,
                message: to_short_line(&hide_passwords(&message)),
            }
        });
        problems.collect()
    }
}

/// Replaces control characters, and removes the middle of a long message: the fix is at its end.
fn to_short_line(message: &str) -> String {
    if message.len() <= MESSAGE_MAX {
        return printable(message);
    }
    let start = &message[..message.floor_char_boundary(200)];
    let end = &message[message.floor_char_boundary(message.len() - 200)..];
    printable(&format!("{start}…{end}"))
}

/// A position in a text, as byte offset and as line and column.
#[derive(Clone, Copy)]
struct Position {
    offset: usize,
    line: usize,
    column: usize,
}

impl Position {
    const START: Self = Self {
        offset: 0,
        line: 1,
        column: 1,
    };

    /// Returns the position of a later `offset`. An offset beyond the end of the text is treated as
    /// the end.
    fn advance_to(self, offset: usize, text: &str) -> Self {
        let offset = offset.min(text.len());
        let skipped = text.get(self.offset..offset).unwrap_or_default();
        let (line, column, rest) = match skipped.rfind('\n') {
            Some(end) => {
                let lines = skipped.bytes().filter(|byte| *byte == b'\n').count();
                (self.line + lines, 1, &skipped[end + 1..])
            }
            None => (self.line, self.column, skipped),
        };
        Self {
            offset,
            line,
            column: column + rest.chars().count(),
        }
    }
}

/// Returns line and column of a byte offset, both starting at 1. An offset beyond the end of the
/// text is treated as the end.
pub(crate) fn line_and_column(text: &str, offset: usize) -> (usize, usize) {
    let Position { line, column, .. } = Position::START.advance_to(offset, text);
    (line, column)
}

/// The start of each line, for fast lookups of many offsets.
pub(crate) struct LineStarts(Vec<usize>);

impl LineStarts {
    /// Finds the lines of `text`.
    pub(crate) fn new(text: &str) -> Self {
        let ends = text.match_indices('\n').map(|(end, _)| end + 1);
        Self(std::iter::once(0).chain(ends).collect())
    }

    /// Returns the line number of a byte offset, starting at 1.
    pub(crate) fn line(&self, offset: usize) -> usize {
        self.0.partition_point(|start| *start <= offset)
    }
}

/// Returns a suggestion for an unknown word: the name in `lb` for a word of another load
/// balancer, a similar known word, or the list of known words.
pub(crate) fn suggest_word(unknown: &str, known: &[&str]) -> String {
    if let Some(word) = find_synonym(unknown, known) {
        return format!("in lb, it is called \"{word}\"");
    }
    match find_similar(unknown, known) {
        Some(word) => format!("did you mean \"{word}\"?"),
        None => format!("known: {}", quote_list(known)),
    }
}

/// Returns the most similar known word. One edit is allowed for every three characters.
fn find_similar<'a>(unknown: &str, known: &[&'a str]) -> Option<&'a str> {
    let unknown = unknown.to_lowercase();
    let length = unknown.chars().count();
    let distance_max = (length / 3).max(1);
    known
        .iter()
        // The comparison is slow for long words, so skip words if their length differs too much.
        .filter(|word| word.chars().count().abs_diff(length) <= distance_max)
        .map(|word| {
            let distance = strsim::damerau_levenshtein(&unknown, &word.to_lowercase());
            (distance, *word)
        })
        .filter(|(distance, _)| *distance <= distance_max)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, word)| word)
}

/// Returns true if `found` is `word` or a misspelling of it.
pub(crate) fn is_similar(found: &str, word: &str) -> bool {
    find_similar(found, &[word]).is_some()
}

/// Formats words as `"a", "b", "c"`. Long lists end with the number of other words.
fn quote_list(words: &[&str]) -> String {
    let shown_words = words.iter().take(WORDS_LISTED_MAX);
    let quoted: Vec<String> = shown_words.map(|word| format!("\"{word}\"")).collect();
    let quoted = quoted.join(", ");
    match words.len().saturating_sub(WORDS_LISTED_MAX) {
        0 => quoted,
        more => format!("{quoted} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_counts_characters_from_one() {
        let text = "a = 1\nné = 2\n";
        assert_eq!(line_and_column(text, 0), (1, 1));
        assert_eq!(line_and_column(text, 6), (2, 1));
        // The offset is in bytes: `é` has two bytes, but is one column.
        assert_eq!(line_and_column(text, 10), (2, 4));
        assert_eq!(line_and_column(text, 1000), (3, 1));
    }

    #[test]
    fn a_line_is_found_by_any_offset_in_it() {
        let text = "a\n\nbé\n";
        let lines = LineStarts::new(text);
        for offset in (0..=text.len()).filter(|&offset| text.is_char_boundary(offset)) {
            assert_eq!(
                lines.line(offset),
                line_and_column(text, offset).0,
                "{offset}"
            );
        }
        assert_eq!(lines.line(1000), 4);
    }

    #[test]
    fn only_the_first_problems_are_shown() {
        let problem = |line| Problem {
            line,
            column: 1,
            message: "no".to_owned(),
        };
        let error = |count| LoadError::Invalid {
            path: "lb.toml".into(),
            problems: (1..=count).map(problem).collect(),
        };
        let output = error(PROBLEMS_SHOWN_MAX).to_string();
        assert_eq!(output.lines().count(), PROBLEMS_SHOWN_MAX);
        let output = error(20_000).to_string();
        assert_eq!(output.lines().count(), PROBLEMS_SHOWN_MAX + 1);
        let last = "lb.toml: 19980 more problems; `lb check -f lb.toml` lists all";
        assert_eq!(output.lines().last(), Some(last));
    }

    #[test]
    fn control_characters_of_the_file_are_replaced() {
        let problems = Problems::default();
        problems.report(&(0..1), "unknown word \"\u{1b}[2J\n\"");
        let problems = problems.into_sorted("x");
        assert_eq!(problems[0].message, "unknown word \"?[2J?\"");
    }

    #[test]
    fn a_typo_is_similar() {
        let known = ["listen", "pool", "route"];
        assert_eq!(find_similar("lisetn", &known), Some("listen"));
        assert_eq!(find_similar("Listen", &known), Some("listen"));
        assert_eq!(find_similar("pol", &known), Some("pool"));
    }

    #[test]
    fn another_word_is_not_similar() {
        assert_eq!(find_similar("colour", &["listen", "pool", "route"]), None);
        assert_eq!(find_similar("x", &["ab"]), None);
    }
}
