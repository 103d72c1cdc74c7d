//! A line of another load balancer's configuration.

use super::mapping::{Effect, Table};
use super::model::Notes;

/// The words of a directive, its line number, and whether it was inherited from `defaults`.
#[derive(Clone, Debug, Default)]
pub(super) struct Line {
    pub(super) number: usize,
    pub(super) words: Vec<String>,
    pub(super) inherited: bool,
}

impl Line {
    /// Returns a line with the same number and other words.
    pub(super) fn with_words(&self, words: &[&str]) -> Self {
        Self {
            number: self.number,
            words: words.iter().map(|word| (*word).to_owned()).collect(),
            inherited: self.inherited,
        }
    }

    /// Returns a word in lower case, because directives are case-insensitive.
    pub(super) fn lowercase_word(&self, index: usize) -> String {
        self.word(index).to_ascii_lowercase()
    }

    /// Returns a word, or `""` if there is none.
    pub(super) fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", String::as_str)
    }

    /// Returns the word that follows `keyword`.
    pub(super) fn word_after(&self, keyword: &str) -> Option<&str> {
        let mut words = self.words.iter();
        words.find(|word| word.eq_ignore_ascii_case(keyword))?;
        words.next().map(String::as_str)
    }

    /// Returns the word at `index` and all words after it.
    pub(super) fn words_from(&self, index: usize) -> &[String] {
        self.words.get(index..).unwrap_or_default()
    }

    /// Returns the line for messages: shortened, without control characters.
    pub(super) fn summary(&self) -> String {
        const LENGTH_MAX: usize = 60;
        let line = self.words.join(" ");
        let visible = line.chars().filter(|character| !character.is_control());
        let shown: String = visible.clone().take(LENGTH_MAX).collect();
        match visible.count() > LENGTH_MAX {
            true => format!("{shown}…"),
            false => shown,
        }
    }

    /// Adds a note about something that clients and servers do not notice.
    pub(super) fn info(&self, reason: impl Into<String>, notes: &mut Notes) {
        notes.info(self.number, self.summary(), reason);
    }

    /// Adds a note about a difference that clients or servers can notice.
    pub(super) fn warn(&self, reason: impl Into<String>, notes: &mut Notes) {
        notes.warn(self.number, self.summary(), reason);
    }

    /// Adds a note for a line that `lb` does not need or support, with the remark from `table`.
    pub(super) fn report_omitted(&self, table: &Table, notes: &mut Notes) {
        let (reason, changes_behavior) = match table.find(&self.words) {
            Some(row) if row.effect != Effect::Converted => {
                (row.remark, row.effect == Effect::ChangesBehavior)
            }
            Some(_) => ("it has no effect here", false),
            None => ("`lb import` does not know this directive", true),
        };
        notes.add(
            self.number,
            self.summary(),
            reason.to_owned(),
            changes_behavior,
        );
    }
}
