//! Compares the versions of HTTP that `proto` selects. HAProxy translates between them, but in each
//! mode of `lb`, a server gets the version of its client.

use lb_config::CheckKind;

use super::proxy::Proxy;
use super::server::Server;
use crate::line::Line;
use crate::model::{CheckRequest, Notes, Pool};

fn protocol_of(server: &Server) -> &str {
    server.options.protocol.as_deref().unwrap_or("h1")
}

/// Returns true if no client of a `bind` line speaks the protocol of the server.
pub(super) fn needs_translation(bind: &Line, server: &Server) -> bool {
    match bind.word_after("proto") {
        Some(name) => !name.eq_ignore_ascii_case(protocol_of(server)),
        // HAProxy then accepts both versions.
        None => !matches!(protocol_of(server), "h1" | "h2"),
    }
}

/// Returns true if the sections have servers, and each one has `proto h2`.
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
