//! Reads `[web]` and `[haproxy_socket]`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use toml::Spanned;
use toml::de::DeValue;

use super::credentials::file_reference;
use crate::base::address::explain_invalid_socket_address;
use crate::base::name::ServiceName;
use crate::model::{Certificate, HaproxySocket, Web};
use crate::parser::fields::Fields;
use crate::parser::problem::Problems;
use crate::parser::value::{boolean, parse_path, text};

/// The settings of `[web]`, with the position of `listen`.
#[derive(Default)]
pub(super) struct ParsedWeb {
    pub(super) web: Web,
    listen: Option<Spanned<Option<SocketAddr>>>,
}

pub(super) fn read(mut fields: Fields<'_>) -> ParsedWeb {
    let listen = fields.read_spanned("listen", parse_listener);
    let hosts = fields.read_list("hosts", parse_host);
    let token_file = fields.read_spanned("token_file", parse_path);
    let chain = fields.read_spanned("certificate", parse_path);
    let key = fields.read_spanned("key", parse_path);
    if let (Some(key), false) = (&key, fields.has_similar_key("certificate")) {
        let reason = "key: the certificate is missing; add certificate = \"FILE\"";
        fields.report(&key.span(), reason);
    }
    fields.report_unknown_keys();
    let certificate = chain.map(file_reference).map(|chain| Certificate {
        key: key.map_or_else(|| chain.clone(), file_reference),
        chain,
    });
    let web = Web {
        listen: listen
            .as_ref()
            .map_or(Some(Web::LISTEN), |listen| *listen.get_ref()),
        hosts: hosts.into_iter().map(Spanned::into_inner).collect(),
        token_file: token_file.map(file_reference),
        certificate,
        ..Web::default()
    };
    ParsedWeb { web, listen }
}

pub(super) fn read_haproxy_socket(mut fields: Fields<'_>) -> HaproxySocket {
    let socket = HaproxySocket {
        admin: fields.read("admin", boolean).unwrap_or_default(),
        path: fields.read("path", parse_path),
    };
    fields.report_unknown_keys();
    socket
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
        let is_wildcard =
            |listen: &SocketAddr| listen.ip().is_unspecified() && listen.port() == address.port();
        let mut listeners = listeners.iter();
        if let Some((_, service)) =
            listeners.find(|(listen, _)| *listen == address || is_wildcard(listen))
        {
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
