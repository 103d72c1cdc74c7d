//! `tls` and `headers`: the certificates and credentials of health checks. This module defines
//! their types and reads them from the configuration.
//!
//! The files that these keys name are read by `shell::checks::credentials`.

use std::collections::HashSet;
use std::fmt;
use std::path::PathBuf;

use http::header::{HeaderName, HeaderValue};
use serde::Serialize;
use toml::Spanned;
use toml::de::DeValue;

use super::fields::{Fields, Value, type_name};
use super::web::parse_path;
use super::{print, value};

/// Placeholder for the server's name in `server_name`.
const NAME_PLACEHOLDER: &str = "{name}";

/// Headers that cannot be configured, because `lb` sets them itself.
pub const RESERVED_HEADERS: [&str; 5] = [
    "connection",
    "content-length",
    "content-type",
    "te",
    "transfer-encoding",
];

/// TLS settings for connections to a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Tls {
    /// The trusted CA certificates, as PEM. Defaults to the CAs that the host trusts.
    pub ca_file: Option<FileReference>,
    /// The client certificate and its intermediate certificates, as PEM, or `None` if no client
    /// certificate is used.
    pub certificate: Option<FileReference>,
    /// The private key of the client certificate. If it is `None`, the key is in the file
    /// `certificate`.
    pub key: Option<FileReference>,
    /// The expected name in the server's certificate. `{name}` stands for the name of the server.
    /// Defaults to the server's address.
    pub server_name: Option<String>,
    /// Whether the server's certificate is verified. Default true.
    pub verify: bool,
}

impl Default for Tls {
    fn default() -> Self {
        Self {
            ca_file: None,
            certificate: None,
            key: None,
            server_name: None,
            verify: true,
        }
    }
}

impl Tls {
    /// Returns the expected name in the certificate of `server`, or `None` if the server's address
    /// is expected.
    pub fn server_name_for(&self, server: &str) -> Option<String> {
        let name = self.server_name.as_ref()?;
        Some(name.replace(NAME_PLACEHOLDER, server))
    }
}

/// A header of each HTTP check request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// Its name.
    pub name: HeaderName,
    /// Its value.
    pub value: HeaderSource,
}

/// The value of a header. It may be a secret, so `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum HeaderSource {
    /// The value is in the configuration.
    Literal(#[serde(serialize_with = "print::header_value")] HeaderValue),
    /// The value is in a file. A constant prefix such as `Bearer ` comes before it.
    File {
        /// The prefix.
        prefix: String,
        /// The file. A line feed at its end is ignored.
        file: FileReference,
    },
}

impl fmt::Debug for HeaderSource {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Literal(_) => write!(out, "…"),
            Self::File { file, .. } => write!(out, "what is in {}", file.path.display()),
        }
    }
}

/// A file that is named in the configuration.
#[derive(Clone, Debug, Serialize)]
#[serde(transparent)]
pub struct FileReference {
    /// The absolute path.
    pub path: PathBuf,
    /// The byte offset of the path in the configuration, for error messages.
    #[serde(skip)]
    pub offset: usize,
}

impl PartialEq for FileReference {
    fn eq(&self, other: &Self) -> bool {
        self.path == other.path
    }
}

impl Eq for FileReference {}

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
    let ca_file = table.read_spanned("ca_file", parse_path);
    let certificate = table.read_spanned("certificate", parse_path);
    let private_key = table.read_spanned("key", parse_path);
    let server_name = table.read("server_name", server_name);
    let verify = table.read("verify", value::boolean).unwrap_or(true);
    if let (Some(private_key), false) = (&private_key, table.has_similar_key("certificate")) {
        let reason = "key: the certificate is missing; add certificate = \"FILE\"";
        fields.report(&private_key.span(), reason);
    }
    if let (Some(ca_file), false) = (&ca_file, verify) {
        let reason = "ca_file: no effect with verify = false; remove one of them";
        fields.report(&ca_file.span(), reason);
    }
    table.report_unknown_keys();
    Some(Tls {
        ca_file: ca_file.map(file_reference),
        certificate: certificate.map(file_reference),
        key: private_key.map(file_reference),
        server_name,
        verify,
    })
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

/// Checks and converts the value of a header. Line breaks are rejected, because they would end
/// the header. The error does not quote the text, which may be a secret.
///
/// # Errors
/// The reason why `text` is not a valid value.
pub fn parse_header_value(text: &str) -> Result<HeaderValue, String> {
    if text.contains(['\r', '\n']) {
        return Err("the value contains a line break; write one line".to_owned());
    }
    let value = HeaderValue::from_str(text);
    let mut value =
        value.map_err(|_| "the value contains a control character; remove it".to_owned())?;
    value.set_sensitive(true);
    Ok(value)
}

fn server_name(value: &DeValue<'_>) -> Result<String, String> {
    let text = value::text(value)?;
    let example = text.replace(NAME_PLACEHOLDER, "n1");
    if rustls_pki_types::ServerName::try_from(example.as_str()).is_ok() {
        return Ok(text.to_owned());
    }
    Err(format!(
        "\"{text}\" is not a host name; write the name in the certificate, for example \
         \"db1.example.com\" or \"{{name}}.example.com\""
    ))
}

pub(super) fn file_reference(path: Spanned<PathBuf>) -> FileReference {
    FileReference {
        offset: path.span().start,
        path: path.into_inner(),
    }
}
