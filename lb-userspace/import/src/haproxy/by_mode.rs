//! Reports the dropped lines that clients or servers only notice at some kinds of services.

use std::collections::BTreeMap;

use super::sections::{Kind, Section};
use crate::mapping::{DIRECTIVES, Row};
use crate::model::{Note, Notes, Service, Severity, SourceConfig};

/// A dropped line or option that matters in the mode `http`.
#[derive(Debug)]
pub(super) struct HttpLoss {
    line: usize,
    /// The directive, as a note names it.
    directive: String,
    row: &'static Row,
}

impl HttpLoss {
    /// Returns the losses of a section.
    pub(super) fn find_all(section: &Section) -> Vec<Self> {
        // A later line replaces or reverts an earlier one, for example of a `defaults` section.
        let mut losses = BTreeMap::new();
        for line in &section.lines {
            let mut set =
                |name: String, row: Option<&'static Row>, directive: &dyn Fn() -> String| {
                    match row.filter(|row| row.in_http_mode.is_some()) {
                        Some(row) => losses.insert(
                            name,
                            Self {
                                line: line.number,
                                directive: directive(),
                                row,
                            },
                        ),
                        None => losses.remove(&name),
                    };
                };
            let row = || DIRECTIVES.haproxy_sections.find(&line.words);
            match &*line.lowercase_word(0) {
                "no" => set(line.lowercase_word(2), None, &String::new),
                "option" => set(line.lowercase_word(1), row(), &|| line.summary()),
                "server" | "server-template" | "default-server" => {
                    for (index, option) in line.words.iter().enumerate().skip(1) {
                        let directive = || format!("{option} of `{}`", line.summary());
                        let row = DIRECTIVES.haproxy_server.find(line.words_from(index));
                        set(format!("{} {option}", line.number), row, &directive);
                    }
                }
                keyword => set(keyword.to_owned(), row(), &|| line.summary()),
            }
        }
        losses.into_values().collect()
    }

    /// Adds the warning, for a service in the mode `http`.
    pub(super) fn report(&self, notes: &mut Notes) {
        if let Some(reason) = &self.row.in_http_mode {
            warn(self.line, &self.directive, self.row, reason, notes);
        }
    }
}

/// Adds the warnings for the lines of `global`. The services must be complete.
pub(super) fn report_global(sections: &[Section], source: &mut SourceConfig) {
    let has_http = source.services.iter().any(Service::is_http);
    let has_tls = source.services.iter().any(|it| it.keys.tls.is_some());
    let global = sections.iter().filter(|it| it.kind == Kind::Global);
    for line in global.flat_map(|section| &section.lines) {
        if let Some(row) = DIRECTIVES.haproxy_global.find(&line.words) {
            let in_http_mode = row.in_http_mode.iter().filter(|_| has_http);
            for reason in in_http_mode.chain(row.with_tls.iter().filter(|_| has_tls)) {
                warn(line.number, &line.summary(), row, reason, &mut source.notes);
            }
        }
    }
}

/// Replaces the note that calls a directive harmless.
fn warn(line: usize, directive: &str, row: &Row, reason: &str, notes: &mut Notes) {
    notes.remove(&Note {
        line,
        directive: directive.to_owned(),
        reason: row.remark.clone(),
        severity: Severity::Info,
    });
    notes.warn_minor(line, directive, reason);
}
