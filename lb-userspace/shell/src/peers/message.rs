//! Messages between two balancers. Each message begins with its length and its kind, so that an
//! older release can skip kinds that it does not know.

use std::io::{self, Read, Write};
use std::time::Duration;

use lb_common::tables::layout::{Pod, bytes_of, read_from};
use lb_common::tables::replication::ReportedConnection;
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_config::text::{printable, shorten};
use lb_engine::TargetDescription;
use lb_engine::coordination::Notice;
use lb_kernel::flows::Reports;
use serde::{Deserialize, Serialize};

use super::ways::Host;

/// Version of the protocol. Both balancers need the same version. New kinds of messages and new
/// fields need no new version, because an older release skips them.
pub(super) const VERSION: u32 = 1;

/// The oldest release that can be the other balancer, as its major and minor version.
const OLDEST_RELEASE: [u32; 2] = [0, 8];

/// Maximum length of a message in bytes.
const LENGTH_MAX: usize = 1 << 22;
/// Maximum number of connections in a message.
const CONNECTIONS_MAX: usize = 4096;

/// Maximum number of characters of a text that is shown to operators.
const TEXT_MAX: usize = 200;

/// Kinds of messages.
const CONTROL: u8 = 0;
const CONNECTIONS_V4: u8 = 1;
const CONNECTIONS_V6: u8 = 2;

/// A message other than connections, as JSON.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Control {
    /// The first message of both sides.
    Hello(Hello),
    /// A full sync begins.
    SyncStart,
    /// Targets of the following connections.
    Targets(Vec<Target>),
    /// The full sync has ended.
    SyncEnd {
        /// True if the sync contained all connections of an active balancer. The recipient can then
        /// assume that all other connections have ended.
        #[serde(rename = "is_complete")]
        has_all_connections: bool,
    },
    /// Sent every second.
    Status(Status),
    /// Sent several times a second.
    Clock(Clock),
    /// Sent after a connect, and when it has changed.
    Notice(Notice),
}

impl Control {
    /// Prepares the texts of a received message for the log and the status.
    fn with_printable_texts(mut self) -> Self {
        let texts = match &mut self {
            Self::Hello(hello) => vec![&mut hello.release],
            Self::Status(status) => {
                let refused = status.refused.iter_mut().map(|(_, reason)| reason);
                let rejected = status.rejected.iter_mut().map(|(reason, _)| reason);
                refused.chain(rejected).collect()
            }
            Self::SyncStart
            | Self::Targets(_)
            | Self::SyncEnd { .. }
            | Self::Clock(_)
            | Self::Notice(_) => Vec::new(),
        };
        for text in texts {
            *text = printable(&shorten(text.chars(), TEXT_MAX));
        }
        self
    }
}

/// Information about the sending balancer. All fields are optional, so that `version` can be read
/// even if the sender uses another version of the protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Hello {
    /// Version of the protocol.
    pub version: u32,
    /// Version of `lb`.
    pub release: String,
    /// ID of the connection table. It changes if the table is recreated.
    pub table: u32,
    /// `limits.connections`.
    pub connections_max: u32,
}

/// Describes the target that has a given ID on the sender.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Target {
    /// ID of the target on the sender.
    pub id: u16,
    /// Generation of the target on the sender. It increases when the target's connections are
    /// reset.
    pub generation: u32,
    #[serde(flatten)]
    pub description: TargetDescription,
}

/// The sender's state, and how it has handled the connections that the recipient has reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Status {
    /// Number of open connections in the sender's table, including the replicated ones.
    pub open: u64,
    /// See [`State::is_active`](super::state::State::is_active).
    pub is_active: bool,
    /// Targets that the sender refuses, by their ID on the recipient, with the reason.
    pub refused: Vec<(u16, String)>,
    /// Connections of the last full sync that were not added, and why.
    pub rejected: Vec<(String, u64)>,
    /// True if the recipient should start a full sync, because the sender accepts more targets now
    /// or has reset connections.
    pub needs_sync: bool,
    /// Maximum time between two full syncs, so that no busy connection expires on the sender.
    pub sync_interval: Option<Duration>,
    /// The sender's NICs and servers.
    pub host: Host,
}

/// Shows how up to date the other balancer is. Times are in milliseconds since the start of the
/// agent that reported the changes, so only that agent can interpret them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Clock {
    /// All of the sender's changes up to this time were sent before this message. `None` if changes
    /// may be missing until the next full sync has ended.
    pub complete_until: Option<u64>,
    /// The last `complete_until` that the sender has received from the recipient.
    pub received_until: Option<u64>,
}

/// A received message.
#[derive(Debug)]
pub(super) enum Message {
    Control(Control),
    Connections(Reports),
    /// A newer release sends messages that this release does not know.
    Unknown,
}

/// Sends the first message, and returns the first message of the other balancer. Sends before it
/// compares the versions, so that both balancers can report a difference.
///
/// # Errors
/// The connection fails, or the other balancer has another version of the protocol, or is too old.
pub(super) fn exchange_hello(stream: &mut (impl Read + Write), own: &Hello) -> io::Result<Hello> {
    write_control(stream, &Control::Hello(own.clone()))?;
    stream.flush()?;
    let Message::Control(Control::Hello(peer)) = read(stream)? else {
        return Err(io::Error::other(
            "it did not send its protocol version first; install the same release of lb on both \
             balancers",
        ));
    };
    if peer.version != own.version {
        return Err(io::Error::other(format!(
            "it uses version {} of the replication protocol, and this balancer version {}; \
             install the same release of lb on both",
            peer.version, own.version
        )));
    }
    let numbers = peer
        .release
        .split('.')
        .map_while(|number| number.parse::<u32>().ok());
    if numbers.lt(OLDEST_RELEASE) {
        let [major, minor] = OLDEST_RELEASE;
        return Err(io::Error::other(format!(
            "it runs lb {}, which is too old for lb {}; upgrade it to {major}.{minor}.0 or later",
            peer.release, own.release
        )));
    }
    Ok(peer)
}

/// Writes a control message.
pub(super) fn write_control(out: &mut impl Write, message: &Control) -> io::Result<()> {
    write(out, CONTROL, &serde_json::to_vec(message)?)
}

/// Writes connections.
pub(super) fn write_connections(out: &mut impl Write, reports: &Reports) -> io::Result<()> {
    fn write_all<T: Pod>(out: &mut impl Write, kind: u8, reports: &[T]) -> io::Result<()> {
        for part in reports.chunks(CONNECTIONS_MAX) {
            let bytes: Vec<u8> = part.iter().flat_map(bytes_of).copied().collect();
            write(out, kind, &bytes)?;
        }
        Ok(())
    }
    write_all(out, CONNECTIONS_V4, &reports.v4)?;
    write_all(out, CONNECTIONS_V6, &reports.v6)
}

fn write(out: &mut impl Write, kind: u8, content: &[u8]) -> io::Result<()> {
    let length = u32::try_from(content.len()).map_err(io::Error::other)?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(&[kind])?;
    out.write_all(content)
}

/// Reads the next message.
///
/// # Errors
/// The connection fails, or the message is too long.
pub(super) fn read(input: &mut impl Read) -> io::Result<Message> {
    let mut header = [0; 5];
    input.read_exact(&mut header)?;
    let [a, b, c, d, kind] = header;
    let length = u32::from_le_bytes([a, b, c, d]) as usize;
    if length > LENGTH_MAX {
        let text = format!("a message of {length} bytes is too long");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let mut content = vec![0; length];
    input.read_exact(&mut content)?;
    Ok(match kind {
        CONTROL => serde_json::from_slice(&content)
            .map(Control::with_printable_texts)
            .map_or(Message::Unknown, Message::Control),
        CONNECTIONS_V4 => Message::Connections(Reports {
            v4: read_all::<ReportedConnection<Ipv4>>(&content),
            ..Reports::default()
        }),
        CONNECTIONS_V6 => Message::Connections(Reports {
            v6: read_all::<ReportedConnection<Ipv6>>(&content),
            ..Reports::default()
        }),
        _ => Message::Unknown,
    })
}

fn read_all<T: Pod>(content: &[u8]) -> Vec<T> {
    content
        .chunks_exact(size_of::<T>())
        .filter_map(read_from)
        .collect()
}

#[cfg(test)]
mod tests {
    use lb_common::wire::addr::Port;

    use super::*;

    #[test]
    fn messages_survive_the_transfer_and_unknown_ones_are_skipped() {
        let connection = ReportedConnection {
            client: Ipv4(1),
            source: Ipv4(2),
            idle: 3,
            progress: 4,
            client_mac: [5; 6],
            nic: 6,
            client_port: Port::new(7),
            source_port: Port::new(8),
            target: 9,
            is_replica: 0,
        };
        let reports = Reports {
            v4: vec![connection; CONNECTIONS_MAX + 1],
            ..Reports::default()
        };
        let mut bytes = Vec::new();
        write(&mut bytes, 99, b"from the future").unwrap();
        write(&mut bytes, CONTROL, br#"{"handover": 1}"#).unwrap();
        write_control(&mut bytes, &Control::SyncStart).unwrap();
        write_connections(&mut bytes, &reports).unwrap();
        let mut input = &bytes[..];
        let mut next = || read(&mut input);
        assert!(matches!(next().unwrap(), Message::Unknown));
        assert!(matches!(next().unwrap(), Message::Unknown));
        assert!(matches!(
            next().unwrap(),
            Message::Control(Control::SyncStart)
        ));
        for expected in [CONNECTIONS_MAX, 1] {
            let Message::Connections(received) = next().unwrap() else {
                panic!("no connections");
            };
            assert_eq!(received.v4, vec![connection; expected]);
        }
        assert!(next().is_err());
    }

    #[test]
    fn messages_of_other_releases_are_read() {
        for text in [
            r#"{"hello": {"version": 2, "tables": []}}"#,
            r#"{"status": {"open": 1}}"#,
            r#"{"sync_end": {"is_complete": true}}"#,
        ] {
            serde_json::from_str::<Control>(text).expect(text);
        }
    }

    #[test]
    fn a_release_that_is_too_old_is_named_with_its_upgrade() {
        let hello = |release: &str| Hello {
            version: VERSION,
            release: release.to_owned(),
            ..Hello::default()
        };
        let greet = |release| {
            let (mut own, mut peer) = std::os::unix::net::UnixStream::pair().unwrap();
            write_control(&mut peer, &Control::Hello(hello(release))).unwrap();
            exchange_hello(&mut own, &hello("0.9.0")).map_err(|error| error.to_string())
        };
        for release in ["0.8.0", "0.9.0-rc.1", "0.10.0", "1.0.0"] {
            assert_eq!(greet(release), Ok(hello(release)));
        }
        assert_eq!(
            greet("0.7.0").unwrap_err(),
            "it runs lb 0.7.0, which is too old for lb 0.9.0; upgrade it to 0.8.0 or later"
        );
    }

    #[test]
    fn a_message_that_is_too_long_is_rejected() {
        let mut bytes = (LENGTH_MAX as u32 + 1).to_le_bytes().to_vec();
        bytes.push(CONTROL);
        let error = read(&mut &bytes[..]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
