//! Compares the versions of HTTP that `proto` and `alpn` select. HAProxy translates between them, but
//! in each mode of `lb`, a server gets the version of its client.

use lb_config::{Alpn, CheckKind};

use super::proxy::Proxy;
use super::server::Server;
use crate::line::Line;
use crate::model::{CheckRequest, Notes, Pool};

/// Returns true if a value of `alpn` has a protocol that starts with `name`.
fn lists(alpn: &str, name: &str) -> bool {
    let alpn = alpn.to_ascii_lowercase();
    alpn.split(',').any(|protocol| protocol.starts_with(name))
}

/// Returns true if HAProxy offers this protocol to the server in its handshake.
fn is_offered(server: &Server, name: &str) -> bool {
    let options = &server.options;
    let alpn = options.alpn.as_deref();
    options.ssl && options.protocol.is_none() && alpn.is_some_and(|alpn| lists(alpn, name))
}

/// Returns the protocol that the server is known to speak.
fn protocol_of(server: &Server) -> &str {
    let has_only_h2 = is_offered(server, "h2") && !is_offered(server, "http/1");
    let negotiated = if has_only_h2 { "h2" } else { "h1" };
    server.options.protocol.as_deref().unwrap_or(negotiated)
}

fn may_speak(server: &Server, name: &str) -> bool {
    protocol_of(server) == name || name == "h2" && is_offered(server, name)
}

/// Returns true if a `bind` line serves clients with this protocol.
fn accepts(bind: &Line, name: &str) -> bool {
    let has = |option: &str| bind.words.iter().any(|it| it.eq_ignore_ascii_case(option));
    match (bind.word_after("proto"), name) {
        (Some(own), _) => own.eq_ignore_ascii_case(name),
        // With TLS, HAProxy has offered both versions by default since 2.8.
        (None, "h2") if has("ssl") => {
            !has("no-alpn") && bind.word_after("alpn").is_none_or(|it| lists(it, name))
        }
        (None, _) => matches!(name, "h1" | "h2"),
    }
}

/// Returns true if no client of a `bind` line speaks the protocol of the server.
pub(super) fn needs_translation(bind: &Line, server: &Server) -> bool {
    !(accepts(bind, protocol_of(server)) || accepts(bind, "h2") && may_speak(server, "h2"))
}

/// Returns `tls.alpn`, with which clients get a version that the servers speak. It is empty for the
/// default.
pub(super) fn select_alpn(bind: &Line, sections: &[&Proxy]) -> Vec<Alpn> {
    let mut servers = sections.iter().flat_map(|section| &section.servers);
    if !accepts(bind, "h1") {
        vec![Alpn::Http2]
    } else if !accepts(bind, "h2") || !servers.all(|server| may_speak(server, "h2")) {
        vec![Alpn::Http1]
    } else if use_http2(sections) {
        vec![Alpn::Http2, Alpn::Http1]
    } else {
        Vec::new()
    }
}

/// Returns true if the sections have servers, and each one only gets HTTP/2.
pub(super) fn use_http2(sections: &[&Proxy]) -> bool {
    let servers = sections.iter().flat_map(|section| &section.servers);
    let mut protocols = servers.map(protocol_of).peekable();
    protocols.peek().is_some() && protocols.all(|name| name == "h2")
}

/// Reports the first server that gets another protocol from `lb` than from HAProxy, for clients and
/// for checks.
pub(super) fn report(bind: &Line, sections: &[&Proxy], pool: &Pool, notes: &mut Notes) {
    let servers = || sections.iter().flat_map(|section| &section.servers);
    let directive = |server: &Server| format!("proto of `{}`", server.summary);
    if let Some(server) = servers().find(|server| needs_translation(bind, server)) {
        let reason = format!(
            "`lb` does not translate to {}: the servers have to accept the clients' version of HTTP",
            protocol_of(server)
        );
        match protocol_of(server) {
            "h1" | "h2" => notes.warn(server.line, directive(server), reason),
            // Clients could speak FastCGI themselves, and so run any script.
            _ => notes.warn_about_access(server.line, directive(server), reason),
        }
    } else if bind.word_after("proto").is_none()
        && let Some(server) = servers().find(|server| protocol_of(server) == "h2")
    {
        let reason = "`lb` does not translate to h2, so clients with HTTP/1 only work if the servers \
                      accept it. gRPC always uses HTTP/2";
        notes.warn_minor(server.line, directive(server), reason);
    }

    let (CheckRequest::Health(health) | CheckRequest::Role { health, .. }) = &pool.check.request;
    let has_other_check = |server: &&Server| {
        let protocol = server.options.check_protocol.as_deref();
        server.options.check && protocol.unwrap_or(protocol_of(server)) != "h1"
    };
    if matches!(health, CheckKind::Http { .. })
        && let Some(server) = servers().find(has_other_check)
    {
        let reason = "checks use HTTP/1.1, so a server that does not accept it is DOWN. For \
                      grpc.health.v1, write `check = { type = \"grpc\" }` in the pool";
        notes.warn_minor(server.line, directive(server), reason);
    }
}
