//! Finds how the web port can replace HAProxy's statistics page, if `lb` runs with the file itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

use lb_config::{StatisticsPage, Web};

use super::conditions::{Subject, find_subject};
use super::probes::answers_probes;
use super::sections::{Kind, Section};
use crate::address::AddressSpec;
use crate::line::Line;
use crate::mapping::{DIRECTIVES, Effect};
use crate::model::Statistics;

/// The path of the page if there is no `stats uri`.
const DEFAULT_PATH: &str = "/haproxy";

/// Returns the settings of the web port. `own_ports` has the first lines of the sections without
/// servers.
pub(super) fn read(sections: &[Section], own_ports: &BTreeSet<usize>) -> Statistics {
    let mut statistics = Statistics::default();
    let enabled = sections.iter().filter(|section| {
        section.kind.is_proxy() && !section.lines.iter().any(|line| is(line, &["disabled"]))
    });
    let (without_servers, with_servers): (Vec<&Section>, Vec<&Section>) =
        enabled.partition(|section| own_ports.contains(&section.line));
    let selected = find_listener(&without_servers, enables_page);
    let selected = selected.or_else(|| find_listener(&without_servers, enables_metrics));
    match selected {
        Some((listener, backend)) => {
            let backend_lines = backend.into_iter().flat_map(|backend| &backend.lines);
            let lines: Vec<&Line> = listener.lines.iter().chain(backend_lines).collect();
            take_over(&lines, &mut statistics);
        }
        // The default port must not show what the file protects on another port.
        None => {
            let lines = sections.iter().filter(|section| section.kind.is_proxy());
            let lines = lines.flat_map(|section| &section.lines);
            let lines: Vec<&Line> = lines.filter(|line| is(line, &["stats"])).collect();
            protect(&lines, &mut statistics);
        }
    }
    let port = statistics.address.unwrap_or(Web::LISTEN).port();
    let notes = &mut statistics.notes;
    let selected_line = selected.map(|(listener, _)| listener.line);
    let others = without_servers
        .iter()
        .filter(|section| Some(section.line) != selected_line);
    for line in others
        .flat_map(|section| &section.lines)
        .filter(|line| is(line, &["bind"]))
    {
        let reason =
            format!("`lb` has one port for statistics, metrics and probes: use port {port}");
        line.warn_minor(reason, notes);
    }
    let lines = with_servers.iter().flat_map(|section| &section.lines);
    for line in lines.filter(|line| is(line, &["stats", "uri"]) && !line.inherited) {
        let reason = format!("this request goes to a server: the statistics are on port {port}");
        line.warn_minor(reason, notes);
    }
    statistics
}

/// Returns the first listener of which a line, or a line of its `default_backend`, passes `test`.
/// Also returns this backend, if its line has passed.
fn find_listener<'a>(
    sections: &[&'a Section],
    test: fn(&Line) -> bool,
) -> Option<(&'a Section, Option<&'a Section>)> {
    let passes = |section: &Section| {
        section
            .lines
            .iter()
            .any(|line| !line.inherited && test(line))
    };
    let backends = sections
        .iter()
        .filter(|it| it.kind == Kind::Backend && passes(it));
    let backends: BTreeMap<&str, &Section> = backends.map(|it| (&*it.name, *it)).collect();
    let mut listeners = sections.iter().filter(|it| it.kind != Kind::Backend);
    listeners.find_map(|&listener| {
        let line = listener
            .lines
            .iter()
            .rfind(|line| is(line, &["default_backend"]));
        let backend = line.and_then(|line| backends.get(line.word(1)).copied());
        (backend.is_some() || passes(listener)).then_some((listener, backend))
    })
}

/// Lets the web port replace the section with these lines.
fn take_over(lines: &[&Line], statistics: &mut Statistics) {
    let Statistics {
        address,
        page,
        notes,
    } = statistics;
    for line in lines.iter().filter(|line| is(line, &["bind"])) {
        match (parse_address(line.word(1)), *address) {
            (Some(found), None) => {
                *address = Some(found);
                line.info("the web port listens here", notes);
            }
            _ => line.warn_minor("the web port listens on one IP address and port", notes),
        }
    }
    let path_of = |line: &&Line, index| Some(line.word(index).split('?').next()?.to_owned());
    let uri = lines.iter().rfind(|line| is(line, &["stats", "uri"]));
    let monitor = lines.iter().rfind(|line| is(line, &["monitor-uri"]));
    *page = StatisticsPage {
        path: uri
            .and_then(|line| path_of(line, 2))
            .or(Some(DEFAULT_PATH.to_owned())),
        probe_path: monitor.and_then(|line| path_of(line, 1)),
        has_public_metrics: lines.iter().any(|line| enables_metrics(line)),
        ..StatisticsPage::default()
    };
    for line in lines {
        if is(line, &["monitor-uri"]) {
            line.info("the web port answers this path", notes);
        } else if is(line, &["stats", "admin"]) {
            line.warn_minor(
                "the page is read-only: use commands such as `lb drain`",
                notes,
            );
        } else if answers_probes(line) {
            line.warn_minor("let the probes request `/healthz` or `/readyz`", notes);
        }
    }
    protect(lines, statistics);
}

/// Sets the logins of the page. If the page has a rule that `lb` cannot apply, the web port only
/// listens on loopback.
fn protect(lines: &[&Line], statistics: &mut Statistics) {
    let Statistics {
        address,
        page,
        notes,
    } = statistics;
    let mut acls: BTreeMap<String, Vec<Line>> = BTreeMap::new();
    for &line in lines.iter().filter(|line| is(line, &["acl"])) {
        acls.entry(line.word(1).to_owned())
            .or_default()
            .push(line.clone());
    }
    for line in lines {
        if is(line, &["stats", "auth"]) {
            page.logins.push(line.word(2).to_owned());
        } else if may_restrict_access(line, &acls) {
            let port = address.unwrap_or(Web::LISTEN).port();
            *address = Some((Ipv4Addr::LOCALHOST, port).into());
            let reason = "`lb` cannot protect its page in this way, so the web port only listens on \
                  127.0.0.1. `stats auth` works";
            line.warn_minor(reason, notes);
        }
    }
}

/// Returns false if the page is known to be as well protected without `line`.
fn may_restrict_access(line: &Line, acls: &BTreeMap<String, Vec<Line>>) -> bool {
    let table = &DIRECTIVES.haproxy_sections;
    let tests_client = || {
        let start = line
            .words
            .iter()
            .position(|it| it == "if" || it == "unless");
        start.is_some_and(|at| find_subject(acls, line.words_from(at)) == Subject::Unknown)
    };
    match (&*line.lowercase_word(0), &*line.lowercase_word(1)) {
        ("stats", action) => matches!(action, "http-request" | "scope"),
        ("bind", _) => line.words_from(2).chunks(1).any(|option| {
            let row = DIRECTIVES.haproxy_bind.find(option);
            // These are only converted for services.
            matches!(&*option[0].to_ascii_lowercase(), "interface" | "ssl")
                || row.is_some_and(|row| row.effect == Effect::Invalid)
        }),
        ("tcp-request", _) => !table.is_harmless(&line.words),
        // The answer to a probe.
        ("http-request", "return") => {
            line.word_after("status").is_some_and(|it| it != "200") || tests_client()
        }
        _ if enables_metrics(line) => tests_client(),
        ("no" | "http-response", _) => false,
        _ => {
            let row = table.find(&line.words);
            let row = row.or_else(|| DIRECTIVES.haproxy_checks.find(&line.words));
            row.is_none_or(|row| row.effect == Effect::Invalid)
        }
    }
}

/// Parses the first address of a `bind` line. `::` becomes `0.0.0.0`, because a container often has
/// no IPv6.
fn parse_address(word: &str) -> Option<SocketAddr> {
    let spec = AddressSpec::parse(word.split(',').next()?);
    let ip = match spec.is_any() {
        true => Ipv4Addr::UNSPECIFIED.into(),
        false => spec.address()?,
    };
    Some(SocketAddr::new(
        ip,
        spec.port.parse().ok().filter(|port| *port > 0)?,
    ))
}

/// Returns true if `section` has a page with statistics or metrics.
pub(super) fn has_page(section: &Section) -> bool {
    let mut own_lines = section.lines.iter().filter(|line| !line.inherited);
    own_lines.any(|line| enables_page(line) || enables_metrics(line))
}

fn enables_page(line: &Line) -> bool {
    is(line, &["stats"])
}

fn enables_metrics(line: &Line) -> bool {
    is(
        line,
        &["http-request", "use-service", "prometheus-exporter"],
    )
}

/// Returns true if `line` starts with these words.
pub(super) fn is(line: &Line, words: &[&str]) -> bool {
    let mut words = words.iter().enumerate();
    words.all(|(index, word)| line.word(index).eq_ignore_ascii_case(word))
}
