//! Connections that `lb` has reset.

use lb_common::tables::flow::Progress;
use lb_common::tables::target::Mode;
use lb_common::tables::verdict::Reason;
use lb_common::wire::tcp::Flags;

use super::fixtures::*;

fn each_end_confirms_the_reset_with_its_rst<A: Family>() {
    let (mut tables, to_server) = established::<A>(Mode::Nat);
    tables.reset_connections(ID);
    let (key, from_server) = (key::<A>(), to_server.reversed());
    let receive_from = |key, flags| {
        receive(&tables, &segment(key, flags, (101, 501), 0))
            .0
            .verdict
            .reason
    };
    let progress = || tables.flow_at(&key).expect("a flow").progress();
    for end in [&key, &from_server] {
        assert_eq!(receive_from(end, Flags::ACK), Reason::CutOff);
    }
    assert_eq!(progress(), Progress(0));
    assert_eq!(receive_from(&key, Flags::RST), Reason::StrayReset);
    assert_eq!(progress(), Progress::CLIENT_GONE);
    let reason = receive_from(&from_server, Flags::RST);
    assert_eq!(reason, Reason::StrayReset);
    assert_eq!(
        progress(),
        Progress::CLIENT_GONE.with(Progress::SERVER_GONE)
    );
}

on_both_families! {
    each_end_confirms_the_reset_with_its_rst
}
