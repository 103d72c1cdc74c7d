//! Servers on the balancer's host. The cases with a single packet are in `tests/src/rows/local.rs`.

use lb_common::tables::flow::Progress;
use lb_common::tables::target::Mode;
use lb_common::wire::tcp::Flags;

use super::fixtures::*;

fn both_fins_close_the_connection<A: Family>() {
    let (tables, to_server) = established::<A>(Mode::Local);
    assert_eq!(tables.connections_of(ID), 1);
    let fin = Flags::FIN | Flags::ACK;
    let _ = transmit(&tables, &segment(&to_server.reversed(), fin, (501, 101), 0));
    let _ = receive(&tables, &segment(&key::<A>(), fin, (101, 502), 0));
    assert_eq!(tables.connections_of(ID), 0);
    let flow = tables.flow_at(&key()).expect("a flow");
    assert!(flow.progress().contains(Progress::SERVER_CLOSED_FIRST));
}

on_both_families! {
    both_fins_close_the_connection
}
