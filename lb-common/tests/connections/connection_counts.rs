//! Tests of the connection counts. A connection counts from the end of its handshake until it is
//! closed.

use lb_common::tables::flow::{Direction, Flow, Tick};
use lb_common::tables::target::{Mode, TargetId};
use lb_common::wire::addr::Ipv4;
use lb_common::wire::tcp::Flags;

use super::model::{Acknowledgment, Event, Setup, client_key, service_of};

type Model = super::model::Model<Ipv4>;

const FIN: Flags = Flags(0x11);

fn open_connections(model: &Model) -> u32 {
    let total = model.tables.connections_of(TargetId::NONE);
    let per_target = (1..=3).map(|id| model.tables.connections_of(TargetId(id)));
    assert_eq!(per_target.sum::<u32>(), total);
    total
}

/// Returns a model with one connection.
fn connected(setup: Setup) -> Model {
    let mut model = Model::new(setup);
    model.connect(0).expect("no limit is reached");
    assert_eq!(open_connections(&model), 1);
    model
}

fn send_from_client(model: &mut Model, flags: Flags) {
    model.apply(&Event::Client(0, flags, Acknowledgment::Right));
}

fn send_from_server(model: &mut Model, flags: Flags) {
    model.apply(&Event::Server(0, flags));
}

#[test]
fn a_handshake_does_not_count_before_it_is_finished() {
    let mut model = Model::new(Setup::default());
    send_from_client(&mut model, Flags::SYN);
    send_from_server(&mut model, Flags::SYN | Flags::ACK);
    assert_eq!(open_connections(&model), 0);
    send_from_client(&mut model, Flags::ACK);
    assert_eq!(open_connections(&model), 1);
}

#[test]
fn a_connection_counts_until_both_ends_have_closed_and_is_subtracted_once() {
    let mut model = connected(Setup::default());
    send_from_server(&mut model, FIN);
    send_from_server(&mut model, FIN);
    assert_eq!(open_connections(&model), 1);
    send_from_client(&mut model, FIN);
    assert_eq!(open_connections(&model), 0);
    send_from_client(&mut model, FIN);
    send_from_client(&mut model, Flags::RST);
    send_from_server(&mut model, Flags::RST);
    model.apply(&Event::Reap);
    assert_eq!(open_connections(&model), 0);
    assert!(model.flows().is_empty());
}

#[test]
fn a_fin_of_the_client_closes_a_connection_with_unseen_replies() {
    let mut model = connected(Setup {
        modes: [Mode::Dsr; 3],
        ..Setup::default()
    });
    send_from_client(&mut model, FIN);
    assert_eq!(open_connections(&model), 0);
}

#[test]
fn a_rst_from_either_end_closes_a_connection() {
    for send in [send_from_client, send_from_server] {
        let mut model = connected(Setup::default());
        send(&mut model, Flags::RST);
        assert_eq!(open_connections(&model), 0);
    }
}

#[test]
fn a_connection_to_a_reset_target_counts_until_it_is_removed_or_replaced() {
    let mut model = connected(Setup::default());
    let target = model.flows()[0].1.target();
    model.apply(&Event::ResetConnections(target.0));
    send_from_client(&mut model, Flags::ACK);
    assert_eq!(open_connections(&model), 1);
    let mut replaced = connected(Setup::default());
    replaced.apply(&Event::ResetConnections(target.0));
    send_from_client(&mut replaced, Flags::SYN);
    assert_eq!(open_connections(&replaced), 0);
    model.apply(&Event::Reap);
    assert_eq!(open_connections(&model), 0);
}

#[test]
fn an_idle_connection_is_removed_by_the_key_of_either_flow() {
    let setup = Setup {
        source_max: 5,
        ..Setup::default()
    };
    for index in 0..2 {
        let model = connected(setup);
        let (key, flow) = model.flows()[index];
        let earlier = flow.last_seen.minus(1);
        assert!(
            !model.tables.remove_if_idle(&key, earlier),
            "a packet has passed later"
        );
        let (key_of_pair, _) = model.flows()[1 - index];
        let set_pair_last_seen = |tick| {
            let flows = model.tables.flows.borrow();
            let mut flow = flows[&key_of_pair].get();
            flow.last_seen = tick;
            flows[&key_of_pair].set(flow);
        };
        set_pair_last_seen(Tick(flow.last_seen.0 + 1));
        assert!(
            !model.tables.remove_if_idle(&key, flow.last_seen),
            "a packet has passed later in the other direction"
        );
        set_pair_last_seen(flow.last_seen);
        assert_eq!((open_connections(&model), model.flows().len()), (1, 2));
        assert!(model.tables.remove_if_idle(&key, flow.last_seen));
        assert!(
            !model.tables.remove_if_idle(&key, flow.last_seen),
            "already removed"
        );
        assert_eq!((open_connections(&model), model.flows().len()), (0, 0));
        let sources = model.tables.sources.borrow();
        assert!(sources.values().all(|source| source.get().connections == 0));
    }
}

#[test]
fn an_idle_half_open_flow_is_removed() {
    let mut model = Model::new(Setup::default());
    send_from_client(&mut model, Flags::SYN);
    let half_open_flows = model.tables.half_open.borrow().clone();
    assert_eq!(half_open_flows.len(), 2);
    for (key, pending) in half_open_flows {
        let last_seen = pending.flow.last_seen;
        assert!(
            !model.tables.remove_if_idle(&key, last_seen.minus(1)),
            "the SYN was later"
        );
        assert!(model.tables.remove_if_idle(&key, last_seen));
        assert!(
            !model.tables.remove_if_idle(&key, last_seen),
            "already removed"
        );
    }
    assert!(model.tables.half_open.borrow().is_empty());
}

#[test]
fn a_flow_without_its_pair_is_removed() {
    for index in 0..2 {
        let model = connected(Setup::default());
        let (key, flow) = model.flows()[index];
        let pair = model.pair_key(&key, &flow);
        model.tables.flows.borrow_mut().remove(&pair);
        assert!(model.tables.remove_if_idle(&key, flow.last_seen));
        assert!(model.flows().is_empty());
    }
}

#[test]
fn removing_a_flow_keeps_another_connection_under_the_key_of_its_pair() {
    let model = connected(Setup::default());
    let key = client_key(0);
    let flow = model.tables.flow_at(&key).expect("the flow exists");
    let reply = model.pair_key(&key, &flow);
    {
        let flows = model.tables.flows.borrow();
        let old_flow = flows[&reply].get();
        let (rewritten, version) = (client_key::<Ipv4>(1).reversed(), old_flow.target_version());
        let other_flow = Flow::new(
            &reply,
            &rewritten,
            Direction::Reply,
            version,
            old_flow.hop,
            old_flow.last_seen,
        );
        flows[&reply].set(other_flow);
    }
    assert!(model.tables.remove_if_idle(&key, flow.last_seen));
    assert!(model.tables.flow_at(&reply).is_some());
    assert!(model.tables.flow_at(&key).is_none());
}

#[test]
fn each_service_has_its_own_connection_count() {
    let mut model = Model::new(Setup::default());
    for client in [0, 1, 5] {
        model.connect(client).expect("no limit is reached");
    }
    let load = model.tables.service_connections.borrow();
    assert_eq!(load[&service_of(0)], 2);
    assert_eq!(load[&service_of(5)], 1);
}

#[test]
fn a_new_connection_from_the_same_client_port_counts_again() {
    let mut model = connected(Setup::default());
    send_from_client(&mut model, Flags::RST);
    model.connect(0).expect("no limit is reached");
    assert_eq!(open_connections(&model), 1);
    let flow = model
        .tables
        .flow_at(&client_key(0))
        .expect("the flow exists");
    assert!(!flow.progress().is_closed());
}
