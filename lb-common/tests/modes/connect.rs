//! Clients on the balancer's host, with connections that are steered in `connect()`.

use lb_common::fake::{FakePacket, FakeTables, trace};
use lb_common::policy::connect::{
    connect, needs_header, peer_address, prefers_proxy, release, synthetic_syn,
};
use lb_common::tables::flow::Tick;
use lb_common::tables::log::{EndKind, EndedConnection, LogSampling};
use lb_common::tables::service::{Algorithm, Listener, Options, Rule, Service, ServiceId};
use lb_common::tables::socket::SocketCookie;
use lb_common::tables::target::{Mode, TargetId};
use lb_common::tables::verdict::{Reason, Verdict};
use lb_common::tables::{SharedSelection as _, Sockets as _};
use lb_common::wire::addr::Port;
use lb_common::wire::tcp::Flags;

use super::fixtures::*;

const SOCKET: SocketCookie = SocketCookie(0x1_0000_4711);

/// Returns the verdict on a connection to the VIP from a socket that is not bound to an address. As
/// in the kernel program, an earlier connection of the socket is released first.
fn open_connection<A: Family>(tables: &FakeTables<A>, cookie: SocketCookie) -> Verdict {
    release(tables, cookie);
    let segment = synthetic_syn(A::default(), A::address(VIP), Port::new(80), cookie);
    let service = tables.services[&Listener::new(A::address(VIP), Port::new(80))];
    let now = Tick::from_nanoseconds(tables.now_us.get() * 1000);
    connect(tables, cookie, &segment, &service, now)
}

fn change<A: Family>(tables: &mut FakeTables<A>, change: impl Fn(&mut Service)) {
    tables.services.values_mut().for_each(change);
}

/// Returns the open connections of the target, of its service, and in total.
fn connection_counts<A: Family>(tables: &FakeTables<A>) -> [u32; 3] {
    let service = tables.service_connections(ServiceId(3));
    [
        tables.connections_of(ID),
        service,
        tables.connections_of(TargetId::NONE),
    ]
}

fn a_connection_counts_from_connect_to_close<A: Family>() {
    let tables = tables::<A>(Mode::Nat);
    let verdict = open_connection(&tables, SOCKET);
    assert_eq!((verdict.reason, verdict.target), (Reason::Opened, ID));
    assert_eq!(connection_counts(&tables), [1; 3]);
    assert_eq!(
        peer_address(&tables, SOCKET),
        Some((A::address(VIP), Port::new(80)))
    );
    release(&tables, SOCKET);
    release(&tables, SOCKET);
    assert_eq!(connection_counts(&tables), [0; 3]);
    assert_eq!(peer_address(&tables, SOCKET), None);
}

fn a_repeated_connect_counts_once<A: Family>() {
    let mut tables = tables::<A>(Mode::Nat);
    change(&mut tables, |service| service.connections_max = 1);
    for _ in 0..3 {
        assert_eq!(open_connection(&tables, SOCKET).reason, Reason::Opened);
        assert_eq!(connection_counts(&tables), [1; 3]);
    }
    // If a later `connect()` is rejected, the socket no longer counts.
    tables.slots.clear();
    assert_eq!(open_connection(&tables, SOCKET).reason, Reason::NoTarget);
    assert_eq!(connection_counts(&tables), [0; 3]);
}

fn connect_has_the_same_limits_as_packets<A: Family>() {
    let mut full = tables::<A>(Mode::Nat);
    change(&mut full, |service| service.connections_max = 1);
    let mut server_full = tables::<A>(Mode::Nat);
    let target = server_full.targets.get_mut(&ID).expect("the only target");
    target.connections_max = 1;
    let mut source_full = tables::<A>(Mode::Nat);
    change(&mut source_full, |service| {
        service.source_connections_max = 1
    });
    let mut table_full = tables::<A>(Mode::Nat);
    table_full.connections_max = 1;
    let mut no_free_entry = tables::<A>(Mode::Nat);
    no_free_entry.flows_max = 1;
    for (tables, reason) in [
        (full, Reason::ServiceFull),
        (server_full, Reason::ServersFull),
        (source_full, Reason::SourceFull),
        (table_full, Reason::TableFull),
        (no_free_entry, Reason::TableFull),
    ] {
        assert_eq!(open_connection(&tables, SOCKET).reason, Reason::Opened);
        let refused = open_connection(&tables, SocketCookie(1));
        assert_eq!((refused.reason, refused.service), (reason, ServiceId(3)));
        assert_eq!(connection_counts(&tables), [1; 3], "{reason:?}");
    }
}

fn an_unbound_client_has_the_address_of_the_vip<A: Family>() {
    let mut tables = tables::<A>(Mode::Nat);
    change(&mut tables, |service| service.options = Options::HAS_RULES);
    tables
        .rules
        .insert((ServiceId(3), A::address(VIP)), Rule::DENY);
    assert_eq!(open_connection(&tables, SOCKET).reason, Reason::Denied);
    let bound = synthetic_syn(
        A::address(CLIENT),
        A::address(VIP),
        Port::new(80),
        SocketCookie(1),
    );
    let service = *tables.services.values().next().expect("the only service");
    let verdict = connect(&tables, SocketCookie(1), &bound, &service, Tick(5));
    assert_eq!(verdict.reason, Reason::Opened);
    let steered = tables.socket(SocketCookie(1)).expect("steered");
    assert_eq!(steered.client, A::address(CLIENT));
}

fn maglev_spreads_the_connections_of_one_client<A: Family>() {
    let mut tables = tables::<A>(Mode::Nat);
    let other = TargetId(8);
    tables.targets.insert(other, tables.targets[&ID]);
    tables.slots.extend([(0, ID), (1, other)]);
    change(&mut tables, |service| {
        (service.slot_count, service.member_count) = (2, 2);
        service.algorithm = Algorithm::Maglev as u8;
    });
    for number in 0..1000 {
        assert_eq!(
            open_connection(&tables, SocketCookie(number)).reason,
            Reason::Opened
        );
    }
    assert!(tables.connections_of(ID).abs_diff(500) < 100);
    assert_eq!(
        tables.connections_of(ID) + tables.connections_of(other),
        1000
    );
}

fn the_log_has_a_line_when_a_socket_is_closed_and_when_it_is_refused<A: Family>() {
    let mut tables = tables::<A>(Mode::Nat);
    tables.log_sampling = LogSampling {
        ended: 1,
        refused: 1,
    };
    const START_US: u64 = 5_000_000;
    const RESET_SOCKET: SocketCookie = SocketCookie(9);
    tables.now_us.set(START_US);
    assert_eq!(open_connection(&tables, SOCKET).reason, Reason::Opened);
    assert_eq!(
        open_connection(&tables, RESET_SOCKET).reason,
        Reason::Opened
    );
    assert_eq!(*tables.ended.borrow(), []);
    tables.now_us.set(START_US + 3_000_000);
    release(&tables, SOCKET);
    tables.reset_connections(ID);
    release(&tables, RESET_SOCKET);
    tables.slots.clear();
    assert_eq!(open_connection(&tables, SOCKET).reason, Reason::NoTarget);

    let ended = tables.ended.borrow();
    let end_and_reason =
        |ended: &EndedConnection| (EndKind::ALL[usize::from(ended.end)], ended.reason);
    let closed = [EndKind::SocketClosed, EndKind::ResetByBalancer].map(|end| (end, 0));
    assert_eq!(
        ended.iter().map(end_and_reason).collect::<Vec<_>>()[..2],
        closed
    );
    assert_eq!(
        end_and_reason(&ended[2]),
        (EndKind::Failed, Reason::NoTarget as u8)
    );
    assert_eq!(ended[0].connections, 1, "the other socket is still open");
    for line in ended.iter() {
        let vip = (line.vip, line.vip_port);
        assert_eq!(vip, (A::address(VIP).mapped(), Port::new(80)));
        assert_eq!((line.client, line.client_port), (vip.0, Port::new(0)));
    }
    let duration_us = ended[0].ended_us - ended[0].opened_us;
    assert!(duration_us.abs_diff(3_000_000) < 2_000, "{duration_us}");
}

/// The trace names the server that was full, and not only the server that is selected instead.
fn a_trace_names_the_full_server_first<A: Family>() {
    let mut tables = tables::<A>(Mode::Nat);
    let other = TargetId(8);
    tables.targets.insert(other, tables.targets[&ID]);
    let full = tables.targets.get_mut(&ID).expect("the only target");
    full.connections_max = 1;
    assert_eq!(open_connection(&tables, SOCKET).target, ID);
    // After the slot, the members of the service are listed.
    tables.slots.extend([(0, ID), (1, ID), (2, other)]);
    change(&mut tables, |service| {
        (service.slot_count, service.member_count) = (1, 2)
    });
    let syn = segment(&key::<A>(), Flags::SYN, (100, 0), 0);
    let trace = trace(&mut FakePacket::new(&syn), &tables, Tick(5));
    assert_eq!((trace.target, trace.drawn_targets[0]), (other, ID));
}

fn a_client_of_a_service_with_a_queue_is_sent_to_the_proxy_if_there_is_no_server<A: Family>() {
    let mut tables = tables::<A>(Mode::Nat);
    change(&mut tables, |service| service.options = Options::QUEUE);
    // An empty deadline holds connections back at the time 0.
    tables.now_us.set(5_000_000);
    assert_eq!(open_connection(&tables, SOCKET).reason, Reason::Opened);
    tables.slots.clear();
    let verdict = open_connection(&tables, SOCKET);
    assert_eq!(
        (verdict.reason, verdict.refusal),
        (Reason::Queued, Reason::NoTarget)
    );
    assert_eq!(connection_counts(&tables), [0; 3]);
}

fn only_the_proxy_gets_a_server_that_expects_a_header<A: Family>() {
    let mut tables = tables::<A>(Mode::Nat);
    let service = *tables.services.values().next().expect("the only service");
    assert!(!needs_header(&tables, &service));
    tables
        .targets
        .get_mut(&ID)
        .expect("the only target")
        .proxy_version = 2;
    assert!(needs_header(&tables, &service));
    assert_eq!(open_connection(&tables, SOCKET).reason, Reason::NoTarget);
    assert_eq!(
        open_connection(&tables, SocketCookie::of_proxy(1)).target,
        ID
    );
}

fn the_proxy_is_only_preferred_with_a_server_or_a_queue<A: Family>() {
    let mut tables = tables::<A>(Mode::Nat);
    let mut service = *tables.services.values().next().expect("the only service");
    service.options = Options::PROXY_LOCAL_CLIENTS;
    assert!(prefers_proxy(&tables, &service));
    assert!(!prefers_proxy(&tables, &service.with_direct_only(true)));
    tables.slots.clear();
    assert!(!prefers_proxy(&tables, &service));
    service.options = service.options.with(Options::QUEUE, true);
    assert!(prefers_proxy(&tables, &service));
}

fn a_client_that_must_connect_directly_does_not_wait<A: Family>() {
    let mut tables = tables::<A>(Mode::Nat);
    change(&mut tables, |service| {
        service.options = Options::QUEUE;
        *service = service.with_direct_only(true);
    });
    // An empty deadline holds connections back at the time 0.
    tables.now_us.set(5_000_000);
    assert_eq!(open_connection(&tables, SOCKET).reason, Reason::Opened);
    tables.slots.clear();
    assert_eq!(open_connection(&tables, SOCKET).reason, Reason::NoTarget);
}

on_both_families! {
    the_proxy_is_only_preferred_with_a_server_or_a_queue
    a_client_that_must_connect_directly_does_not_wait
    a_client_of_a_service_with_a_queue_is_sent_to_the_proxy_if_there_is_no_server
    only_the_proxy_gets_a_server_that_expects_a_header
    a_trace_names_the_full_server_first
    the_log_has_a_line_when_a_socket_is_closed_and_when_it_is_refused
    a_connection_counts_from_connect_to_close
    a_repeated_connect_counts_once
    connect_has_the_same_limits_as_packets
    an_unbound_client_has_the_address_of_the_vip
    maglev_spreads_the_connections_of_one_client
}
