//! Rows for the admission of new connections and the selection of the target: limits, access rules,
//! drained targets, and algorithms.

use lb_common::tables::Affinity;
use lb_common::tables::flow::{Progress, Tick};
use lb_common::tables::limit::SourceState;
use lb_common::tables::packed::Packing;
use lb_common::tables::service::{Algorithm, Options, Rule, Service, ServiceId, SourceKey};
use lb_common::tables::target::TargetId;
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::Ipv4;

use super::connections::FAR_FUTURE;
use super::family::Family as _;
use super::frame::{ACK, FIN, RST, SYN, Tcp, segment};
use super::table_state::{
    CLIENT, CONNECTIONS_MAX, FROM_CLIENT, FROM_SERVER, OTHER_CLIENT, SECOND_TARGET, SERVICE, SLOT,
    TARGET, TO_CLIENT, TO_SECOND_SERVER, TO_SERVER, TableState,
};
use super::{Row, row};

fn syn() -> Tcp {
    segment(FROM_CLIENT, SYN).numbers(1000, 0)
}

fn refusal() -> Vec<u8> {
    segment(TO_CLIENT, RST | ACK)
        .numbers(0, 1001)
        .generated()
        .build()
}

fn refused(description: &str, given: TableState, reason: Reason) -> Row {
    row(description, given.clone(), syn().build()).resets(reason, refusal(), given)
}

fn dropped(description: &str, given: TableState, reason: Reason) -> Row {
    row(description, given.clone(), syn().build()).drops(reason, given)
}

fn opens(description: &str, given: TableState, then: TableState) -> Row {
    row(description, given, syn().build()).transmits(
        Reason::Opened,
        syn().hop(TO_SERVER).build(),
        then,
    )
}

fn opens_to_new_target(description: &str, given: TableState, then: TableState) -> Row {
    row(description, given, syn().build()).transmits(
        Reason::Opened,
        syn().hop(TO_SECOND_SERVER).build(),
        then,
    )
}

pub(super) fn rows() -> Vec<Row> {
    [targets(), services(), rules(), sources(), selection()].concat()
}

fn targets() -> Vec<Row> {
    let full = |open| {
        TableState::new()
            .target(|target| target.connections_max = 3)
            .with_open_connections(open)
    };
    let all_full = || {
        let mut tables = full(3).service(|service| service.member_count = 1);
        tables.slots.insert(SLOT + 2, TargetId::NONE);
        tables
    };
    let drained = || TableState::new().target(|target| target.accepts_connections = 0);
    let ack = segment(FROM_CLIENT, ACK).numbers(1001, 5001);
    let reset = segment(TO_CLIENT, RST).numbers(5001, 0).generated();
    vec![
        opens(
            "a target gets its last allowed connection",
            full(2),
            full(2).opened(),
        ),
        opens_to_new_target(
            "a SYN for a full target uses another one",
            full(3),
            full(3).opened_to_second_server(),
        ),
        refused(
            "a SYN is refused if all targets are full",
            all_full(),
            Reason::ServersFull,
        ),
        row(
            "a handshake is reset if its target is full at the end",
            full(3).answered(5000),
            ack.build(),
        )
        .resets(Reason::ServersFull, reset.build(), full(3)),
        refused(
            "a SYN is refused if the slot's target is drained",
            drained(),
            Reason::NoTarget,
        ),
        row(
            "a connection continues while its target is drained",
            drained().established(),
            ack.build(),
        )
        .transmits(
            Reason::Forward,
            ack.clone().hop(TO_SERVER).build(),
            drained().established(),
        ),
        row(
            "an answered handshake is completed while its target is drained",
            drained().answered(5000),
            ack.build(),
        )
        .transmits(
            Reason::Established,
            ack.hop(TO_SERVER).build(),
            drained().established(),
        ),
        opens_to_new_target(
            "a retransmitted SYN uses another target if the first one is drained and did not answer",
            drained().opened().leader_changed(),
            drained().opened_to_second_server().with_port_abandoned(),
        ),
        row(
            "a retransmitted SYN uses the same target if it is drained but has answered",
            drained().answered(5000).leader_changed(),
            syn().build(),
        )
        .transmits(
            Reason::SynRetransmitted,
            syn().hop(TO_SERVER).build(),
            drained().answered(5000),
        ),
    ]
}

fn services() -> Vec<Row> {
    let limited = |open| {
        TableState::new()
            .service(|service| service.connections_max = 3)
            .with_open_connections(open)
    };
    let with_options =
        |options, tables: TableState| tables.service(|service| service.options = options);
    vec![
        opens(
            "a service gets its last allowed connection",
            limited(2),
            limited(2).opened(),
        ),
        refused(
            "a SYN for a full service is refused",
            limited(3),
            Reason::ServiceFull,
        ),
        dropped(
            "a SYN for a full service is dropped if configured",
            with_options(Options::DROP_FULL, limited(3)),
            Reason::ServiceFull,
        ),
        dropped(
            "a SYN for a service without a target is dropped if configured",
            with_options(Options::DROP_NO_TARGET, TableState::new().without_leader()),
            Reason::NoTarget,
        ),
        refused(
            "a SYN for a service without a target is refused if only SYNs for full services are dropped",
            with_options(Options::DROP_FULL, TableState::new().without_leader()),
            Reason::NoTarget,
        ),
        opens(
            "the last connection within the global limit is opened",
            TableState::new().with_open_connections(CONNECTIONS_MAX - 1),
            TableState::new()
                .with_open_connections(CONNECTIONS_MAX - 1)
                .opened(),
        ),
        refused(
            "a SYN is refused if the global limit of connections is reached",
            TableState::new().with_open_connections(CONNECTIONS_MAX),
            Reason::TableFull,
        ),
    ]
}

fn rules() -> Vec<Row> {
    let with_rule = |source, rule, options: Options| {
        let mut tables = TableState::new().service(|service| service.options = options);
        tables
            .rules
            .insert((SERVICE, Ipv4::map_address(source)), rule);
        tables
    };
    let deny_by_default = Options::HAS_RULES.with(Options::DENY_BY_DEFAULT, true);
    let with_private = |source, options: Options| {
        let mut tables = TableState::new().service(|service| service.options = options);
        let key = (ServiceId::PRIVATE, Ipv4::map_address(source));
        tables.rules.insert(key, Rule::ALLOW);
        tables
    };
    vec![
        opens(
            "a private client is accepted if the service allows those",
            with_private(CLIENT.0, Options::DENY_BY_DEFAULT),
            TableState::new().opened(),
        ),
        dropped(
            "a public client is dropped if the service allows private ones",
            with_private(OTHER_CLIENT, Options::DENY_BY_DEFAULT),
            Reason::Denied,
        ),
        dropped(
            "a private client is dropped if only another service allows those",
            with_private(CLIENT.0, deny_by_default),
            Reason::Denied,
        ),
        dropped(
            "a SYN of a denied client is dropped",
            with_rule(CLIENT.0, Rule::DENY, Options::HAS_RULES),
            Reason::Denied,
        ),
        opens(
            "a client is accepted if a rule denies another one",
            with_rule(OTHER_CLIENT, Rule::DENY, Options::HAS_RULES),
            TableState::new().opened(),
        ),
        opens(
            "rules are ignored if the service has none",
            with_rule(CLIENT.0, Rule::DENY, Options::default()),
            TableState::new().opened(),
        ),
        opens(
            "an allowed client is accepted if others are denied",
            with_rule(CLIENT.0, Rule::ALLOW, deny_by_default),
            TableState::new().opened(),
        ),
        dropped(
            "a client without a rule is dropped if only some clients are allowed",
            with_rule(OTHER_CLIENT, Rule::ALLOW, deny_by_default),
            Reason::Denied,
        ),
    ]
}

/// Adds a `SOURCES` entry for the client, with its number of open connections and the time at which
/// its rate limit allows the next connection.
pub(super) fn with_source_state(mut tables: TableState, due: u64, open: u32) -> TableState {
    let state = SourceState {
        next_due_us: due,
        connections: open,
        reserved: 0,
    };
    let source = SourceKey::new(Ipv4::map_address(CLIENT.0), SERVICE);
    tables.connections.sources.insert(source, state);
    tables
}

fn sources() -> Vec<Row> {
    let limited = || TableState::new().service(|service| service.source_connections_max = 2);
    let rate_limited = || {
        TableState::new().service(|service| {
            service.source_interval_us = u32::MAX;
            service.source_burst = 1;
        })
    };
    let ack = segment(FROM_CLIENT, ACK).numbers(1001, 5001);
    let fin = segment(FROM_SERVER, FIN | ACK).numbers(5001, 1002);
    let half_closed = || TableState::new().progressed(Progress::client_fin(1002));
    let closed = Progress::client_fin(1002).with(Progress::SERVER_FIN);
    vec![
        opens(
            "the first connection of a limited source creates its entry",
            limited(),
            with_source_state(limited().opened(), 0, 0),
        ),
        opens(
            "a source can open connections up to its limit",
            with_source_state(limited(), 0, 1),
            with_source_state(limited().opened(), 0, 1),
        ),
        refused(
            "a source at its limit of connections is refused",
            with_source_state(limited(), 0, 2),
            Reason::SourceFull,
        ),
        row(
            "a completed handshake counts for its source",
            with_source_state(limited().answered(5000), 0, 1),
            ack.build(),
        )
        .transmits(
            Reason::Established,
            ack.hop(TO_SERVER).build(),
            with_source_state(limited().established(), 0, 2),
        ),
        row(
            "a closed connection does not count for its source",
            with_source_state(half_closed(), 0, 1),
            fin.build(),
        )
        .transmits(
            Reason::Closing,
            fin.hop(TO_CLIENT).build(),
            with_source_state(TableState::new().progressed(closed), 0, 0),
        ),
        opens(
            "a source within its rate is accepted, and the time of its next connection is stored",
            rate_limited(),
            with_source_state(rate_limited().opened(), FAR_FUTURE, 0),
        ),
        dropped(
            "a source above its rate is dropped",
            with_source_state(rate_limited(), FAR_FUTURE, 0),
            Reason::SourceRate,
        ),
    ]
}

fn selection() -> Vec<Row> {
    let with_algorithm = |algorithm: Algorithm| {
        TableState::new().service(|service| service.algorithm = algorithm as u8)
    };
    // The second of the two slots has the other target.
    let round_robin_at = |turn| {
        let mut tables = with_algorithm(Algorithm::RoundRobin).service(|service| {
            service.first_slot = SLOT + 1;
            service.slot_count = 2;
        });
        tables.turns.insert(SERVICE, turn);
        tables
    };
    // Both slots have the same target.
    let with_two_slots =
        |algorithm| with_algorithm(algorithm).service(|service| service.slot_count = 2);
    // Every entry of the packed table selects the second slot, which has the other target.
    let with_packed_table = |algorithm| {
        let (first, packing) = (SLOT + 1, Packing::for_targets(2));
        let mut tables = TableState::new().service(|service| {
            service.algorithm = Service::encode_algorithm(algorithm, packing);
            (service.first_slot, service.slot_count) = (first, 2);
            service.member_count = 2;
        });
        let words = (first + 4..).take(packing.words() as usize);
        tables
            .slots
            .extend(words.map(|index| (index, TargetId(u32::MAX))));
        tables
    };
    let with_affinity = |target_id| {
        let mut tables = TableState::new().service(|service| service.affinity_timeout = u32::MAX);
        let affinity = Affinity {
            target: target_id,
            generation: tables.generations[&target_id],
            last_used: Tick(0),
        };
        let source = SourceKey::new(Ipv4::map_address(CLIENT.0), SERVICE);
        tables.connections.affinities.insert(source, affinity);
        tables
    };
    let no_stored_target =
        || TableState::new().service(|service| service.affinity_timeout = u32::MAX);
    let mut drained = with_affinity(SECOND_TARGET);
    let new_target = drained
        .targets
        .get_mut(&SECOND_TARGET)
        .expect("the target exists");
    new_target.accepts_connections = 0;
    let mut after_reset = with_affinity(SECOND_TARGET);
    after_reset.generations.entry(SECOND_TARGET).or_default().0 += 1;
    vec![
        opens(
            "round robin starts with the slot of its counter",
            round_robin_at(2),
            TableState::new().opened(),
        ),
        opens_to_new_target(
            "round robin continues with the next slot",
            round_robin_at(3),
            TableState::new().opened_to_second_server(),
        ),
        opens_to_new_target(
            "maglev reads the slot from a packed table",
            with_packed_table(Algorithm::Maglev),
            TableState::new().opened_to_second_server(),
        ),
        opens_to_new_target(
            "source-hash reads the slot from a packed table",
            with_packed_table(Algorithm::SourceHash),
            TableState::new().opened_to_second_server(),
        ),
        opens(
            "source-hash selects a slot",
            with_algorithm(Algorithm::SourceHash),
            TableState::new().opened(),
        ),
        opens(
            "random selects a slot",
            with_two_slots(Algorithm::Random),
            TableState::new().opened(),
        ),
        opens(
            "least-connections selects a slot",
            with_two_slots(Algorithm::LeastConnections),
            TableState::new().opened(),
        ),
        opens(
            "least-latency selects a slot",
            with_two_slots(Algorithm::LeastLatency),
            TableState::new().opened(),
        ),
        opens(
            "the target of a client is stored if the service has affinity",
            no_stored_target(),
            with_affinity(TARGET).opened(),
        ),
        opens_to_new_target(
            "affinity has priority over the slot",
            with_affinity(SECOND_TARGET),
            with_affinity(SECOND_TARGET).opened_to_second_server(),
        ),
        opens(
            "a client gets another target if its stored one is drained",
            drained,
            with_affinity(TARGET).opened(),
        ),
        opens(
            "a client gets another target if the connections of its stored one were reset",
            after_reset,
            with_affinity(TARGET).opened(),
        ),
    ]
}
