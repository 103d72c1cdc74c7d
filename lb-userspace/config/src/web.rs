//! `[web]`: the port for metrics, the web page and the API.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::{Path, PathBuf};

use serde::Serialize;
use toml::Spanned;
use toml::de::DeValue;

use super::fields::Fields;
use super::problem::Problems;
use super::value::{explain_invalid_socket_address, text};
use super::{ServiceName, print};

/// Settings of the port for metrics, the web page and the API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Web {
    /// The address to listen on, or `None` if the port is disabled.
    #[serde(serialize_with = "print::listener")]
    pub listen: Option<SocketAddr>,
    /// Host names that are accepted in requests, besides `localhost`. In lower case.
    pub hosts: Vec<String>,
    /// The file with the token. The token is required for changes, and for reads from other hosts.
    /// If this is `None`, changes are disabled.
    pub token_file: Option<PathBuf>,
    /// The certificate, or `None` for plain HTTP.
    #[serde(flatten)]
    pub certificate: Option<Certificate>,
}

/// The files with a certificate and its key. They may be the same file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Certificate {
    /// The certificate and its intermediate certificates.
    #[serde(rename = "certificate")]
    pub chain: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

impl Web {
    /// Default of `listen`.
    pub const LISTEN: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 8404));
}

impl Default for Web {
    fn default() -> Self {
        Self {
            listen: Some(Self::LISTEN),
            hosts: Vec::new(),
            token_file: None,
            certificate: None,
        }
    }
}

/// The settings of `[web]`, with the position of `listen`.
#[derive(Default)]
pub(super) struct ParsedWeb {
    pub(super) web: Web,
    listen: Option<Spanned<Option<SocketAddr>>>,
}

pub(super) fn read(mut fields: Fields<'_>) -> ParsedWeb {
    let listen = fields.read_spanned("listen", parse_listener);
    let hosts = fields.read_list("hosts", parse_host);
    let token_file = fields.read("token_file", parse_path);
    let chain = fields.read("certificate", parse_path);
    let key = fields.read_spanned("key", parse_path);
    if let (Some(key), false) = (&key, fields.has_similar_key("certificate")) {
        let reason = "key: the certificate is missing; add certificate = \"FILE\"";
        fields.report(&key.span(), reason);
    }
    fields.report_unknown_keys();
    let certificate = chain.map(|chain| Certificate {
        key: key.map_or_else(|| chain.clone(), Spanned::into_inner),
        chain,
    });
    let web = Web {
        listen: listen
            .as_ref()
            .map_or(Some(Web::LISTEN), |listen| *listen.get_ref()),
        hosts: hosts.into_iter().map(Spanned::into_inner).collect(),
        token_file,
        certificate,
    };
    ParsedWeb { web, listen }
}

impl ParsedWeb {
    /// Reports an address that is also the listener of a service, which would get all packets.
    pub(super) fn check(
        &self,
        listeners: &BTreeMap<SocketAddr, &ServiceName>,
        problems: &Problems,
    ) {
        let Some(listen) = &self.listen else { return };
        let Some(address) = listen.get_ref() else {
            return;
        };
        if let Some(service) = listeners.get(address) {
            let reason = format!(
                "listen: service \"{service}\" already listens on {address}; choose another \
                 address or port"
            );
            problems.report(&listen.span(), reason);
        }
    }
}

fn parse_listener(value: &DeValue<'_>) -> Result<Option<SocketAddr>, String> {
    let text = text(value)?;
    if text == "none" {
        return Ok(None);
    }
    match text.parse::<SocketAddr>() {
        Ok(address) if address.port() == 0 => {
            Err(format!("\"{text}\" has port 0; write 1 to 65535"))
        }
        Ok(address) => Ok(Some(address)),
        Err(_) => Err(format!(
            "{}, or \"none\"",
            explain_invalid_socket_address(text)
        )),
    }
}

fn parse_host(value: &DeValue<'_>) -> Result<String, String> {
    let text = text(value)?;
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    if text.is_empty() || !text.bytes().all(allowed) {
        return Err(format!(
            "\"{text}\" is not a host name; write for example \"lb1.example.com\", without a port"
        ));
    }
    Ok(text.to_ascii_lowercase())
}

/// Parses the absolute path of a file.
pub(super) fn parse_path(value: &DeValue<'_>) -> Result<PathBuf, String> {
    let text = text(value)?;
    if Path::new(text).is_absolute() {
        return Ok(text.into());
    }
    Err(format!(
        "\"{text}\" is a relative path; write the absolute path"
    ))
}
