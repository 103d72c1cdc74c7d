//! Tests the counters and events of the kernel program.

use std::net::IpAddr;

use anyhow::Result;
use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::counters::TargetCounters;
use lb_common::tables::event::Event;
use lb_common::tables::flow::{Direction, Tick};
use lb_common::tables::verdict::{PacketAction, Reason};
use lb_common::wire::addr::{Address as _, Ipv4};
use lb_tests::privileged;
use lb_tests::rows::family::Family as _;
use lb_tests::rows::frame::{ACK, ETH, FIN, PSH, RST, SYN, Tcp, segment};
use lb_tests::rows::kernel::Kernel;
use lb_tests::rows::table_state::{
    CLIENT, FROM_CLIENT, FROM_SERVER, SERVER, SERVICE, TARGET, TableState,
};

/// Returns the packets of a complete connection with their verdict reasons.
fn connection_packets() -> Vec<(Tcp, Reason)> {
    let client = |flags| segment(FROM_CLIENT, flags).numbers(1001, 5001);
    let server = |flags| segment(FROM_SERVER, flags).numbers(5001, 1004);
    vec![
        (segment(FROM_CLIENT, SYN).numbers(1000, 0), Reason::Opened),
        (
            segment(FROM_CLIENT, SYN).numbers(1000, 0),
            Reason::SynUnanswered,
        ),
        (
            segment(FROM_SERVER, SYN | ACK).numbers(5000, 1001),
            Reason::Handshake,
        ),
        (client(ACK), Reason::Established),
        (client(ACK | PSH).payload(b"GET"), Reason::Forward),
        (server(ACK | PSH).payload(b"200"), Reason::Reply),
        (client(FIN | ACK), Reason::Closing),
        (server(FIN | ACK), Reason::Closing),
        (client(ACK), Reason::Forward),
    ]
}

fn load_kernel() -> Result<Kernel> {
    let mut kernel = Kernel::load(PartialChecksum::Finish)?;
    kernel.install(&TableState::new())?;
    Ok(kernel)
}

/// Returns the events for a complete connection.
fn events_of_connection(mut kernel: Kernel) -> Result<Vec<Event>> {
    kernel.install(&TableState::new())?;
    for (packet, _) in connection_packets() {
        kernel.run_ingress(&packet.build())?;
    }
    Ok(kernel.events())
}

/// Returns the sum of the counters of all CPUs.
fn counters(kernel: &Kernel) -> TargetCounters {
    let per_cpu = kernel
        .target_counters(TARGET)
        .expect("the counters can be read");
    per_cpu
        .iter()
        .fold(TargetCounters::default(), |sum, cpu| TargetCounters {
            opened: sum.opened + cpu.opened,
            established: sum.established + cpu.established,
            refused: sum.refused + cpu.refused,
            cut_off: sum.cut_off + cpu.cut_off,
        })
}

#[test]
fn a_connection_is_counted_by_reason_service_and_target() {
    privileged!();
    let mut kernel = load_kernel().expect("the program loads");
    let (mut to_server, mut to_client) = ([0, 0], [0, 0]);
    for (packet, reason) in connection_packets() {
        let packet = packet.build();
        let observed = kernel.run_ingress(&packet).expect("the program runs");
        assert_eq!(
            (observed.action, observed.reason),
            (PacketAction::Transmit, reason)
        );
        let IpAddr::V4(client) = CLIENT.0 else {
            panic!("the rows use IPv4");
        };
        let from_client = packet[ETH + 12..ETH + 16] == client.octets();
        let packets_and_bytes = if from_client {
            &mut to_server
        } else {
            &mut to_client
        };
        packets_and_bytes[0] += 1;
        packets_and_bytes[1] += (packet.len() - ETH) as u64;
    }
    for (direction, expected) in [
        (Direction::Forward, to_server),
        (Direction::Reply, to_client),
    ] {
        let traffic = kernel
            .target_traffic(TARGET, direction)
            .expect("the counters can be read");
        assert_eq!([traffic.packets, traffic.bytes], expected, "{direction:?}");
    }
    let expected = TargetCounters {
        opened: 1,
        established: 1,
        ..TargetCounters::default()
    };
    assert_eq!(counters(&kernel), expected);
    let service_packets = |reason| {
        kernel
            .service_packets(SERVICE, reason)
            .expect("the counters can be read")
    };
    assert_eq!(service_packets(Reason::SynUnanswered), 1);
    assert_eq!(service_packets(Reason::Established), 1);
    assert_eq!(service_packets(Reason::Closing), 2);
    assert_eq!(
        service_packets(Reason::Forward),
        0,
        "forwarded packets are only counted per target"
    );
}

#[test]
fn refusals_and_resets_are_counted_for_the_target() {
    privileged!();
    let mut kernel = load_kernel().expect("the program loads");
    let refusal = segment(FROM_SERVER, RST | ACK).numbers(0, 1001).build();
    kernel
        .install(&TableState::new().opened())
        .expect("the tables can be written");
    kernel.run_ingress(&refusal).expect("the program runs");
    let request = segment(FROM_CLIENT, ACK).numbers(1001, 5001).build();
    let stale = TableState::new().established().connections_reset();
    kernel.install(&stale).expect("the tables can be written");
    kernel.run_ingress(&request).expect("the program runs");
    let expected = TargetCounters {
        refused: 1,
        cut_off: 1,
        ..TargetCounters::default()
    };
    assert_eq!(counters(&kernel), expected);
    let no_traffic = kernel
        .target_traffic(TARGET, Direction::Forward)
        .expect("the counters can be read");
    assert_eq!(
        no_traffic.packets, 0,
        "the balancer's RST does not count as traffic"
    );
}

#[test]
fn only_resets_by_the_server_are_counted_for_the_target() {
    privileged!();
    let mut kernel = load_kernel().expect("the program loads");
    for (frame, resets) in [
        (segment(FROM_CLIENT, RST).numbers(1001, 0), 0),
        (segment(FROM_SERVER, RST).numbers(5001, 0), 1),
    ] {
        let open = TableState::new().established();
        kernel.install(&open).expect("the tables can be written");
        let observed = kernel
            .run_ingress(&frame.build())
            .expect("the program runs");
        assert_eq!(observed.reason, Reason::ResetRelayed);
        let counted = kernel.target_resets(TARGET);
        assert_eq!(counted.expect("the counter can be read"), resets);
    }
}

#[test]
fn the_start_and_end_of_connections_are_reported_if_enabled() {
    privileged!();
    let kernel = Kernel::with_all_events(PartialChecksum::Finish).expect("the program loads");
    let events = events_of_connection(kernel).expect("the program runs");
    let reported: Vec<_> = events
        .iter()
        .map(|event| (Reason::from_number(event.reason), event.direction))
        .collect();
    let [forward, reply] = [Direction::Forward as u8, Direction::Reply as u8];
    assert_eq!(
        reported,
        [
            (Some(Reason::SynUnanswered), forward),
            (Some(Reason::Established), forward),
            (Some(Reason::Closing), forward),
            (Some(Reason::Closing), reply),
        ]
    );
    for event in &events {
        assert_eq!((event.service, event.target), (SERVICE, TARGET));
    }
    // The addresses in an event are those of the rewritten packet.
    let established = events[1].key;
    let server = Ipv4::map_address(SERVER.0).mapped();
    assert_eq!(established.destination, server);
    assert_eq!(established.destination_port.number(), SERVER.1);
}

#[test]
fn ordinary_connections_are_not_reported_by_default() {
    privileged!();
    let kernel = Kernel::load(PartialChecksum::Finish).expect("the program loads");
    let events = events_of_connection(kernel).expect("the program runs");
    let reported: Vec<_> = events
        .iter()
        .map(|event| Reason::from_number(event.reason))
        .collect();
    assert_eq!(reported, [Some(Reason::SynUnanswered)]);
}

#[test]
fn each_packet_updates_the_time_of_its_own_direction() {
    privileged!();
    let mut kernel = load_kernel().expect("the program loads");
    let open = TableState::new().established();
    let ((forward, _), (reply, _)) = open.pair();
    kernel.install(&open).expect("the tables can be written");
    let has_timestamps = |kernel: &mut Kernel| {
        [forward, reply].map(|key| kernel.last_seen(&key).expect("the flow exists") != Tick(0))
    };
    assert_eq!(has_timestamps(&mut kernel), [false, false]);
    let request = segment(FROM_CLIENT, ACK).numbers(1001, 5001).build();
    kernel.run_ingress(&request).expect("the program runs");
    assert_eq!(has_timestamps(&mut kernel), [true, false]);
    let response = segment(FROM_SERVER, ACK).numbers(5001, 1001).build();
    kernel.run_ingress(&response).expect("the program runs");
    assert_eq!(has_timestamps(&mut kernel), [true, true]);
}

#[test]
fn a_full_table_is_reported() {
    privileged!();
    let mut kernel = load_kernel().expect("the program loads");
    let full = TableState::new().answered(5000).with_room_for(0);
    kernel.install(&full).expect("the tables can be written");
    let ack = segment(FROM_CLIENT, ACK).numbers(1001, 5001).build();
    kernel.run_ingress(&ack).expect("the program runs");
    let events = kernel.events();
    let reasons: Vec<_> = events
        .iter()
        .map(|event| Reason::from_number(event.reason))
        .collect();
    assert_eq!(reasons, [Some(Reason::TableFull)]);
}
