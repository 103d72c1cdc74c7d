//! Splits a `haproxy.cfg` into sections. Each section includes the lines of its `defaults`.

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::conditional_blocks::ConditionalBlocks;
use super::quoting;
use crate::import::line::Line;
use crate::import::model::Notes;

/// A section and its lines.
#[derive(Clone, Debug)]
pub(super) struct Section {
    pub(super) kind: Kind,
    pub(super) name: String,
    pub(super) line: usize,
    /// The words after the name: `from NAME`, or an address in the syntax of old versions.
    pub(super) rest: Vec<String>,
    pub(super) lines: Vec<Line>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Kind {
    Global,
    Defaults,
    Frontend,
    Backend,
    Listen,
    /// A section without an equivalent in `lb`.
    #[default]
    Other,
}

impl Kind {
    fn of(word: &str) -> Option<Self> {
        Some(match word.to_ascii_lowercase().as_str() {
            "global" => Self::Global,
            "defaults" => Self::Defaults,
            "frontend" => Self::Frontend,
            "backend" => Self::Backend,
            "listen" => Self::Listen,
            "peers" | "resolvers" | "userlist" | "mailers" | "program" | "ring" | "cache"
            | "http-errors" | "log-forward" | "log-profile" | "fcgi-app" | "crt-store"
            | "traces" | "acme" => Self::Other,
            _ => return None,
        })
    }

    /// Returns true if the section inherits the lines of `defaults`.
    pub(super) fn is_proxy(self) -> bool {
        matches!(self, Self::Frontend | Self::Backend | Self::Listen)
    }
}

/// Parses all sections. Proxy sections include the lines of their `defaults`.
pub(super) fn read(
    text: &str,
    environment: &BTreeMap<String, String>,
    notes: &mut Notes,
) -> Vec<Section> {
    apply_defaults(split_sections(text, environment, notes))
}

fn split_sections(
    text: &str,
    environment: &BTreeMap<String, String>,
    notes: &mut Notes,
) -> Vec<Section> {
    let variables = RefCell::new(environment.clone());
    let variable = |name: &str| variables.borrow().get(name).cloned();
    let mut sections: Vec<Section> = Vec::new();
    let mut blocks = ConditionalBlocks::default();
    for (number, line) in (1..).zip(text.lines()) {
        let trimmed = line.trim();
        if trimmed.starts_with('.') {
            if blocks.process_line(trimmed, &variable) {
                let assumption =
                    "`lb import` cannot evaluate this condition and assumes that it is true";
                notes.warn(number, trimmed, assumption);
            }
            continue;
        }
        if !blocks.is_active() {
            continue;
        }
        let words = match quoting::split_words(line, &variable) {
            Ok(words) if words.is_empty() => continue,
            Ok(words) => words,
            Err(reason) => {
                notes.warn(number, trimmed, reason);
                continue;
            }
        };
        if let Some(kind) = Kind::of(&words[0]) {
            sections.push(Section {
                kind,
                name: words.get(1).cloned().unwrap_or_default(),
                line: number,
                rest: words.into_iter().skip(2).collect(),
                lines: Vec::new(),
            });
            continue;
        }
        let line = Line {
            number,
            words,
            inherited: false,
        };
        let sets_variable = matches!(line.lowercase_word(0).as_str(), "setenv" | "presetenv");
        if sets_variable && (line.lowercase_word(0) == "setenv" || variable(line.word(1)).is_none())
        {
            let (name, value) = (line.word(1).to_owned(), line.word(2).to_owned());
            variables.borrow_mut().insert(name, value);
        }
        match sections.last_mut() {
            Some(section) => section.lines.push(line),
            None => notes.warn(number, line.summary(), "it is not in a section"),
        }
    }
    sections
}

fn apply_defaults(sections: Vec<Section>) -> Vec<Section> {
    let mut defaults: Vec<Section> = Vec::new();
    let mut resolved_sections = Vec::new();
    for mut section in sections {
        let name_after_from = |words: &[String]| {
            let at = words.iter().position(|word| word == "from")?;
            words.get(at + 1).cloned()
        };
        let mut parent_name = name_after_from(&section.rest);
        // `defaults from NAME` is a section without a name.
        if section.kind == Kind::Defaults && section.name == "from" {
            parent_name = section.rest.first().cloned();
            section.name = String::new();
        }
        let parent = match &parent_name {
            Some(name) => defaults.iter().rfind(|parent| parent.name == *name),
            None if section.kind.is_proxy() => defaults.last(),
            None => None,
        };
        if let Some(parent) = parent {
            let inherited = parent.lines.iter().cloned().map(|line| Line {
                inherited: true,
                ..line
            });
            section.lines = inherited.chain(section.lines).collect();
        }
        if section.kind == Kind::Defaults {
            defaults.push(section.clone());
        }
        resolved_sections.push(section);
    }
    resolved_sections
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str, name: &str) -> Vec<String> {
        let sections = read(text, &BTreeMap::new(), &mut Notes::default());
        let section = sections.into_iter().find(|section| section.name == name);
        let lines = section.unwrap().lines.into_iter();
        lines.map(|line| line.words.join(" ")).collect()
    }

    #[test]
    fn a_section_has_the_lines_of_its_defaults() {
        let text = "defaults a\n mode tcp\ndefaults from a\n retries 2\nlisten x\n bind :1\n\
                    backend y from a\n balance first\ndefaults\nbackend z\n";
        assert_eq!(lines(text, "x"), ["mode tcp", "retries 2", "bind :1"]);
        assert_eq!(lines(text, "y"), ["mode tcp", "balance first"]);
        assert_eq!(lines(text, "z"), [""; 0]);
    }

    #[test]
    fn variables_and_conditions_are_evaluated_in_order() {
        let text = "global\n setenv PORT 5432\nLISTEN x\n Bind :${PORT}\n.if defined(NO)\n a\n\
                    .else\n b\n.endif\n";
        assert_eq!(lines(text, "x"), ["Bind :5432", "b"]);
    }
}
