//! Selection of the target for a new connection, with each algorithm.

use std::collections::BTreeMap;

use lb_common::fake::FakeTables;
use lb_common::policy::choose::{Choice, select_free_target};
use lb_common::tables::flow::{FlowKey, Tick};
use lb_common::tables::service::{Algorithm, Service, ServiceId, SourceKey};
use lb_common::tables::target::{Load, Target, TargetId};
use lb_common::tables::tried::TriedServers;
use lb_common::tables::verdict::Reason;
use lb_common::tables::{Affinity, Selection as _, SharedSelection as _};
use lb_common::wire::addr::Ipv4;
use lb_common::wire::frame::Segment;
use lb_common::wire::tcp::Flags;
use proptest::prelude::*;

use super::frame::key;

/// The first slot of the service.
const FIRST_SLOT: u32 = 100;
const SERVICE: ServiceId = ServiceId(4);

/// A service with one target for each of the `weights`. Each target has as many slots as its
/// weight.
struct Selection {
    tables: FakeTables<Ipv4>,
    service: Service,
}

impl Selection {
    fn new(algorithm: Algorithm, weights: &[u16]) -> Self {
        let mut tables = FakeTables::default();
        let mut slots = Vec::new();
        for (id, weight) in (1..).map(TargetId).zip(weights) {
            let target = Target {
                port: lb_common::wire::addr::Port::new(9000),
                weight: *weight,
                accepts_connections: 1,
                ..Target::default()
            };
            tables.targets.insert(id, target);
            slots.extend(std::iter::repeat_n(id, usize::from(*weight)));
        }
        let service = Service {
            first_slot: FIRST_SLOT,
            slot_count: slots.len() as u32,
            member_count: weights.len() as u32,
            algorithm: algorithm as u8,
            id: SERVICE,
            ..Service::default()
        };
        slots.extend(tables.targets.keys());
        tables.slots = (FIRST_SLOT..).zip(slots).collect();
        Self { tables, service }
    }

    /// Returns the target for a connection from `port` of a client, at tick `now`.
    fn select_at(&self, client: u8, port: u16, now: u32) -> Result<Choice, Reason> {
        select_free_target(
            &self.tables,
            &syn(client, port),
            &self.service,
            &TriedServers::default(),
            Tick(now),
        )
    }

    fn choose(&self, client: u8, port: u16) -> Result<TargetId, Reason> {
        self.select_at(client, port, 0)
            .map(|choice| choice.version.target)
    }

    /// Returns how often each target is selected for this number of new connections, which all stay
    /// open.
    fn selected_counts(&self, times: u16) -> BTreeMap<TargetId, u32> {
        let mut counts_by_target = BTreeMap::new();
        for port in 0..times {
            let id = self
                .choose((port % 200) as u8, port)
                .expect("a target is available");
            self.tables.add_connection(id);
            *counts_by_target.entry(id).or_default() += 1;
        }
        counts_by_target
    }

    fn change(&mut self, id: u32, change: impl FnOnce(&mut Target<Ipv4>)) {
        change(
            self.tables
                .targets
                .get_mut(&TargetId(id))
                .expect("the target exists"),
        );
    }

    fn load(&self, id: u32, load: Load) {
        self.tables.loads.borrow_mut().insert(TargetId(id), load);
    }
}

fn syn(client: u8, port: u16) -> Segment<Ipv4> {
    let key: FlowKey<Ipv4> = key(([10, 0, 2, client], port), ([10, 0, 0, 100], 80));
    Segment {
        key,
        flags: Flags::SYN,
        hops: 64,
        ..Segment::default()
    }
}

fn algorithms() -> impl Strategy<Value = Algorithm> {
    (0_u8..6).prop_map(Algorithm::from_number)
}

#[test]
fn round_robin_gives_each_target_its_weight_in_every_cycle() {
    let selection = Selection::new(Algorithm::RoundRobin, &[1, 3, 2]);
    for _ in 0..5 {
        let counts_by_target = selection.selected_counts(6);
        let counts: Vec<_> = counts_by_target.into_values().collect();
        assert_eq!(counts, [1, 3, 2]);
    }
}

#[test]
fn round_robin_continues_after_its_counter_wraps() {
    let selection = Selection::new(Algorithm::RoundRobin, &[1, 1]);
    let turns = &selection.tables.turns;
    turns.borrow_mut().insert(SERVICE, u32::MAX);
    let chosen: Vec<_> = (0..4).map(|port| selection.choose(1, port)).collect();
    assert_ne!(chosen[0], chosen[1]);
    assert_eq!(chosen[1], Ok(TargetId(1)));
    assert_eq!(chosen[2], Ok(TargetId(2)));
}

#[test]
fn a_source_hash_keeps_a_client_with_its_target_and_maglev_does_not() {
    let targets = |algorithm| {
        let selection = Selection::new(algorithm, &[10, 10, 10]);
        let chosen = (0..100).map(|port| selection.choose(7, port).expect("a target"));
        chosen.collect::<std::collections::BTreeSet<_>>().len()
    };
    assert_eq!(targets(Algorithm::SourceHash), 1);
    assert_eq!(targets(Algorithm::Maglev), 3);
}

#[test]
fn a_source_hash_spreads_the_clients() {
    let selection = Selection::new(Algorithm::SourceHash, &[10, 10]);
    let first = (0..200).filter(|client| selection.choose(*client, 1) == Ok(TargetId(1)));
    let count = first.count();
    assert!((60..=140).contains(&count), "{count} of 200");
}

#[test]
fn random_selection_follows_the_weights() {
    let counts_by_target = Selection::new(Algorithm::Random, &[1, 3]).selected_counts(4000);
    let first = counts_by_target[&TargetId(1)];
    assert!((900..=1100).contains(&first), "{first} of 4000");
}

#[test]
fn least_connections_fills_targets_by_their_weight() {
    let counts_by_target =
        Selection::new(Algorithm::LeastConnections, &[1, 1, 2]).selected_counts(4000);
    let counts: Vec<_> = counts_by_target.into_values().collect();
    for (count, expected) in counts.iter().zip([1000, 1000, 2000]) {
        assert!(count.abs_diff(expected) <= 20, "{counts:?}");
    }
}

#[test]
fn least_connections_prefers_a_target_that_has_returned() {
    let selection = Selection::new(Algorithm::LeastConnections, &[1, 1]);
    selection.load(
        1,
        Load {
            connections: 300,
            handshake_time_us: 0,
        },
    );
    let counts_by_target = selection.selected_counts(200);
    // The busy target is only selected if both random slots belong to it.
    assert!(counts_by_target[&TargetId(2)] > 120, "{counts_by_target:?}");
}

#[test]
fn least_latency_prefers_fast_and_unmeasured_targets() {
    let selection = Selection::new(Algorithm::LeastLatency, &[1, 1]);
    let count_first_target = |first: u32, second: u32| {
        selection.load(
            1,
            Load {
                connections: 0,
                handshake_time_us: first,
            },
        );
        selection.load(
            2,
            Load {
                connections: 0,
                handshake_time_us: second,
            },
        );
        let chosen = (0..400).filter(|port| selection.choose(1, *port) == Ok(TargetId(1)));
        chosen.count()
    };
    // With a probability of 3/4, at least one of the two random slots belongs to the first target.
    assert!((260..=340).contains(&count_first_target(100, 200)));
    assert!((60..=140).contains(&count_first_target(200, 100)));
    assert!((260..=340).contains(&count_first_target(0, 100)));
}

#[test]
fn a_slow_target_with_fewer_connections_is_chosen_again() {
    let selection = Selection::new(Algorithm::LeastLatency, &[1, 1]);
    selection.load(
        1,
        Load {
            connections: 0,
            handshake_time_us: 1000,
        },
    );
    selection.load(
        2,
        Load {
            connections: 30,
            handshake_time_us: 100,
        },
    );
    let chosen = (0..400).filter(|port| selection.choose(1, *port) == Ok(TargetId(1)));
    assert!(chosen.count() >= 260);
}

#[test]
fn affinity_lasts_for_its_timeout() {
    let mut selection = Selection::new(Algorithm::Maglev, &[5, 5, 5]);
    selection.service.affinity_timeout = 10;
    let store_affinity = |selection: &Selection, since: u32| {
        let affinity = Affinity {
            target: TargetId(2),
            generation: selection.tables.generation(TargetId(2)),
            last_used: Tick(since),
        };
        let source = SourceKey::new(syn(7, 0).key.source, SERVICE);
        selection.tables.set_affinity(&source, &affinity);
    };
    let always_selects_target_2 = |selection: &Selection, now: u32| {
        (0..50).all(|port| {
            selection
                .select_at(7, port, now)
                .map(|choice| choice.version.target)
                == Ok(TargetId(2))
        })
    };
    store_affinity(&selection, 100);
    assert!(always_selects_target_2(&selection, 100) && always_selects_target_2(&selection, 110));
    assert!(!always_selects_target_2(&selection, 111), "too old");
    // The clock wraps around within the timeout.
    store_affinity(&selection, u32::MAX - 4);
    assert!(always_selects_target_2(&selection, 5) && !always_selects_target_2(&selection, 6));
    store_affinity(&selection, 100);
    selection.service.affinity_timeout = 0;
    assert!(
        !always_selects_target_2(&selection, 100),
        "affinity is disabled"
    );
    selection.service.affinity_timeout = 10;
    selection.change(2, |target| target.accepts_connections = 0);
    assert!(!always_selects_target_2(&selection, 100), "drained");
    selection.change(2, |target| target.accepts_connections = 1);
    selection.change(2, |target| target.connections_max = 1);
    assert!(always_selects_target_2(&selection, 100));
    selection.load(
        2,
        Load {
            connections: 1,
            handshake_time_us: 0,
        },
    );
    assert!(!always_selects_target_2(&selection, 100), "full");
    selection.load(2, Load::default());
    selection.tables.reset_connections(TargetId(2));
    assert!(
        !always_selects_target_2(&selection, 100),
        "connections were reset"
    );
}

#[test]
fn if_the_selected_target_is_full_another_one_is_tried() {
    let mut selection = Selection::new(Algorithm::Maglev, &[1, 1, 1]);
    for id in 1..=3 {
        selection.change(id, |target| target.connections_max = 2);
    }
    let counts_by_target = selection.selected_counts(6);
    assert!(
        counts_by_target.values().all(|count| *count == 2),
        "{counts_by_target:?}"
    );
    assert_eq!(selection.choose(9, 9), Err(Reason::ServersFull));
    selection.tables.remove_connection(TargetId(3));
    assert_eq!(selection.choose(9, 9), Ok(TargetId(3)));
}

#[test]
fn the_fallback_target_is_not_draining_and_is_selected_without_a_slot() {
    let mut selection = Selection::new(Algorithm::RoundRobin, &[1, 1, 1]);
    selection.tables.slots.insert(FIRST_SLOT, TargetId(1));
    selection.change(1, |target| target.connections_max = 1);
    selection.change(2, |target| target.accepts_connections = 0);
    selection.load(
        1,
        Load {
            connections: 1,
            handshake_time_us: 0,
        },
    );
    let choice = selection
        .select_at(1, 1, 0)
        .expect("the third target is available");
    assert_eq!(
        (choice.version.target, choice.slot),
        (TargetId(3), Choice::NO_SLOT)
    );
}

#[test]
fn an_empty_service_has_no_target() {
    for number in 0..6 {
        let algorithm = Algorithm::from_number(number);
        let selection = Selection::new(algorithm, &[]);
        assert_eq!(
            selection.choose(1, 1),
            Err(Reason::NoTarget),
            "{algorithm:?}"
        );
    }
}

proptest! {
    #[test]
    fn the_selected_target_accepts_connections_and_is_not_full(
        algorithm in algorithms(),
        weights in proptest::collection::vec(1_u16..5, 1..8),
        states in proptest::collection::vec((any::<bool>(), 0_u32..3, 0_u32..4), 8),
        clients in proptest::collection::vec(any::<(u8, u16)>(), 1..40),
    ) {
        let mut selection = Selection::new(algorithm, &weights);
        for ((id, _), (accepts, max, connections)) in (1..).zip(&weights).zip(states) {
            selection.change(id, |target| {
                target.accepts_connections = u8::from(accepts);
                target.connections_max = max;
            });
            selection.load(id, Load { connections, handshake_time_us: 0 });
        }
        for (client, port) in clients {
            match selection.choose(client, port) {
                Ok(id) => {
                    let target = selection.tables.targets[&id];
                    let connections = selection.tables.connections_of(id);
                    prop_assert_ne!(target.accepts_connections, 0);
                    prop_assert!(target.connections_max == 0 || connections < target.connections_max);
                }
                Err(reason) => {
                    let known = matches!(reason, Reason::NoTarget | Reason::ServersFull);
                    prop_assert!(known, "{:?}", reason);
                }
            }
        }
    }

    #[test]
    fn a_service_with_available_targets_accepts_all_connections(
        algorithm in algorithms(),
        weights in proptest::collection::vec(1_u16..5, 1..8),
        clients in proptest::collection::vec(any::<(u8, u16)>(), 1..40),
    ) {
        let selection = Selection::new(algorithm, &weights);
        for (client, port) in clients {
            prop_assert!(selection.choose(client, port).is_ok());
        }
    }
}
