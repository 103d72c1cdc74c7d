//! Splits a `haproxy.cfg` into sections. Each section includes the lines of its `defaults`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use super::conditional_blocks::ConditionalBlocks;
use super::quoting;
use crate::ImportError;
use crate::limits::{Budget, DEPTH_MAX, EXPANDED_MAX, Limit, Size};
use crate::line::Line;
use crate::mapping::DIRECTIVES;
use crate::model::Notes;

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
            | "traces" | "acme" | "healthcheck" | "http-hardening" => Self::Other,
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
    budget: &mut Budget,
) -> Result<Vec<Section>, ImportError> {
    let sections = split_sections(text, environment, notes, budget)?;
    apply_defaults(sections, notes, budget)
}

fn split_sections(
    text: &str,
    environment: &BTreeMap<String, String>,
    notes: &mut Notes,
    budget: &mut Budget,
) -> Result<Vec<Section>, ImportError> {
    let variables = RefCell::new(environment.clone());
    // A single line can use a long value many times. So values are counted when they are used, and
    // are empty above the limit.
    let replaced_bytes = Cell::new(0);
    let variable = |name: &str| {
        let variables = variables.borrow();
        let value = variables.get(name)?;
        replaced_bytes.set(replaced_bytes.get() + value.len());
        let is_below_limit = replaced_bytes.get() <= EXPANDED_MAX.bytes;
        Some(if is_below_limit {
            value.clone()
        } else {
            String::new()
        })
    };
    let check_replaced =
        |line| Limit::Expanded.check(replaced_bytes.get() > EXPANDED_MAX.bytes, line);
    let mut sections: Vec<Section> = Vec::new();
    let mut blocks = ConditionalBlocks::default();
    for (number, line) in (1..).zip(text.lines()) {
        let trimmed = line.trim();
        if trimmed.starts_with('.') {
            if blocks.process_line(trimmed, &variable) {
                let assumption =
                    "`lb import` cannot evaluate this condition and assumes that it is true";
                unparsed_line(number, line, budget)?.warn_about_access(assumption, notes);
            }
            check_replaced(number)?;
            Limit::Depth("conditions").check(blocks.depth() > DEPTH_MAX, number)?;
            continue;
        }
        if !blocks.is_active() {
            continue;
        }
        let words = quoting::split_words(line, &variable);
        check_replaced(number)?;
        let words = match words {
            Ok(words) if words.is_empty() => continue,
            Ok(words) => words,
            Err(reason) => {
                let line = unparsed_line(number, line, budget)?;
                match is_harmless_to_skip(&line) {
                    true => line.warn(reason, notes),
                    false => line.warn_about_access(reason, notes),
                }
                continue;
            }
        };
        let line = Line {
            number,
            words,
            inherited: false,
        };
        budget.charge_line(&line)?;
        if let Some(kind) = Kind::of(line.word(0)) {
            sections.push(Section {
                kind,
                name: line.word(1).to_owned(),
                line: number,
                rest: line.words_from(2).to_vec(),
                lines: Vec::new(),
            });
            continue;
        }
        let sets_variable = matches!(line.lowercase_word(0).as_str(), "setenv" | "presetenv");
        if sets_variable && (line.lowercase_word(0) == "setenv" || variable(line.word(1)).is_none())
        {
            let (name, value) = (line.word(1).to_owned(), line.word(2).to_owned());
            variables.borrow_mut().insert(name, value);
        }
        match sections.last_mut() {
            Some(section) => section.lines.push(line),
            None => line.warn_about_access("it is not in a section", notes),
        }
    }
    Ok(sections)
}

/// Returns true if the loss of a line with these first words opens nothing, whatever follows them.
fn is_harmless_to_skip(line: &Line) -> bool {
    let keywords = [
        "bind",
        "server",
        "server-template",
        "timeout",
        "http-check",
        "tcp-check",
    ];
    keywords.contains(&&*line.lowercase_word(0))
        || DIRECTIVES.haproxy_sections.is_harmless(&line.words)
        || DIRECTIVES.haproxy_global.is_harmless(&line.words)
}

/// Returns a line for a message, split at its spaces without regard to quotes.
fn unparsed_line(number: usize, text: &str, budget: &mut Budget) -> Result<Line, ImportError> {
    let line = Line {
        number,
        words: text.split_whitespace().map(str::to_owned).collect(),
        inherited: false,
    };
    budget.charge_line(&line)?;
    Ok(line)
}

fn apply_defaults(
    sections: Vec<Section>,
    notes: &mut Notes,
    budget: &mut Budget,
) -> Result<Vec<Section>, ImportError> {
    // The positions of `defaults` sections in `resolved_sections`.
    let mut defaults_by_name: BTreeMap<String, usize> = BTreeMap::new();
    let mut last_defaults = None;
    let mut resolved_sections: Vec<Section> = Vec::new();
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
            Some(name) => defaults_by_name.get(name).copied(),
            None if section.kind.is_proxy() => last_defaults,
            None => None,
        };
        if let (Some(name), None) = (parent_name, parent) {
            let reason = "there is no such section `defaults`: give its file to `lb import`, too";
            notes.warn_about_access(section.line, format!("from {name}"), reason);
        }
        if let Some(parent) = parent.map(|index| &resolved_sections[index]) {
            budget.charge(parent.lines.iter().map(Size::of).sum(), section.line)?;
            let inherited = parent.lines.iter().cloned().map(|line| Line {
                inherited: true,
                ..line
            });
            section.lines = inherited.chain(section.lines).collect();
        }
        if section.kind == Kind::Defaults {
            defaults_by_name.insert(section.name.clone(), resolved_sections.len());
            last_defaults = Some(resolved_sections.len());
        }
        resolved_sections.push(section);
    }
    Ok(resolved_sections)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str, name: &str) -> Vec<String> {
        let sections = read(
            text,
            &BTreeMap::new(),
            &mut Notes::default(),
            &mut Budget::default(),
        )
        .unwrap();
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
