//! Test cases for the connection log. Each has the initial tables, a sequence of packets, and the
//! expected entries in ENDED, the ring buffer for connections that have ended.
//!
//! Like the rows, they run on the host and in the kernel.

use std::net::SocketAddr;

use lb_common::tables::flow::{FlowKey, Progress};
use lb_common::tables::log::{EndKind, EndedConnection, LogSampling};
use lb_common::tables::target::{Mode, TargetId};
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::{Ipv6, Port};

use super::frame::{ACK, FIN, PSH, RST, SYN, Tcp, segment};
use super::table_state::{
    CLIENT, FROM_CLIENT, FROM_SECOND_SERVER, FROM_SERVER, SECOND_TARGET, SNAT, TARGET, TableState,
    VIP, key,
};

/// Log all connections.
pub const ALL: LogSampling = LogSampling {
    ended: 1,
    refused: 1,
};
/// Log only rejected connections.
pub const REFUSED: LogSampling = LogSampling {
    ended: 0,
    refused: 1,
};

/// A test case.
#[derive(Clone, Debug)]
pub struct LogScenario {
    /// Description of the case.
    pub description: &'static str,
    /// The initial tables.
    pub given: TableState,
    /// The connections that are logged.
    pub logged: LogSampling,
    /// The packets, in the order of arrival.
    pub packets: Vec<Vec<u8>>,
    /// True if the agent removes the client's connection after the last packet.
    pub removed: bool,
    /// The expected log entries.
    pub expected: Vec<LogEntry>,
}

/// An entry of ENDED, without times.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogEntry {
    /// How the connection ended.
    pub end: EndKind,
    /// Why the connection was not established.
    pub reason: Option<Reason>,
    /// Bytes from the client, if they were counted.
    pub sent: Option<u64>,
    /// Bytes from the server, if they were counted.
    pub received: Option<u64>,
    /// The target.
    pub target: TargetId,
    /// Address and port of the client, of the service, and of the client as seen by the server.
    pub ends: [SocketAddr; 3],
}

impl LogEntry {
    /// Converts an entry of ENDED.
    ///
    /// # Panics
    /// The entry has invalid numbers.
    #[must_use]
    pub fn of(ended: &EndedConnection) -> Self {
        let end = EndKind::ALL[usize::from(ended.end)];
        let reason = Reason::from_number(ended.reason).expect("a reason");
        let known = |bytes| (bytes != EndedConnection::UNKNOWN).then_some(bytes);
        Self {
            end,
            reason: (end == EndKind::Failed).then_some(reason),
            sent: known(ended.bytes_sent),
            received: known(ended.bytes_received),
            target: ended.target,
            ends: [
                (ended.client, ended.client_port),
                (ended.vip, ended.vip_port),
                (ended.source, ended.source_port),
            ]
            .map(socket),
        }
    }

    /// An entry for the client's established connection.
    const fn established(end: EndKind, sent: u64, received: u64) -> Self {
        Self {
            end,
            reason: None,
            sent: Some(sent),
            received: Some(received),
            target: TARGET,
            ends: [
                socket_address(CLIENT),
                socket_address(VIP),
                socket_address(SNAT),
            ],
        }
    }

    /// An entry for the client's connection without byte counts.
    const fn without_bytes(end: EndKind) -> Self {
        Self {
            sent: None,
            received: None,
            ..Self::established(end, 0, 0)
        }
    }

    /// An entry for a connection that was not established.
    const fn failed(reason: Reason, target: TargetId) -> Self {
        Self {
            reason: Some(reason),
            target,
            ends: [
                socket_address(CLIENT),
                socket_address(VIP),
                socket_address(CLIENT),
            ],
            ..Self::established(EndKind::Failed, 0, 0)
        }
    }
}

fn socket((address, port): (Ipv6, Port)) -> SocketAddr {
    let address = std::net::Ipv6Addr::from(address).to_canonical();
    (address, port.number()).into()
}

const fn socket_address((address, port): (std::net::IpAddr, u16)) -> SocketAddr {
    SocketAddr::new(address, port)
}

/// Returns the key of the client's connection.
#[must_use]
pub fn client_key() -> FlowKey<lb_common::wire::addr::Ipv4> {
    key(CLIENT, VIP)
}

fn client(flags: u8) -> Tcp {
    segment(FROM_CLIENT, flags).numbers(1001, 5001)
}

fn server(flags: u8) -> Tcp {
    segment(FROM_SERVER, flags).numbers(5001, 1001)
}

/// Returns the packets of a handshake, followed by `packets`.
fn connected(packets: &[Tcp]) -> Vec<Tcp> {
    let handshake = [
        segment(FROM_CLIENT, SYN).numbers(1000, 0),
        segment(FROM_SERVER, SYN | ACK).numbers(5000, 1001),
        client(ACK),
    ];
    [&handshake, packets].concat()
}

fn scenario(
    description: &'static str,
    given: TableState,
    packets: &[Tcp],
    expected: &[LogEntry],
) -> LogScenario {
    LogScenario {
        description,
        given,
        logged: ALL,
        packets: packets.iter().map(Tcp::build).collect(),
        removed: false,
        expected: expected.to_vec(),
    }
}

/// Returns all test cases.
#[must_use]
pub fn scenarios() -> Vec<LogScenario> {
    [
        normal_endings(),
        resets_and_timeouts(),
        log_enabled_late(),
        failed(),
        not_logged(),
    ]
    .concat()
}

fn normal_endings() -> Vec<LogScenario> {
    let request = client(ACK | PSH).payload(b"GET");
    let response = server(ACK | PSH).payload(b"200 OK");
    let log_entry = LogEntry::established;
    vec![
        scenario(
            "the client closes first",
            TableState::new(),
            &connected(&[
                request.clone(),
                response.clone(),
                client(FIN | ACK).numbers(1004, 5007),
                server(FIN | ACK).numbers(5007, 1005),
                client(ACK).numbers(1005, 5008),
            ]),
            &[log_entry(EndKind::ClientClosed, 3, 6)],
        ),
        scenario(
            "the server closes first, with its last data, and its FIN is retransmitted",
            TableState::new(),
            &connected(&[
                request.clone(),
                server(FIN | ACK | PSH).payload(b"200 OK"),
                server(FIN | ACK | PSH).payload(b"200 OK"),
                client(FIN | ACK).numbers(1004, 5008),
                client(FIN | ACK).numbers(1004, 5008),
            ]),
            &[log_entry(EndKind::ServerClosed, 3, 6)],
        ),
        scenario(
            "retransmitted data is counted once, also if segments are reordered",
            TableState::new(),
            &connected(&[
                client(ACK).numbers(1004, 5001).payload(b" /kv"),
                request.clone(),
                request.clone(),
                response.clone(),
                response,
                client(RST | ACK).numbers(1008, 5007),
            ]),
            &[log_entry(EndKind::ClientReset, 7, 6)],
        ),
        scenario(
            "the ACK that completes the handshake has data",
            TableState::new(),
            &[
                &connected(&[])[..2],
                &[request, server(RST | ACK).numbers(5001, 1004)],
            ]
            .concat(),
            &[log_entry(EndKind::ServerReset, 3, 0)],
        ),
    ]
}

fn resets_and_timeouts() -> Vec<LogScenario> {
    let stale = TableState::new().established().connections_reset();
    let idle = LogScenario {
        removed: true,
        ..scenario(
            "the connection expires",
            TableState::new(),
            &connected(&[client(ACK | PSH).payload(b"GET")]),
            &[LogEntry::established(EndKind::Idle, 3, 0)],
        )
    };
    vec![
        scenario(
            "the server's connections are reset, and both ends send packets after that",
            stale.clone(),
            &[client(ACK), server(ACK), client(ACK), server(RST)],
            &[LogEntry::without_bytes(EndKind::ResetByBalancer)],
        ),
        scenario(
            "the server's connections are reset, and the client connects again before it gets the RST",
            stale.clone().leader_changed(),
            &[segment(FROM_CLIENT, SYN).numbers(9000, 0)],
            &[LogEntry::without_bytes(EndKind::ResetByBalancer)],
        ),
        LogScenario {
            removed: true,
            ..scenario(
                "the server's connections are reset, and both ends send nothing more",
                stale,
                &[],
                &[LogEntry::without_bytes(EndKind::ResetByBalancer)],
            )
        },
        idle,
    ]
}

fn log_enabled_late() -> Vec<LogScenario> {
    let closed = Progress::CLIENT_FIN.with(Progress::SERVER_FIN);
    let with_mode = |mode| TableState::new().mode(mode);
    let one_way = [
        segment(FROM_CLIENT, SYN).numbers(1000, 0),
        client(ACK | PSH).payload(b"GET"),
        client(FIN | ACK).numbers(1004, 5007),
    ];
    let one_way_entry = LogEntry {
        received: None,
        ends: [
            socket_address(CLIENT),
            socket_address(VIP),
            socket_address(CLIENT),
        ],
        ..LogEntry::established(EndKind::ClientClosed, 3, 0)
    };
    vec![
        scenario(
            "the connection was open before logging was enabled",
            TableState::new().established(),
            &[client(FIN | ACK), server(FIN | ACK).numbers(5001, 1002)],
            &[LogEntry::without_bytes(EndKind::ClientClosed)],
        ),
        LogScenario {
            removed: true,
            ..scenario(
                "the connection was closed before logging was enabled",
                TableState::new().progressed(closed),
                &[client(ACK)],
                &[],
            )
        },
        scenario(
            "DSR: the server answers the client directly",
            with_mode(Mode::Dsr),
            &one_way,
            &[one_way_entry],
        ),
        scenario(
            "IPIP: the server answers the client directly",
            with_mode(Mode::Ipip).target(|target| target.mtu = 1500),
            &one_way,
            &[one_way_entry],
        ),
    ]
}

fn failed() -> Vec<LogScenario> {
    let syn = segment(FROM_CLIENT, SYN).numbers(1000, 0);
    let without_target = |reason| [LogEntry::failed(reason, TargetId::NONE)];
    vec![
        scenario(
            "there is no server",
            TableState::new().without_leader(),
            std::slice::from_ref(&syn),
            &without_target(Reason::NoTarget),
        ),
        scenario(
            "the service is full",
            TableState::new()
                .with_open_connections(3)
                .service(|service| service.connections_max = 3),
            std::slice::from_ref(&syn),
            &without_target(Reason::ServiceFull),
        ),
        scenario(
            "the server refuses",
            TableState::new(),
            &[syn.clone(), server(RST | ACK).numbers(0, 1001)],
            &[LogEntry::failed(Reason::BackendRefused, TARGET)],
        ),
        scenario(
            "all servers refuse, one after the other",
            TableState::new().with_retries(3),
            &[
                syn.clone(),
                server(RST | ACK).numbers(0, 1001),
                syn.clone(),
                segment(FROM_SECOND_SERVER, RST | ACK).numbers(0, 1001),
            ],
            &[LogEntry::failed(Reason::BackendRefused, SECOND_TARGET)],
        ),
        scenario(
            "the client resets the connection during the handshake",
            TableState::new(),
            &[syn, client(RST)],
            &[LogEntry::failed(Reason::ResetRelayed, TARGET)],
        ),
        scenario(
            "the connection table is full at the end of the handshake",
            TableState::new().answered(5000).with_room_for(0),
            &[client(ACK), client(ACK | PSH).payload(b"GET")],
            &[LogEntry::failed(Reason::TableFull, TARGET)],
        ),
        scenario(
            "the server's connections are reset during the handshake",
            TableState::new().answered(5000).connections_reset(),
            &[client(ACK), client(ACK)],
            &[LogEntry::failed(Reason::CutOff, TARGET)],
        ),
    ]
}

fn not_logged() -> Vec<LogScenario> {
    let conversation = connected(&[
        client(ACK | PSH).payload(b"GET"),
        client(FIN | ACK).numbers(1004, 5001),
        server(FIN | ACK).numbers(5001, 1005),
    ]);
    vec![
        LogScenario {
            logged: REFUSED,
            ..scenario(
                "only rejected connections are logged, and this one is established",
                TableState::new(),
                &conversation,
                &[],
            )
        },
        LogScenario {
            logged: LogSampling::OFF,
            ..scenario(
                "logging is disabled",
                TableState::new().without_leader(),
                &conversation,
                &[],
            )
        },
        scenario(
            "a segment without a connection is not logged",
            TableState::new(),
            &[client(ACK), client(RST), segment(FROM_SERVER, ACK)],
            &[],
        ),
    ]
}

#[cfg(test)]
mod tests {
    use lb_common::packet::nat::PartialChecksum;

    use super::*;
    use crate::rows::Hook;
    use crate::rows::host::{NOW, run_packet};

    #[test]
    fn log_entries_are_as_expected() {
        for scenario in scenarios() {
            let mut tables = scenario.given.to_fake_tables();
            tables.log_sampling = scenario.logged;
            for packet in &scenario.packets {
                let _ = run_packet(&tables, Hook::Ingress, packet, PartialChecksum::Finish);
            }
            if scenario.removed {
                assert!(
                    tables.remove_if_idle(&client_key(), NOW.with_low_bit(true)),
                    "{}",
                    scenario.description
                );
            }
            let entries: Vec<LogEntry> = tables.ended.borrow().iter().map(LogEntry::of).collect();
            assert_eq!(entries, scenario.expected, "{}", scenario.description);
            let open_records = tables.records.borrow().len();
            assert_eq!(
                open_records, 0,
                "{}: a connection record remains",
                scenario.description
            );
        }
    }
}
