//! Reads `tls` and `headers`.

use std::collections::HashSet;
use std::path::PathBuf;

use http::header::HeaderName;
use toml::Spanned;
use toml::de::DeValue;

use crate::model::credentials::{
    FileReference, Header, HeaderSource, NAME_PLACEHOLDER, RESERVED_HEADERS, Tls, is_uri,
    parse_header_value,
};
use crate::parser::fields::{Fields, Value, type_name};
use crate::parser::value;
use crate::parser::value::parse_path;

/// Reads `key = true` or `key = { ca_file = "…" }`. Returns `None` if TLS is not enabled.
pub(super) fn read_tls(fields: &mut Fields<'_>, key: &'static str) -> Option<Tls> {
    let value = fields.value(key)?;
    if !value.get_ref().is_table() {
        let is_enabled = fields.read(key, |value| {
            value::boolean(value)
                .map_err(|error| format!("{error}; write true, or {{ ca_file = \"FILE\" }}"))
        });
        return is_enabled?.then(Tls::default);
    }
    let name = format!("{key} of {}", fields.name());
    let mut table = fields.subtable(value, name)?;
    let tls = read_tls_keys(&mut table);
    let required = table.read("required", value::boolean).unwrap_or(true);
    table.report_unknown_keys();
    Some(Tls { required, ..tls })
}

/// Reads the keys that checks and requests have in common.
pub(super) fn read_tls_keys(table: &mut Fields<'_>) -> Tls {
    let ca_file = table.read_spanned("ca_file", parse_path);
    let certificate = table.read_spanned("certificate", parse_path);
    let private_key = table.read_spanned("key", parse_path);
    let server_name = table.read("server_name", server_name);
    let verify = table.read("verify", value::boolean).unwrap_or(true);
    if let (Some(private_key), false) = (&private_key, table.has_similar_key("certificate")) {
        let reason = "key: the certificate is missing; add certificate = \"FILE\"";
        table.report(&private_key.span(), reason);
    }
    if let (Some(ca_file), false) = (&ca_file, verify) {
        let reason = "ca_file: no effect with verify = false; remove one of them";
        table.report(&ca_file.span(), reason);
    }
    Tls {
        ca_file: ca_file.map(file_reference),
        certificate: certificate.map(file_reference),
        key: private_key.map(file_reference),
        server_name,
        verify,
        required: true,
    }
}

/// Reads `headers = { "X-Vault-Token" = { file = "…" } }`.
pub(super) fn read_headers(fields: &mut Fields<'_>) -> Vec<Header> {
    let Some(value) = fields.value("headers") else {
        return Vec::new();
    };
    let DeValue::Table(table) = value.get_ref() else {
        let found = type_name(value.get_ref());
        let reason =
            format!("headers: expected a table, found {found}; write {{ \"NAME\" = \"VALUE\" }}");
        fields.report(&value.span(), reason);
        return Vec::new();
    };
    let mut headers: Vec<Header> = Vec::new();
    let mut names = HashSet::new();
    for (key, value) in table {
        let header_name: &str = key.get_ref();
        let name = match parse_header_name(header_name) {
            Ok(name) if !names.insert(name.clone()) => {
                Err(format!("\"{header_name}\" is a duplicate; remove one"))
            }
            other => other,
        };
        match name {
            Ok(name) => headers.extend(
                read_header_value(fields, header_name, value)
                    .map(|text| Header { name, value: text }),
            ),
            Err(reason) => fields.report(&key.span(), format!("headers: {reason}")),
        }
    }
    headers
}

fn parse_header_name(text: &str) -> Result<HeaderName, String> {
    let name = HeaderName::from_bytes(text.as_bytes());
    let name = name.map_err(|_| {
        // In `Name: value`, the value may be a secret.
        let text = match text.split_once(':') {
            Some((name, value)) if !value.is_empty() => &format!("{name}: …"),
            _ => text,
        };
        format!("\"{text}\" is not a valid header name; write for example \"X-Vault-Token\"")
    })?;
    match RESERVED_HEADERS.contains(&name.as_str()) {
        true => Err(format!("lb sets \"{text}\" itself; remove it")),
        false => Ok(name),
    }
}

fn read_header_value<'a>(
    fields: &Fields<'a>,
    name: &str,
    value: Value<'a>,
) -> Option<HeaderSource> {
    if !value.get_ref().is_table() {
        return match value::text(value.get_ref()).and_then(parse_header_value) {
            Ok(text) => Some(HeaderSource::Literal(text)),
            Err(reason) => {
                let fix = match value.get_ref() {
                    DeValue::String(_) => "",
                    _ => "; write \"VALUE\" or { file = \"FILE\" }",
                };
                fields.report(&value.span(), format!("{name}: {reason}{fix}"));
                None
            }
        };
    }
    let mut table = fields.subtable(value, name)?;
    let file = table.read_required("file", "file = \"FILE\"", parse_path);
    let prefix = table.read("prefix", |value| {
        let text = value::text(value)?;
        parse_header_value(text).map(|_| text.to_owned())
    });
    table.report_unknown_keys();
    Some(HeaderSource::File {
        prefix: prefix.unwrap_or_default(),
        file: file_reference(file?),
    })
}

fn server_name(value: &DeValue<'_>) -> Result<String, String> {
    let text = value::text(value)?;
    let example = text.replace(NAME_PLACEHOLDER, "n1");
    if is_uri(text) || rustls_pki_types::ServerName::try_from(example.as_str()).is_ok() {
        return Ok(text.to_owned());
    }
    Err(format!(
        "\"{text}\" is not a host name; write the name in the certificate, for example \
         \"db1.example.com\", \"{{name}}.example.com\" or \"spiffe://example.com/db\""
    ))
}

pub(super) fn file_reference(path: Spanned<PathBuf>) -> FileReference {
    FileReference {
        offset: path.span().start,
        path: path.into_inner(),
    }
}
