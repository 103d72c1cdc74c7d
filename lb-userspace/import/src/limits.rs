//! Limits for the configuration that is imported.
//!
//! A short file can stand for a huge configuration: includes, `defaults`, variables and port ranges
//! all repeat its lines. Each repetition is charged to a [`Budget`], and the remaining work is
//! linear in the charged size.

use std::iter::Sum;
use std::ops::Add;

use lb_common::tables::target::TargetId;
use lb_config::FILE_MAX;

use super::ImportError;
use super::line::Line;

/// Maximum nesting of blocks, of conditions, of includes and of parameters.
pub(super) const DEPTH_MAX: usize = 16;
/// Maximum number of includes. Each file counts each time that it is included.
pub(super) const INCLUDES_MAX: usize = 20_000;
/// Maximum length of a word in bytes.
pub(super) const WORD_MAX: usize = 16 << 10;
/// Maximum number of servers, counted once for each port that uses them. Target ID 0 is reserved.
pub(super) const TARGETS_MAX: usize = TargetId::CAPACITY as usize - 1;
/// Maximum size of the configuration with all repetitions.
pub(super) const EXPANDED_MAX: Size = Size {
    lines: 500_000,
    words: 2_000_000,
    bytes: 32 << 20,
};

/// A limit that a configuration exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Limit {
    /// The size of all files.
    #[error("the files are larger than {} MiB together; import them in parts", FILE_MAX >> 20)]
    Files,
    /// The nesting of the named construct.
    #[error("{0} are nested more than {DEPTH_MAX} deep; use fewer levels")]
    Depth(&'static str),
    /// The number of includes.
    #[error("there are more than {INCLUDES_MAX} includes; include each file only once")]
    Includes,
    /// The length of a word.
    #[error("a word is longer than {WORD_MAX} bytes; shorten it")]
    Word,
    /// The number of servers of all services.
    #[error(
        "the ports up to this line have more than {TARGETS_MAX} servers together; use fewer ports"
    )]
    Targets,
    /// The size with all repetitions.
    #[error(
        "the configuration has more than {} lines, {} words or {} MiB, if lines that are included, \
         inherited or used for several ports count each time; import it in parts",
        EXPANDED_MAX.lines, EXPANDED_MAX.words, EXPANDED_MAX.bytes >> 20
    )]
    Expanded,
}

impl Limit {
    /// Returns an error for the line with this number if `is_exceeded` is true.
    pub(super) const fn check(self, is_exceeded: bool, line: usize) -> Result<(), ImportError> {
        match is_exceeded {
            true => Err(ImportError::AboveLimit { line, limit: self }),
            false => Ok(()),
        }
    }
}

/// The size of a part of the configuration.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    pub(super) lines: usize,
    pub(super) words: usize,
    pub(super) bytes: usize,
}

impl Size {
    pub(super) const LINE: Self = Self {
        lines: 1,
        words: 0,
        bytes: 0,
    };

    pub(super) fn of(line: &Line) -> Self {
        Self {
            lines: 1,
            words: line.words.len(),
            bytes: line.words.iter().map(String::len).sum(),
        }
    }

    pub(super) fn words(words: usize) -> Self {
        Self {
            words,
            ..Self::default()
        }
    }

    pub(super) fn bytes(bytes: usize) -> Self {
        Self {
            bytes,
            ..Self::default()
        }
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            lines: self.lines + other.lines,
            words: self.words + other.words,
            bytes: self.bytes + other.bytes,
        }
    }
}

impl Sum for Size {
    fn sum<I: Iterator<Item = Self>>(sizes: I) -> Self {
        sizes.fold(Self::default(), Add::add)
    }
}

/// The size of all lines that were processed so far.
#[derive(Debug, Default)]
pub(super) struct Budget(Size);

impl Budget {
    /// Charges work that the line with this number causes. Call it before the work is done.
    pub(super) fn charge(&mut self, size: Size, line: usize) -> Result<(), ImportError> {
        self.0 = self.0 + size;
        let is_exceeded = self.0.lines > EXPANDED_MAX.lines
            || self.0.words > EXPANDED_MAX.words
            || self.0.bytes > EXPANDED_MAX.bytes;
        Limit::Expanded.check(is_exceeded, line)
    }

    /// Charges a line that was read from a file.
    pub(super) fn charge_line(&mut self, line: &Line) -> Result<(), ImportError> {
        let has_long_word = line.words.iter().any(|word| word.len() > WORD_MAX);
        Limit::Word.check(has_long_word, line.number)?;
        self.charge(Size::of(line), line.number)
    }
}
