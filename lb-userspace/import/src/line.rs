//! A line of another load balancer's configuration.

use lb_config::secrets::{HIDDEN, hide_query};
use lb_config::text::{is_unprintable, shorten};

use super::mapping::{Effect, Table};
use super::model::{Notes, Severity};

/// Keywords that are followed by a password or a token, and the number of words in between.
const SECRET_KEYWORDS: [(&str, usize); 13] = [
    ("add-header", 1),
    ("agent-send", 0),
    ("auth", 0),
    ("auth_pass", 0),
    ("body", 0),
    ("body-lf", 0),
    ("hdr", 1),
    ("insecure-password", 0),
    ("password", 0),
    ("presetenv", 1),
    ("proxy_set_header", 1),
    ("set-header", 1),
    ("setenv", 1),
];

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

    /// Returns the line for messages: shortened, without secrets and control characters.
    pub(super) fn summary(&self) -> String {
        const LENGTH_MAX: usize = 60;
        let words = self.words.iter().take(LENGTH_MAX);
        let mut words: Vec<String> = words.map(|word| hide_query(word)).collect();
        if let Some(start) = self.first_secret_word(words.len()) {
            words.splice(start.., [HIDDEN.to_owned()]);
        }
        let line = words.join(" ");
        // `option httpchk` can have headers after a line break.
        let line = match line.trim_end().split_once("\r\n") {
            Some((request, _)) => format!("{request} {HIDDEN}"),
            None => line,
        };
        shorten(
            line.chars().filter(|found| !is_unprintable(*found)),
            LENGTH_MAX,
        )
    }

    /// Returns the index of the first word that may be a secret, if it is less than `count`.
    fn first_secret_word(&self, count: usize) -> Option<usize> {
        let start = match (self.lowercase_word(0).as_str(), self.lowercase_word(1)) {
            ("tcp-check", action) if action.starts_with("send") => 2,
            (_, action) if action == "expect" => return None,
            _ => (0..count).find_map(|index| {
                let mut keywords = SECRET_KEYWORDS.iter();
                let word = self.word(index);
                let (_, between) = keywords.find(|(known, _)| known.eq_ignore_ascii_case(word))?;
                // These headers are common, and never secret.
                let is_public = self.lowercase_word(index + 1).starts_with("x-forwarded-");
                (!is_public).then_some(index + 1 + between)
            })?,
        };
        (start < count).then_some(start)
    }

    /// Adds a note about something that clients and servers do not notice.
    pub(super) fn info(&self, reason: impl Into<String>, notes: &mut Notes) {
        notes.info(self.number, self.summary(), reason);
    }

    /// Adds a note about a difference that clients or servers can notice.
    pub(super) fn warn(&self, reason: impl Into<String>, notes: &mut Notes) {
        notes.warn(self.number, self.summary(), reason);
    }

    /// Like [`Self::warn`], for a difference with which the agent can run.
    pub(super) fn warn_minor(&self, reason: impl Into<String>, notes: &mut Notes) {
        notes.warn_minor(self.number, self.summary(), reason);
    }

    /// Like [`Self::warn`], for a line whose loss may open something.
    pub(super) fn warn_about_access(&self, reason: impl Into<String>, notes: &mut Notes) {
        notes.add(self.number, self.summary(), reason.into(), Severity::Access);
    }

    /// Adds a note for a line that `lb` does not need or support, with the remark from `table`.
    pub(super) fn report_omitted(&self, table: &Table, notes: &mut Notes) {
        let (reason, severity) = match table.find(&self.words) {
            Some(row) if row.effect != Effect::Converted => (row.remark.as_str(), row.severity()),
            Some(_) => ("it has no effect here", Severity::Info),
            None => ("`lb import` does not know this directive", Severity::Access),
        };
        notes.add(self.number, self.summary(), reason.to_owned(), severity);
    }
}
