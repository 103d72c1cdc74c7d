//! Reads `[log]`.

use std::net::SocketAddr;
use std::path::PathBuf;

use http::HeaderName;
use toml::de::DeValue;

use crate::model::{LineHeader, Log, LogOutput, LoggedConnections};
use crate::parser::fields::Fields;
use crate::parser::problem::suggest_word;
use crate::parser::value;

/// A header has credentials if its name contains one of these, whatever its punctuation.
const SECRET_PARTS: &str = "accesskey apikey assertion authentication authorization cookie credential \
    csrf jwt oidcdata passphrase passwd password secret session signature token xsrf";

/// The same for the last word of its name.
const SECRET_ENDINGS: &str = "auth bearer key mfa otp pass pwd";

/// The words before `key` with which it is no secret.
const PUBLIC_KEYS: &str = "cache idempotency partition routing shard";

pub(super) fn read(mut fields: Fields<'_>) -> Log {
    let mut log = Log::default();
    fields.set("connections", parse_connections, &mut log.connections);
    fields.set("format", value::word, &mut log.format);
    fields.set("output", parse_output, &mut log.output);
    fields.set("facility", value::word, &mut log.facility);
    fields.set("header", value::word, &mut log.header);
    log.headers = read_headers(&mut fields);
    fields.report_unknown_keys();
    log
}

fn read_headers(fields: &mut Fields<'_>) -> Vec<HeaderName> {
    let mut names = Vec::new();
    for (index, name) in fields
        .read_list("headers", parse_header)
        .into_iter()
        .enumerate()
    {
        let (span, name) = (name.span(), name.into_inner());
        if names.contains(&name) {
            fields.report(
                &span,
                format!("headers: \"{name}\" is a duplicate; remove one"),
            );
        } else if index == Log::HEADERS_MAX {
            fields.report(
                &span,
                format!("headers: the log takes at most {index}; remove some"),
            );
        }
        names.push(name);
    }
    names
}

fn parse_header(value: &DeValue<'_>) -> Result<HeaderName, String> {
    let text = value::text(value)?;
    // The error does not quote the text: in `Name: value`, the value may be a secret.
    let name = HeaderName::from_bytes(text.as_bytes()).or(Err(
        "this is not a valid header name; write for example \"User-Agent\"",
    ))?;
    if LineHeader::ALL.iter().any(|it| it.word() == text) {
        return Err(format!(
            "\"{text}\" is a value of another key; write header = \"{text}\""
        ));
    }
    match has_credentials(&name) {
        true => Err(format!(
            "\"{text}\" can carry credentials, which every reader of the log could use; remove it"
        )),
        false => Ok(name),
    }
}

fn has_credentials(name: &HeaderName) -> bool {
    // gRPC adds this suffix for binary values.
    let name = name.as_str().trim_end_matches("-bin");
    let words = Vec::from_iter(name.split(|letter: char| !letter.is_ascii_alphanumeric()));
    let is_in = |list: &str, word: &str| list.split(' ').any(|known| known == word);
    let has_secret_ending = match words[..] {
        [.., kind, "key"] if is_in(PUBLIC_KEYS, kind) => false,
        [.., last] => is_in(SECRET_ENDINGS, last),
        [] => false,
    };
    let letters = words.concat();
    // Browsers can send a token in no other header of a WebSocket, so Kubernetes uses this one.
    name == "sec-websocket-protocol"
        || has_secret_ending
        || SECRET_PARTS.split(' ').any(|part| letters.contains(part))
}

fn parse_connections(value: &DeValue<'_>) -> Result<LoggedConnections, String> {
    const SAMPLED: &str = "sampled";
    let text = value::text(value)?;
    let (word, number) = match text.split_once(':') {
        Some((word, number)) => (word, Some(number)),
        None => (text, None),
    };
    match (word, number) {
        ("off", None) => Ok(LoggedConnections::Off),
        ("refused", None) => Ok(LoggedConnections::Refused),
        ("all", None) => Ok(LoggedConnections::All),
        (SAMPLED, number) => {
            let number = number.and_then(|number| number.parse().ok());
            let number = number.filter(|number| (1..=1_000_000).contains(number));
            number.map(LoggedConnections::Sampled).ok_or_else(|| {
                format!(
                    "\"{text}\" has no valid number; write 1 to 1000000, for example \
                     \"{SAMPLED}:100\" for one connection in 100"
                )
            })
        }
        _ => {
            let known = ["off", "refused", "all", SAMPLED];
            let fix = suggest_word(word, &known);
            Err(format!("unknown value \"{text}\"; {fix}"))
        }
    }
}

fn parse_output(value: &DeValue<'_>) -> Result<LogOutput, String> {
    let text = value::text(value)?;
    let path = |text: &str| text.starts_with('/').then(|| PathBuf::from(text));
    let found = match text.strip_prefix("syslog") {
        _ if text == "stderr" => Some(LogOutput::Stderr),
        Some("") => Some(LogOutput::Syslog(LogOutput::SYSLOG.into())),
        Some(destination) => destination.strip_prefix(':').and_then(|destination| {
            let address = destination
                .parse()
                .ok()
                .filter(|destination: &SocketAddr| destination.port() != 0);
            let remote = address.map(LogOutput::RemoteSyslog);
            remote.or_else(|| path(destination).map(LogOutput::Syslog))
        }),
        None => path(text).map(LogOutput::File),
    };
    found.ok_or_else(|| {
        format!(
            "\"{text}\" is not a valid output; write \"stderr\", \"syslog\", \
             \"syslog:ADDRESS:PORT\" or an absolute path"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_headers_with_credentials_are_recognized() {
        let secret = "Authorization Proxy-Authorization Cookie X-Vault-Token X-Consul-Token token \
            X-Api-Key x_apikey X-Auth X-Vault-MFA X-Amz-Security-Token X-CSRFToken X-Session-Id \
            Ocp-Apim-Subscription-Key X-Hub-Signature-256 auth-bin Sec-WebSocket-Protocol";
        let public = "User-Agent Host X-Forwarded-For Idempotency-Key X-Auth-Request-User \
            X-Author traceparent X-Tenant X-Vault-Namespace";
        for (names, is_secret) in [(secret, true), (public, false)] {
            for name in names.split(' ') {
                assert_eq!(has_credentials(&name.parse().unwrap()), is_secret, "{name}");
            }
        }
    }

    #[test]
    fn the_connection_log_keys_are_read() {
        let log = |keys: &str| {
            let service = "listen = \"10.0.0.100:80\"\npool = \"p\"\nroute = \"any\"";
            let pool = "server = [{ name = \"n1\", address = \"10.0.0.11:80\" }]";
            let text = format!("log = {{ {keys} }}\n[pool.p]\n{pool}\n[service.s]\n{service}\n");
            crate::Config::parse(&text).unwrap().log
        };
        assert_eq!(log(""), Log::default());
        assert_eq!(log("header = \"rfc3164\"").header, LineHeader::Rfc3164);
        for (word, connections) in [
            ("off", LoggedConnections::Off),
            ("refused", LoggedConnections::Refused),
            ("all", LoggedConnections::All),
            ("sampled:100", LoggedConnections::Sampled(100)),
        ] {
            let found = log(&format!("connections = \"{word}\""));
            assert_eq!(found.connections, connections);
        }
        let file = "/var/log/lb/connections.log";
        for (word, output) in [
            ("stderr", LogOutput::Stderr),
            (file, LogOutput::File(file.into())),
            ("syslog", LogOutput::Syslog("/dev/log".into())),
            ("syslog:/run/log", LogOutput::Syslog("/run/log".into())),
            (
                "syslog:127.0.0.1:514",
                LogOutput::RemoteSyslog("127.0.0.1:514".parse().unwrap()),
            ),
        ] {
            assert_eq!(log(&format!("output = \"{word}\"")).output, output);
        }
    }
}
