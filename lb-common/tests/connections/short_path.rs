//! Tests that the short path has the same effect as the general steps, and that ordinary handshakes
//! need few table accesses.

use std::cell::{Cell, RefCell};

use lb_common::datapath::parse;
use lb_common::fake::FakePacket;
use lb_common::policy::handshake::Search;
use lb_common::policy::short_path::answer_handshake;
use lb_common::policy::steer::PacketContext;
use lb_common::tables::flow::Tick;
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::{Ipv4, Mac};
use lb_common::wire::tcp::Flags;
use proptest::prelude::*;

use super::frame::{Segment, frame};
use super::interrupted::Interrupted;
use super::model::{client_key, setup};
use super::races::{Scenario, answered, established, from_client, from_server, handle};
use super::{cases, event_sequences};

type Model = super::model::Model<Ipv4>;

proptest! {
    #![proptest_config(cases(500))]

    #[test]
    fn random_events_have_the_same_effect_with_and_without_it(
        setup in setup(), history in event_sequences(),
    ) {
        let (mut short, mut general) = (Model::new(setup), Model::new(setup));
        general.tables.has_short_path = false;
        for event in &history {
            let [by_short, by_general] = [&mut short, &mut general].map(|model| {
                let packet = model.apply(event).map(|trace| (trace.verdict, trace.after, trace.next_hop));
                let tables = &model.tables;
                let counts = (tables.loads.clone(), tables.service_connections.clone());
                (packet, model.flows(), tables.half_open.clone(), tables.sources.clone(), counts)
            });
            prop_assert_eq!(by_short, by_general);
        }
    }
}

/// Returns the reason of the verdict on `packet`, and the number of table accesses.
fn accesses(model: &Model, packet: &Segment<Ipv4>) -> (Reason, usize) {
    let tables = Interrupted {
        tables: &model.tables,
        steps_left: Cell::new(usize::MAX),
        interruption: RefCell::new(None),
        reset_target: &Cell::new(None),
        view: None,
    };
    let reason = handle(&tables, packet).reason;
    (reason, usize::MAX - tables.steps_left.get())
}

#[test]
fn the_ack_of_an_ordinary_handshake_needs_fewer_accesses() {
    let [short, general] = [true, false].map(|has_short_path| {
        let mut model = Scenario::new(&answered()).model();
        model.tables.has_short_path = has_short_path;
        accesses(&model, &from_client(0, Flags::ACK))
    });
    assert_eq!(
        (short.0, general.0),
        (Reason::Established, Reason::Established)
    );
    assert!(short.1 < general.1, "{short:?}, {general:?}");
}

#[test]
fn the_answer_of_an_ordinary_handshake_needs_one_step() {
    let model = Scenario::new(&answered()[..1]).model();
    let answer = from_server(&model, Flags::SYN | Flags::ACK);
    let mut packet = FakePacket::new(&frame::<Ipv4>(&answer, Mac::default()));
    let mut context = PacketContext::<Ipv4>::default();
    assert!(parse(&mut packet, &mut context, Tick(9)));
    let search = answer_handshake(&model.tables, &mut context);
    assert_eq!(
        (search, context.verdict.reason),
        (Search::Decided, Reason::Handshake)
    );
}

#[test]
fn a_syn_inserts_nothing_for_a_source_port_that_is_in_use() {
    let mut model = Scenario::new(&established()).model();
    // Only the port of the first connection remains.
    let flows = model.flows();
    let (reply_key, _) = flows.iter().find(|(key, _)| *key != client_key(0)).unwrap();
    for snat in &mut model.tables.snats {
        (snat.address, snat.port_count) = (reply_key.destination, 1);
        snat.first_port = reply_key.destination_port.number();
    }
    let (reason, count) = accesses(&model, &from_client(1, Flags::SYN));
    assert_eq!(reason, Reason::PortsExhausted);
    for steps in 0..count {
        let check = || {
            assert!(
                model.tables.half_open.borrow().is_empty(),
                "after {steps} steps"
            )
        };
        let tables = Interrupted {
            tables: &model.tables,
            steps_left: Cell::new(steps),
            interruption: RefCell::new(Some(Box::new(check))),
            reset_target: &Cell::new(None),
            view: None,
        };
        let _ = handle(&tables, &from_client(1, Flags::SYN));
    }
}
