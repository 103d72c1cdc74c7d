//! `[log]`: the connection log.

use std::net::SocketAddr;
use std::path::PathBuf;

use http::HeaderName;
use lb_common::tables::log::LogSampling;
use serde::Serialize;

use super::print;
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
    /// Further headers of requests to log.
    #[serde(
        serialize_with = "print::header_names",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub headers: Vec<HeaderName>,
}

impl Log {
    /// Maximum length of `headers`. This limits the lines that wait in memory.
    pub(crate) const HEADERS_MAX: usize = 8;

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
    pub(crate) const SYSLOG: &'static str = "/dev/log";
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
