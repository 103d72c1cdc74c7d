//! Compares the lines that set `X-Forwarded-Proto` with what `lb` does.

use super::proxy::Proxy;
use crate::line::Line;
use crate::model::{Notes, Service};

/// A line that puts the scheme of the client's connection into the header.
pub(super) struct SchemeRule {
    /// True if the line sets `https` for clients with TLS.
    applies_with_tls: bool,
    applies_without_tls: bool,
}

impl SchemeRule {
    /// Parses an `http-request` line. Returns `None` for other lines, values and conditions.
    pub(super) fn parse(line: &Line) -> Option<Self> {
        if !matches!(&*line.lowercase_word(1), "set-header" | "add-header")
            || line.lowercase_word(2) != "x-forwarded-proto"
        {
            return None;
        }
        let condition = line.words_from(4).join(" ").to_ascii_lowercase();
        let (applies_with_tls, applies_without_tls) = match (line.word(3), &*condition) {
            ("https" | "%[ssl_fc,iif(https,http)]", "") => (true, true),
            ("https", "if { ssl_fc }") => (true, false),
            ("http", "if !{ ssl_fc }" | "if ! { ssl_fc }" | "unless { ssl_fc }") => (false, true),
            _ => return None,
        };
        Some(Self {
            applies_with_tls,
            applies_without_tls,
        })
    }
}

/// Reports the lines that `service` does not follow. Its `tls` and `forwarded_for` must already be set.
pub(super) fn report_dropped(
    frontend: &Proxy,
    backends: &[&Proxy],
    service: &Service,
    notes: &mut Notes,
) {
    let keys = &service.keys;
    let is_always_set = keys.forwarded_for.is_some() && keys.forwarded_for_except.is_none();
    let is_lost = |rule: SchemeRule| match keys.tls {
        Some(_) => rule.applies_with_tls && !is_always_set,
        None => rule.applies_without_tls,
    };
    let sections = backends.iter().copied().chain([frontend]);
    for line in sections.flat_map(|section| &section.forwarded_proto_rules) {
        if SchemeRule::parse(line).is_some_and(is_lost) {
            let reason = "a client can forge this header. `lb` only sets it at a port with `tls`, \
                          for the clients to which `forwarded_for` applies";
            line.warn_about_access(reason, notes);
        }
    }
}
