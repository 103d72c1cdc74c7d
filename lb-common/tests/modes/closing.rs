//! The source port of a closed connection rests if the server may keep TIME_WAIT.

use lb_common::tables::target::Mode;
use lb_common::tables::timeouts::CloseKind;
use lb_common::wire::tcp::Flags;

use crate::fixtures::*;

fn fins_that_cross_behind_the_balancer_count_as_closed_by_the_server<A: Family>() {
    let fin = Flags::FIN | Flags::ACK;
    // The client's FIN has 9 bytes of data from 101 on, so 111 acknowledges the FIN.
    for (acknowledged, expected) in [
        (111, CloseKind::ClientFirst),
        (110, CloseKind::ServerFirst),
        (101, CloseKind::ServerFirst),
    ] {
        let (tables, to_server) = established::<A>(Mode::Nat);
        let _ = receive(&tables, &segment(&key::<A>(), fin, (101, 501), 9));
        let server_fin = segment(&to_server.reversed(), fin, (501, acknowledged), 0);
        let _ = receive(&tables, &server_fin);
        let progress = tables.flow_at(&key()).expect("a flow").progress();
        assert_eq!(CloseKind::of(progress), Some(expected), "{acknowledged}");
        assert_eq!(tables.connections_of(ID), 0);
    }
}

on_both_families! {
    fins_that_cross_behind_the_balancer_count_as_closed_by_the_server
}
