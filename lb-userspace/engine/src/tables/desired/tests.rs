//! Tests of the desired tables and of the plans that lead to them.

use std::net::IpAddr;

use lb_config::Algorithm;
use proptest::prelude::*;

use super::*;
use crate::tables::installed::Op;
use crate::tables::plan::plan;
use crate::tests::fixtures::next_hop;

fn server(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, number], 8081))
}

fn vip(port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 100], port))
}

fn service_spec(port: u16, route: Route, reachable: &[u8], usable: &[u8]) -> ServiceSpec {
    let reachable = reachable.iter().map(|&number| ServerSpec {
        server: server(number),
        next_hop: next_hop(),
        mode: Mode::Nat,
        weight: 1,
        max_connections: None,
        usable: usable.contains(&number),
    });
    ServiceSpec {
        listen: vip(port),
        route,
        settings: Settings::default(),
        mode: Mode::Nat,
        send_proxy: None,
        rules: BTreeMap::new(),
        half_length: 16_384,
        servers: reachable.collect(),
    }
}

/// Returns a round-robin service with servers 1, 2, … and these weights.
fn weighted(port: u16, weights: &[u32]) -> ServiceSpec {
    let all: Vec<u8> = (1..).take(weights.len()).collect();
    let mut spec = service_spec(port, Route::Any, &all, &all);
    spec.settings.algorithm = Algorithm::RoundRobin;
    spec.half_length = 64;
    for (server, &weight) in spec.servers.iter_mut().zip(weights) {
        server.weight = weight;
    }
    spec
}

fn next_tables(installed: &KernelTables, specs: &[ServiceSpec]) -> KernelTables {
    let change = build_all(installed, specs, &BTreeSet::new());
    assert_eq!(change.without_room, []);
    change.desired
}

/// Builds the tables of all services.
fn build_all(
    installed: &KernelTables,
    specs: &[ServiceSpec],
    unused: &BTreeSet<TargetId>,
) -> TableChange {
    let half_lengths = specs.iter().map(|spec| {
        let half_length = (!spec.is_single()).then_some(spec.half_length);
        (spec.listen, half_length)
    });
    let half_lengths = half_lengths.collect();
    build_tables(installed, &BTreeMap::new(), &half_lengths, specs, unused)
}

fn shares(tables: &KernelTables, port: u16) -> Vec<usize> {
    let slots = tables.table_of(vip(port));
    let share = |id| slots.iter().filter(|&&slot| slot == id).count();
    tables
        .selectable(vip(port))
        .into_iter()
        .map(share)
        .collect()
}

#[test]
fn a_read_service_shares_its_slots_evenly() {
    let tables = next_tables(
        &KernelTables::default(),
        &[service_spec(1, Route::Any, &[1, 2, 3], &[1, 2, 3])],
    );
    assert_eq!(shares(&tables, 1), [5120, 5120, 5119]);
    assert_eq!(tables.members_of(vip(1)), [1, 2, 3].map(TargetId));
}

#[test]
fn two_balancers_with_different_ids_fill_the_same_table() {
    let specs = [service_spec(1, Route::Any, &[1, 2], &[1, 2])];
    let first = next_tables(&KernelTables::default(), &specs);
    // On the other balancer, server 2 was added first.
    let second = next_tables(
        &KernelTables::default(),
        &[service_spec(1, Route::Any, &[2], &[2])],
    );
    let second = next_tables(&second, &specs);
    let servers = |tables: &KernelTables| -> Vec<SocketAddr> {
        tables
            .table_of(vip(1))
            .iter()
            .map(|id| tables.targets[id].server)
            .collect()
    };
    assert_ne!(
        first.slots_of(vip(1)),
        second.slots_of(vip(1)),
        "the ids differ"
    );
    assert_eq!(servers(&first), servers(&second));
}

/// Returns the tables of release 0.2.0 for the same servers: a slot for each entry of Maglev's table.
fn with_plain_table(packed: &KernelTables) -> KernelTables {
    let members = packed.members_of(vip(1));
    let key = |id| (packed.targets[id].server.to_string(), 1);
    let table = maglev::fill(&members.iter().map(key).collect::<Vec<_>>());
    let range = SlotRange::new(&table, members, Packing::NONE);
    let mut plain = packed.clone();
    let service = plain.services.get_mut(&vip(1)).unwrap();
    (service.slots, service.packing) = (range.slots, range.packing);
    plain.slots.insert(service.first_slot, range.contents);
    plain
}

#[test]
fn a_packed_table_is_small_and_replaces_a_plain_one_without_moving_a_client() {
    for (servers, slots) in [(1, 482), (2, 484), (3, 966), (5, 1930), (17, 3874)] {
        let all: Vec<u8> = (1..=servers).collect();
        let specs = [service_spec(1, Route::Any, &all, &all)];
        let packed = next_tables(&KernelTables::default(), &specs);
        assert_eq!(packed.range_of(vip(1)).len(), slots);
        let plain = with_plain_table(&packed);
        assert_eq!(packed.table_of(vip(1)), plain.slots_of(vip(1)));
        let upgraded = next_tables(&plain, &specs);
        assert_eq!(upgraded.range_of(vip(1)), packed.range_of(vip(1)));
        assert_eq!(upgraded.services[&vip(1)].first_slot, 16_384);
    }
}

#[test]
fn slots_match_the_weights_exactly_also_after_a_change() {
    let before = next_tables(&KernelTables::default(), &[weighted(1, &[3, 2, 1])]);
    assert_eq!(before.slots_of(vip(1)), [1, 2, 1, 3, 2, 1].map(TargetId));
    assert_eq!(before.members_of(vip(1)), [1, 2, 3].map(TargetId));
    let after = next_tables(&before, &[weighted(1, &[3, 3, 1])]);
    assert_eq!(shares(&after, 1), [3, 3, 1]);
    assert_eq!(after.targets[&TargetId(2)].weight, 3);
    let first_slots = [&before, &after].map(|tables| tables.services[&vip(1)].first_slot);
    assert_eq!(first_slots, [0, 64]);
}

#[test]
fn a_new_algorithm_gets_a_new_table_only_if_the_contents_differ() {
    let mut spec = weighted(1, &[3, 2, 1]);
    let before = next_tables(&KernelTables::default(), std::slice::from_ref(&spec));
    spec.settings.algorithm = Algorithm::LeastConnections;
    let after = next_tables(&before, std::slice::from_ref(&spec));
    assert_eq!(before.slots, after.slots);
    spec.settings.algorithm = Algorithm::SourceHash;
    spec.half_length = 16_384;
    let hashed = next_tables(&after, &[spec]);
    assert_eq!(hashed.table_of(vip(1)).len(), maglev::SLOTS);
    assert_eq!(shares(&hashed, 1), [7680, 5119, 2560]);
}

/// A server is "not asked for" if no service spec lists it any more.
#[test]
fn servers_that_are_not_usable_or_not_asked_for_do_not_accept() {
    let accepting = |tables: &KernelTables| -> Vec<bool> {
        tables
            .targets
            .values()
            .map(|target| target.accepts)
            .collect()
    };
    let tables = next_tables(
        &KernelTables::default(),
        &[service_spec(1, Route::Any, &[1, 2], &[1])],
    );
    assert_eq!(accepting(&tables), [true, false]);
    let unreachable = next_tables(&tables, &[service_spec(1, Route::Any, &[2], &[2])]);
    assert_eq!(accepting(&unreachable), [false, true]);
    assert_eq!(accepting(&next_tables(&tables, &[])), [false, false]);
}

#[test]
fn a_service_id_is_not_reused_while_rules_have_it() {
    let mut old = KernelTables::default();
    let rule = (ServiceId(0), "10.0.0.0/8".parse().unwrap());
    old.rules.insert(rule, Access::Deny);
    let new = next_tables(&old, &[service_spec(1, Route::Any, &[1], &[1])]);
    assert_eq!(new.services[&vip(1)].id, ServiceId(1));
    assert_eq!(new.rules, BTreeMap::new());
}

#[test]
fn an_unusable_server_keeps_its_id_and_gets_no_slot() {
    let tables = next_tables(
        &KernelTables::default(),
        &[service_spec(1, Route::Leader, &[1, 2], &[])],
    );
    assert_eq!(tables.targets.len(), 2);
    assert_eq!(tables.slots_of(vip(1)), [TargetId::NONE]);
}

#[test]
fn an_id_in_use_is_not_given_to_another_server_and_a_retired_one_is() {
    let old = next_tables(
        &KernelTables::default(),
        &[service_spec(1, Route::Any, &[1], &[1])],
    );
    let new = [service_spec(1, Route::Any, &[2], &[2])];
    let kept = next_tables(&old, &new);
    assert_eq!(kept.targets[&TargetId(1)].server, server(1));
    assert_eq!(kept.targets[&TargetId(2)].server, server(2));
    let cleared = build_all(&kept, &new, &BTreeSet::from([TargetId(1)])).desired;
    assert!(!cleared.targets.contains_key(&TargetId(1)));
    let reused = next_tables(&cleared, &[service_spec(1, Route::Any, &[2, 3], &[2])]);
    assert_eq!(reused.targets[&TargetId(1)].server, server(3));
}

#[test]
fn a_service_id_is_not_reused_while_a_target_has_it() {
    let spec = |port| service_spec(port, Route::Any, &[1], &[1]);
    let old = next_tables(&KernelTables::default(), &[spec(1)]);
    let gone = next_tables(&old, &[]);
    assert_eq!(gone.services.len(), 0);
    let new = next_tables(&gone, &[spec(2)]);
    assert_eq!(new.services[&vip(2)].id, ServiceId(1));
    let cleared = build_all(&gone, &[], &BTreeSet::from([TargetId(1)])).desired;
    let new = next_tables(&cleared, &[spec(2)]);
    assert_eq!(new.services[&vip(2)].id, ServiceId(0));
}

#[test]
fn services_without_a_spec_keep_their_tables() {
    let specs = [1, 2, 3].map(|port| service_spec(port, Route::Any, &[1, 2], &[1, 2]));
    let before = next_tables(&KernelTables::default(), &specs);
    let half_lengths = [1, 2].map(|port| (vip(port), Some(16_384))).into();
    let changed = [service_spec(2, Route::Any, &[1, 2], &[1])];
    let (ids, unused) = (BTreeMap::new(), BTreeSet::new());
    let change = build_tables(&before, &ids, &half_lengths, &changed, &unused);
    let services = |tables: &KernelTables| tables.services.keys().copied().collect::<Vec<_>>();
    assert_eq!(services(&change.installed), [vip(2), vip(3)]);
    assert_eq!(services(&change.desired), [vip(2)]);
    let mut after = before.clone();
    for op in plan(&change.installed, &change.desired, &unused) {
        after.apply(&op);
    }
    assert_eq!(services(&after), [vip(1), vip(2)]);
    assert_eq!(after.slots_of(vip(1)), before.slots_of(vip(1)));
    assert_eq!(shares(&after, 2), [15_359]);
    let accepting = after.targets.values().map(|target| target.accepts);
    let accepting: Vec<bool> = accepting.collect();
    assert_eq!(accepting, [true, true, true, false, false, false]);
}

#[test]
fn services_without_room_in_the_maps_are_reported() {
    let specs = [1, 2, 3].map(|port| service_spec(port, Route::Any, &[1], &[1]));
    let installed = KernelTables {
        service_room: 2,
        ..KernelTables::default()
    };
    let change = build_all(&installed, &specs, &BTreeSet::new());
    assert_eq!(change.desired.services.len(), 2);
    assert_eq!(change.without_room, [(vip(3), None)]);
}

#[test]
fn servers_without_a_free_id_are_reported() {
    let numbers: Vec<u8> = (1..=255).collect();
    let specs: Vec<ServiceSpec> = (1..=129)
        .map(|port| service_spec(port, Route::Leader, &numbers, &[]))
        .collect();
    let change = build_all(&KernelTables::default(), &specs, &BTreeSet::new());
    let (tables, without_room) = (change.desired, change.without_room);
    assert_eq!(tables.targets.len() as u32, TargetId::CAPACITY - 1);
    assert_eq!(
        without_room.len() as u32,
        129 * 255 - (TargetId::CAPACITY - 1)
    );
    assert!(
        without_room
            .iter()
            .all(|&(listen, server)| listen == vip(129) && server.is_some())
    );
}

fn service_specs() -> impl Strategy<Value = Vec<ServiceSpec>> {
    let servers = prop::sample::subsequence(vec![1, 2, 3, 4], 0..=4);
    let route = prop_oneof![Just(Route::Leader), Just(Route::Any)];
    let algorithm = prop_oneof![
        1 => Just(Algorithm::Maglev),
        3 => Just(Algorithm::RoundRobin),
        1 => Just(Algorithm::Random),
    ];
    let weights = prop::array::uniform4(1..5_u32);
    let limit = prop::option::of(1..3_u32);
    let rules = prop::collection::btree_map(0..4_u8, Just(Access::Deny), 0..3);
    let service = (route, servers, algorithm, weights, limit, rules);
    let service = prop::option::of(service).prop_map(|found| {
        found.map(|(route, mut usable, algorithm, weights, limit, rules)| {
            usable.truncate(if route == Route::Leader { 1 } else { 4 });
            let mut spec = service_spec(0, route, &[1, 2, 3, 4], &usable);
            spec.settings.algorithm = algorithm;
            spec.settings.max_connections = limit;
            if !algorithm.is_consistent_hash() {
                spec.half_length = 32;
            }
            for (one, weight) in spec.servers.iter_mut().zip(weights) {
                one.weight = weight;
            }
            let rules = rules.into_iter();
            spec.rules = rules
                .map(|(host, access)| (IpNet::from(IpAddr::from([10, 0, 0, host])), access))
                .collect();
            spec
        })
    });
    prop::collection::vec(service, 1..4).prop_map(|services| {
        let with_ports = services.into_iter().enumerate();
        let with_ports = with_ports.filter_map(|(port, found)| found.map(|spec| (port, spec)));
        with_ports
            .map(|(port, one)| ServiceSpec {
                listen: vip(port as u16),
                ..one
            })
            .collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// A plan never overwrites a slot table that a service uses, unless it writes a single slot.
    /// After each operation, a service's slots contain exactly its selectable targets, and these
    /// accept connections. At the end, the desired tables are installed and need no further change.
    #[test]
    fn a_plan_results_in_the_desired_tables(steps in prop::collection::vec(service_specs(), 1..5)) {
        let mut installed = KernelTables::default();
        for specs in &steps {
            let desired = next_tables(&installed, specs);
            for op in plan(&installed, &desired, &BTreeSet::new()) {
                let read = installed.services.values().map(|service| service.first_slot);
                if let Op::SetSlots { first, targets } = &op && targets.len() > 1 {
                    prop_assert!(!read.into_iter().any(|slot| slot == *first), "{:?}", op);
                }
                installed.apply(&op);
                for &listen in installed.services.keys() {
                    let found = installed.selectable(listen);
                    let accepts = |id| installed.targets.get(id).is_some_and(|target| target.accepts);
                    prop_assert!(found.iter().all(accepts), "after {:?}", op);
                    let slots = installed.slots_of(listen).iter().copied();
                    let used: BTreeSet<_> = slots.filter(|&id| id != TargetId::NONE).collect();
                    prop_assert_eq!(used, found, "after {:?}", op);
                }
            }
            prop_assert_eq!(&installed, &desired);
            prop_assert_eq!(&next_tables(&installed, specs), &installed, "not settled");
        }
    }
}
