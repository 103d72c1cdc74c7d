//! Reads `[log]`.

use std::net::SocketAddr;
use std::path::PathBuf;

use toml::de::DeValue;

use crate::model::{Log, LogOutput, LoggedConnections};
use crate::parser::fields::Fields;
use crate::parser::problem::suggest_word;
use crate::parser::value;

pub(super) fn read(mut fields: Fields<'_>) -> Log {
    let mut log = Log::default();
    fields.set("connections", parse_connections, &mut log.connections);
    fields.set("format", value::word, &mut log.format);
    fields.set("output", parse_output, &mut log.output);
    fields.set("facility", value::word, &mut log.facility);
    fields.set("header", value::word, &mut log.header);
    fields.report_unknown_keys();
    log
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
    use crate::model::LineHeader;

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
