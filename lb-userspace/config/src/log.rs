//! `[log]`: the connection log.

use std::net::SocketAddr;
use std::path::PathBuf;

use lb_common::tables::log::LogSampling;
use serde::Serialize;
use toml::de::DeValue;

use super::fields::Fields;
use super::problem::suggest_word;
use super::{print, value};
use crate::words;

/// Settings of the connection log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Log {
    /// The connections to log.
    #[serde(serialize_with = "print::logged_connections")]
    pub connections: LoggedConnections,
    /// The format of a line.
    pub format: LineFormat,
    /// The destination.
    #[serde(serialize_with = "print::log_output")]
    pub output: LogOutput,
    /// The syslog facility.
    pub facility: Facility,
    /// What comes before each line.
    pub header: LineHeader,
}

impl Log {
    /// Returns the settings for the kernel program: the share of connections to log.
    pub const fn log_filter(&self) -> LogSampling {
        let (ended, refused) = match self.connections {
            LoggedConnections::Off => (0, 0),
            LoggedConnections::Refused => (0, 1),
            LoggedConnections::All => (1, 1),
            LoggedConnections::Sampled(share) => (share, share),
        };
        LogSampling { ended, refused }
    }
}

/// The connections to log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LoggedConnections {
    /// None.
    #[default]
    Off,
    /// Rejected connections.
    Refused,
    /// All connections.
    All,
    /// One in N connections, including rejected ones.
    Sampled(u32),
}

words! {
    /// The format of a log line.
    #[derive(Default)]
    pub enum LineFormat {
        /// The format of HAProxy's `option tcplog`.
        #[default]
        Text = "text",
        /// A JSON object.
        Json = "json",
    }
}

words! {
    /// What comes before each line.
    #[derive(Default)]
    pub enum LineHeader {
        /// The header of RFC 5424 for a syslog server, and nothing in a file.
        #[default]
        Default = "default",
        /// The header of RFC 3164, with time and host.
        Rfc3164 = "rfc3164",
    }
}

/// The destination of the connection log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LogOutput {
    /// The standard error of the agent.
    #[default]
    Stderr,
    /// This file. New lines are appended.
    File(PathBuf),
    /// The syslog daemon at this local socket.
    Syslog(PathBuf),
    /// The syslog server at this address, by UDP.
    RemoteSyslog(SocketAddr),
}

impl LogOutput {
    /// The usual socket of the local syslog daemon.
    const SYSLOG: &'static str = "/dev/log";
}

impl std::fmt::Display for LogOutput {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Stderr => out.write_str("standard error"),
            Self::File(path) | Self::Syslog(path) => write!(out, "{}", path.display()),
            Self::RemoteSyslog(address) => write!(out, "syslog at {address}"),
        }
    }
}

words! {
    /// The syslog facility.
    #[derive(Default)]
    pub enum Facility {
        /// User-level messages.
        User = "user",
        /// System daemons.
        Daemon = "daemon",
        /// Local use 0, which is common for HAProxy.
        #[default]
        Local0 = "local0",
        /// Local use 1.
        Local1 = "local1",
        /// Local use 2.
        Local2 = "local2",
        /// Local use 3.
        Local3 = "local3",
        /// Local use 4.
        Local4 = "local4",
        /// Local use 5.
        Local5 = "local5",
        /// Local use 6.
        Local6 = "local6",
        /// Local use 7.
        Local7 = "local7",
    }
}

/// Reads `[log]`.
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
