//! Reads `tls` and `server_tls` of a service.

use std::sync::Arc;

use toml::Spanned;

use super::credentials::{file_reference, read_tls_keys};
use crate::model::{Alpn, Pool, PortTls, ServerTls, Tls};
use crate::parser::fields::Fields;
use crate::parser::value::{self, parse_path};

/// Reads `tls`.
pub(super) fn read_port(fields: &mut Fields<'_>) -> Option<Arc<PortTls>> {
    let name = format!("tls of {}", fields.name());
    let mut table = fields.table("tls", name)?;
    let certificate = table.read_required("certificate", "certificate = \"FILE\"", parse_path);
    let key = table.read_spanned("key", parse_path);
    let client_ca_file = table.read_spanned("client_ca_file", parse_path);
    let client_crl_file = table.read_spanned("client_crl_file", parse_path);
    if let (Some(file), false) = (&client_crl_file, table.peek("client_ca_file").is_some()) {
        let reason = "client_crl_file: no effect without the CAs of the clients; add client_ca_file = \
                      \"FILE\", or remove it";
        table.report(&file.span(), reason);
    }
    let mut alpn = Vec::new();
    for protocol in table.read_list("alpn", value::word::<Alpn>) {
        if alpn.contains(protocol.get_ref()) {
            let reason = format!(
                "alpn: \"{}\" is a duplicate; remove one",
                protocol.get_ref()
            );
            table.report(&protocol.span(), reason);
        }
        alpn.push(protocol.into_inner());
    }
    if alpn.is_empty() {
        alpn.extend(PortTls::ALPN);
    }
    table.report_unknown_keys();
    Some(Arc::new(PortTls {
        certificate: file_reference(certificate?),
        key: key.map(file_reference),
        client_ca_file: client_ca_file.map(file_reference),
        client_crl_file: client_crl_file.map(file_reference),
        alpn,
    }))
}

/// Reads `server_tls`, and adds what it inherits from the checks of `pool`.
pub(super) fn read_servers(fields: &mut Fields<'_>, pool: Option<&Pool>) -> Option<Arc<ServerTls>> {
    let value = fields.value("server_tls")?;
    let mut servers = if value.get_ref().is_table() {
        let table = fields.subtable(value, format!("server_tls of {}", fields.name()))?;
        let port = fields.peek("tls").map(Spanned::get_ref);
        let verifies_clients = port.is_some_and(|it| it.get("client_ca_file").is_some());
        read_table(table, verifies_clients)
    } else {
        let is_enabled = fields.read("server_tls", |value| {
            value::boolean(value)
                .map_err(|error| format!("{error}; write true, or {{ ca_file = \"FILE\" }}"))
        });
        is_enabled?.then(ServerTls::default)?
    };
    if let Some(checks) = pool.and_then(|pool| pool.check.tls.as_ref()) {
        inherit(&mut servers.tls, checks);
    }
    Some(Arc::new(servers))
}

/// Only copies how servers are recognized. The certificate of the checks has their rights, and
/// `verify = false` for a status page is no decision about the requests of clients.
fn inherit(own: &mut Tls, checks: &Tls) {
    if own.verify && own.ca_file.is_none() {
        own.ca_file.clone_from(&checks.ca_file);
    }
    if own.server_name.is_none() {
        own.server_name.clone_from(&checks.server_name);
    }
}

fn read_table(mut table: Fields<'_>, verifies_clients: bool) -> ServerTls {
    let tls = read_tls_keys(&mut table);
    let has_no_rights = table.read("has_no_rights", value::boolean);
    let mut flag = |key| table.read(key, value::boolean).unwrap_or_default();
    let servers = ServerTls {
        tls,
        admit_anyone: flag("admit_anyone"),
        has_no_rights: has_no_rights == Some(true),
        refuses_common_name: flag("refuse_common_name"),
        refuses_certificate_login: flag("refuse_certificate_login"),
    };
    table.report_unknown_keys();
    if let Some(certificate) = &servers.tls.certificate {
        let span = certificate.offset..certificate.offset;
        if !verifies_clients && !servers.admit_anyone {
            let reason = "certificate: the servers would accept each client of this port with it; \
                          verify the clients with tls.client_ca_file, or add admit_anyone = true if \
                          the servers give this certificate no rights";
            table.report(&span, reason);
        }
        if !has_no_rights.unwrap_or(!servers.refuses_certificate_login) {
            let reason = "certificate: any mount of Vault's method `cert` could give each client the \
                          rights of lb; use the ports at layer 4, without mode = \"http\", or write \
                          server_tls.has_no_rights = true into the file if no role of any such mount \
                          trusts this certificate or its CA";
            table.report(&span, reason);
        }
    } else if servers.admit_anyone && !table.has_similar_key("certificate") {
        let reason = "no effect without certificate; add certificate = \"FILE\", or remove it";
        table.report_unsupported_keys(&["admit_anyone"], reason);
    }
    servers
}
