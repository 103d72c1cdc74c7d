//! Converts the lines that put the client's address into `X-Forwarded-For`.

use ipnet::IpNet;
use lb_config::ForwardedFor;

use super::proxy::Proxy;
use crate::address::parse_prefix;
use crate::line::Line;
use crate::model::{Notes, Service};

const HEADER: &str = "x-forwarded-for";
/// The rules, from the one that trusts a client's own header most to the one that removes it.
const BY_STRICTNESS: [ForwardedFor; 3] = [
    ForwardedFor::IfNone,
    ForwardedFor::Append,
    ForwardedFor::Replace,
];

/// What one line, or all lines for a request, do with the header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HeaderRule {
    action: ForwardedFor,
    /// The clients whose requests stay unchanged.
    except: Vec<IpNet>,
}

impl HeaderRule {
    /// Parses `option forwardfor` or an `http-request` line. Returns `None` if `lb` has no equivalent.
    pub(super) fn parse(line: &Line) -> Option<Self> {
        if line.lowercase_word(0) == "option" {
            return Self::parse_option(line.words_from(2));
        }
        let is_address = |word: &str| matches!(word, "%[src]" | "%ci");
        let action = match (&*line.lowercase_word(1), line.words_from(3)) {
            _ if line.lowercase_word(2) != HEADER => return None,
            ("set-header", [value]) if is_address(value) => ForwardedFor::Replace,
            ("add-header", [value]) if is_address(value) => ForwardedFor::Append,
            // It usually comes with `option forwardfor`.
            ("del-header", []) => ForwardedFor::Replace,
            _ => return None,
        };
        let except = Vec::new();
        Some(Self { action, except })
    }

    fn parse_option(words: &[String]) -> Option<Self> {
        let (mut action, mut except) = (ForwardedFor::Append, Vec::new());
        let mut words = words.iter();
        while let Some(word) = words.next() {
            match word.to_ascii_lowercase().as_str() {
                "if-none" => action = ForwardedFor::IfNone,
                "except" => except.push(parse_prefix(words.next()?)?),
                "header" if words.next()?.eq_ignore_ascii_case(HEADER) => {}
                _ => return None,
            }
        }
        Some(Self { action, except })
    }

    /// Returns a rule that lets a client keep its own header only if both rules do.
    fn tighten(mut self, other: Self) -> Self {
        let rank = |action| BY_STRICTNESS.iter().position(|it| *it == action);
        if rank(other.action) > rank(self.action) {
            self.action = other.action;
        }
        self.except.retain(|network| other.except.contains(network));
        self
    }

    /// Returns the rule for the requests that pass both sections.
    pub(super) fn find(frontend: &Proxy, backend: &Proxy) -> Option<Self> {
        let sections = [frontend, backend];
        let options = sections.iter().flat_map(|it| &it.forwardfor_option);
        let options = Vec::from_iter(options.filter_map(Self::parse));
        // The exceptions of each `option forwardfor` also apply to that of the other section.
        let mut except = Vec::from_iter(options.iter().flat_map(|it| &it.except).copied());
        except.dedup();
        let option = options.into_iter().reduce(Self::tighten);
        let option = option.map(|rule| Self { except, ..rule });
        let lines = sections.iter().flat_map(|it| &it.forwarded_for_rules);
        let rules = lines.filter_map(Self::parse).chain(option);
        rules.reduce(Self::tighten)
    }

    /// Returns the strictest rule of a service with these sections.
    pub(super) fn of_service(frontend: &Proxy, backends: &[&Proxy]) -> Option<Self> {
        let rules = backends.iter().filter_map(|it| Self::find(frontend, it));
        rules.reduce(Self::tighten)
    }

    /// Sets the keys of a service in the mode `http`.
    pub(super) fn apply(self, service: &mut Service) {
        service.keys.forwarded_for = Some(self.action);
        service.keys.forwarded_for_except = Some(self.except).filter(|it| !it.is_empty());
    }
}

/// Reports the lines of `sections` that `service` does not follow. Its mode must already be set.
pub(super) fn report_dropped(sections: &[&Proxy], service: &Service, notes: &mut Notes) {
    for line in sections.iter().flat_map(|it| it.forwarded_for_lines()) {
        let reason = match HeaderRule::parse(line) {
            Some(_) if service.is_http() => continue,
            Some(_) => {
                "a client can forge this header. `lb` only sets it in the mode `http`, which cannot \
                 have a translation of HTTP, or the check of a database"
            }
            None => {
                "a client can forge this header. `lb` only sets `X-Forwarded-For`: see `forwarded_for`"
            }
        };
        line.warn_about_access(reason, notes);
    }
}
