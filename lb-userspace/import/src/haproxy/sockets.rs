//! Reads where scripts and monitoring reach HAProxy: its statistics sockets and pages.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use lb_config::HaproxySocket;

use super::sections::{Kind, Section};
use super::statistics::is;
use crate::address::AddressSpec;
use crate::line::Line;
use crate::model::SourceConfig;

/// A place at which a running HAProxy shows its statistics.
#[derive(Clone, PartialEq, Eq)]
pub enum StatisticsSource {
    /// A Unix socket for commands.
    Socket(PathBuf),
    /// A TCP port for commands.
    Port(SocketAddr),
    /// A web page.
    Page {
        /// Its address.
        address: SocketAddr,
        /// Its path and query.
        uri: String,
        /// `USER:PASSWORD`.
        login: Option<String>,
    },
}

impl std::fmt::Debug for StatisticsSource {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Socket(path) => write!(out, "{}", path.display()),
            Self::Port(address) => write!(out, "{address}"),
            Self::Page { address, .. } => write!(out, "the page at {address}"),
        }
    }
}

/// Converts the first Unix socket with `level admin`, or else the first one. Also lists all sources
/// of statistics.
pub(super) fn read(sections: &[Section], source: &mut SourceConfig) {
    let global = sections
        .iter()
        .filter(|section| section.kind == Kind::Global);
    let mut lines: Vec<&Line> = global
        .flat_map(|it| &it.lines)
        .filter(|line| is(line, &["stats", "socket"]))
        .collect();
    let is_admin = |line: &Line| {
        line.word_after("level")
            .is_some_and(|it| it.eq_ignore_ascii_case("admin"))
    };
    lines.sort_by_key(|line| !is_admin(line));
    for line in lines {
        let word = line.word(2);
        let path =
            Some(word.strip_prefix("unix@").unwrap_or(word)).filter(|it| it.starts_with('/'));
        let found = path.map(|path| StatisticsSource::Socket(path.into()));
        source
            .running
            .sources
            .extend(found.or_else(|| local_address(word).map(StatisticsSource::Port)));
        source.socket.admin |= is_admin(line);
        match path.filter(|_| source.socket.path.is_none()) {
            Some(path) => {
                source.socket = HaproxySocket {
                    path: Some(path.into()),
                    ..source.socket
                };
                let reason = "only the user and the group of `lb` can use it. Under `lb.service`, this path \
                              needs a link to /run/lb/haproxy.sock, as `lb status` then explains";
                line.warn_minor(reason, &mut source.notes);
            }
            None => line.warn_minor("not imported: use /run/lb/haproxy.sock", &mut source.notes),
        }
    }
    let listeners = sections.iter().filter(|section| section.kind.is_proxy());
    source
        .running
        .sources
        .extend(listeners.filter_map(|it| page(it, sections)));
}

fn page(listener: &Section, sections: &[Section]) -> Option<StatisticsSource> {
    let last = |section: &'_ Section, words: &[&str]| {
        section.lines.iter().rfind(|line| is(line, words)).cloned()
    };
    let bind = last(listener, &["bind"]).filter(|line| !line.words.iter().any(|it| it == "ssl"))?;
    let backend = last(listener, &["default_backend"]);
    let backend = backend.and_then(|line| {
        sections
            .iter()
            .find(|it| it.kind == Kind::Backend && it.name == line.word(1))
    });
    // In `mode tcp`, the request would go to a server.
    let section = [Some(listener), backend]
        .into_iter()
        .flatten()
        .find(|section| {
            last(section, &["stats"]).is_some()
                && last(section, &["mode"]).is_some_and(|it| is(&it, &["mode", "http"]))
        })?;
    let value = |keyword| last(section, &["stats", keyword]).map(|line| line.word(2).to_owned());
    Some(StatisticsSource::Page {
        address: local_address(bind.word(1).split(',').next()?)?,
        uri: value("uri").unwrap_or("/haproxy?stats".to_owned()),
        login: value("auth"),
    })
}

/// Returns the address at which this host reaches a listener.
fn local_address(word: &str) -> Option<SocketAddr> {
    let spec = AddressSpec::parse(word);
    let ip = match (spec.is_any(), spec.is_ipv6()) {
        (true, true) => Ipv6Addr::LOCALHOST.into(),
        (true, false) => Ipv4Addr::LOCALHOST.into(),
        (false, _) => spec.address()?,
    };
    Some(SocketAddr::new(ip, spec.port.parse().ok()?))
}
