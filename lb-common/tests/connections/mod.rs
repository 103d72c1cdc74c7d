//! Tests of connections: random sequences of events are processed with `process`, and the
//! invariants of the policy are checked after every event. There are also tests of specific
//! scenarios.

mod admission;
mod connection_counts;
mod frame;
mod handshakes;
mod interrupted;
mod invariants;
mod model;
mod pair;
mod races;
mod reordering;
mod selection;
mod short_path;

use frame::Family;
use invariants::{Orphans, Snapshot};
use lb_common::wire::addr::{Ipv4, Ipv6};
use model::{Event, Model, Setup, event, setup};
use proptest::prelude::*;
use proptest::test_runner::TestCaseError;

/// Returns a configuration with at least `minimum` cases. The largest numbers were enough to find
/// every bug that was introduced on purpose. `PROPTEST_CASES` can increase the number.
fn cases(minimum: u32) -> ProptestConfig {
    let default = ProptestConfig::default();
    ProptestConfig {
        cases: default.cases.max(minimum),
        ..default
    }
}

fn event_sequences() -> impl Strategy<Value = Vec<Event>> {
    proptest::collection::vec(event(), 1..120)
}

fn run_events<A: Family>(setup: Setup, history: &[Event]) -> Result<(), TestCaseError> {
    let mut model = Model::<A>::new(setup);
    let mut orphans = Orphans::default();
    for event in history {
        let before = Snapshot::of(&model);
        let trace = model.apply(event);
        let after = Snapshot::of(&model);
        orphans.update(&model, event, &before, &after);
        invariants::check_tables(&model, &after, &orphans)?;
        invariants::check_connection_counts(&model, &after)?;
        invariants::check_established(&model, &before, &after, event)?;
        if let Some(trace) = trace {
            invariants::check_packet(&model, &before, &trace)?;
            invariants::check_admission(&model, &before, &trace)?;
            invariants::check_next_hop(&model, &trace)?;
            invariants::check_retry(&model, &before, &trace)?;
            invariants::check_handshake_ack(event, &trace)?;
            invariants::check_last_seen(&model, &after, &trace)?;
        }
    }
    invariants::check_counts_after_removal(&mut model)
}

proptest! {
    #![proptest_config(cases(300))]

    #[test]
    fn random_events_keep_the_invariants_for_ipv4(
        setup in setup(), history in event_sequences(),
    ) {
        run_events::<Ipv4>(setup, &history)?;
    }
}

proptest! {
    #![proptest_config(cases(500))]

    #[test]
    fn random_events_keep_the_invariants_for_ipv6(
        setup in setup(), history in event_sequences(),
    ) {
        run_events::<Ipv6>(setup, &history)?;
    }
}

mod endurance {
    use super::*;

    proptest! {
        #![proptest_config(cases(2000))]

        #[test]
        #[ignore = "takes long: cargo xtask test endurance"]
        fn many_random_events_keep_the_invariants_for_ipv4(
            setup in setup(), history in event_sequences(),
        ) {
            run_events::<Ipv4>(setup, &history)?;
        }
    }
}
