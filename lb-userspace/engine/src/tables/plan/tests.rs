//! Plans result in the desired tables, and are safe to stop after any step.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use lb_common::tables::packed::Packing;
use lb_common::tables::service::ServiceId;
use lb_config::{Access, Mode};
use proptest::prelude::*;

use super::*;
use crate::tables::installed::{ServiceEntry, Settings};
use crate::tests::fixtures::next_hop;

/// Length of a table half. See `Content::Many`.
const HALF: u32 = 8;

/// Returns tables with one service for each item. `One(n)` is a single slot with target n. `Many`
/// is a table, which is in the first or the second half depending on the sum of its target IDs.
fn tables(contents: &[Content]) -> KernelTables {
    let mut tables = KernelTables::default();
    for (number, content) in contents.iter().enumerate() {
        let n = u32::try_from(number).unwrap();
        let (first_slot, slots, members, rules) = match content {
            Content::Absent => continue,
            Content::One(target) => (n, vec![*target], vec![], &[][..]),
            Content::Many(slots, rules) => {
                let half = slots.iter().sum::<u32>() % 2;
                let members: BTreeSet<u32> = slots.iter().copied().filter(|&id| id != 0).collect();
                let members = members.into_iter().collect();
                (
                    100 + (2 * n + half) * HALF,
                    slots.clone(),
                    members,
                    &rules[..],
                )
            }
        };
        let id = ServiceId(number as u16);
        let deny = rules.iter().any(|(_, access)| *access == Access::Allow);
        let default = if deny { Access::Deny } else { Access::Allow };
        let service = ServiceEntry {
            id,
            first_slot,
            slots: slots.len() as u32,
            members: members.len() as u32,
            packing: Packing::NONE,
            settings: Settings {
                rules: (!rules.is_empty()).then_some(default),
                ..Settings::default()
            },
        };
        let range: Vec<TargetId> = [slots, members]
            .concat()
            .into_iter()
            .map(TargetId)
            .collect();
        for &id in range.iter().filter(|&&id| id != TargetId::NONE) {
            tables.targets.insert(id, target(id, true));
        }
        tables.slots.insert(first_slot, range.into());
        tables.services.insert(listen(number), service);
        let rules = rules.iter();
        tables
            .rules
            .extend(rules.map(|&(prefix, access)| ((id, prefix), access)));
    }
    for id in (1..6).map(TargetId) {
        tables.targets.entry(id).or_insert(target(id, false));
    }
    tables
}

fn target(id: TargetId, accepts: bool) -> TargetEntry {
    TargetEntry {
        service: ServiceId(0),
        listen: listen(0),
        server: SocketAddr::from(([10, 0, 0, id.0 as u8], 80)),
        mode: Mode::Nat,
        send_proxy: None,
        weight: 1,
        max_connections: None,
        accepts,
        next_hop: next_hop(),
    }
}

fn listen(number: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 100], 8000 + number as u16))
}

#[derive(Clone, Debug)]
enum Content {
    Absent,
    One(u32),
    Many(Vec<u32>, Vec<(IpNet, Access)>),
}

/// Each service keeps its kind. The first three services have a single slot, and the last two have
/// a table.
fn contents() -> impl Strategy<Value = Vec<Content>> {
    let one = prop_oneof![Just(Content::Absent), (0..5_u32).prop_map(Content::One)];
    let many = prop_oneof![
        // The sums are odd or even, so that a changed table is usually in the other half.
        (1..5_u32).prop_map(|id| vec![id, 0, id, 0]),
        (1..5_u32).prop_map(|id| vec![id, 1 + id % 2, 0, 1]),
    ];
    let many = (many, rules()).prop_map(|(slots, rules)| Content::Many(slots, rules));
    let many = prop_oneof![1 => Just(Content::Absent), 3 => many];
    (
        prop::collection::vec(one, 3),
        prop::collection::vec(many, 2),
    )
        .prop_map(|(one, many)| [one, many].concat())
}

/// Returns rules with prefixes of the same address, so that all of them matter for it.
fn rules() -> impl Strategy<Value = Vec<(IpNet, Access)>> {
    let access = prop_oneof![Just(Access::Allow), Just(Access::Deny)];
    prop::collection::btree_map(0..=32_u8, access, 0..5).prop_map(|rules| {
        let rules = rules.into_iter();
        rules
            .map(|(length, access)| (IpNet::new(CLIENT, length).unwrap().trunc(), access))
            .collect()
    })
}

const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 77));

/// Returns the result of the rules for one client, as the kernel computes it.
fn access(tables: &KernelTables, listen: SocketAddr, client: IpAddr) -> Option<Access> {
    let service = tables.services.get(&listen)?;
    let default = service.settings.rules?;
    let rules = tables.rules.iter();
    let matching = rules.filter(|((id, net), _)| *id == service.id && net.contains(&client));
    let longest = matching.max_by_key(|((_, net), _)| net.prefix_len());
    Some(longest.map_or(default, |(_, &access)| access))
}

/// Returns false if a changed table would overwrite the half in use.
fn compatible(a: &KernelTables, b: &KernelTables) -> bool {
    b.services.iter().all(|(&listen, service)| {
        service.slots == 1
            || a.slots
                .get(&service.first_slot)
                .is_none_or(|range| range.as_slice() == b.range_of(listen))
    })
}

fn set_slots(first: u32, targets: &[TargetId]) -> Op {
    let targets = Arc::new(targets.to_vec());
    Op::SetSlots { first, targets }
}

fn target_ids(ids: &[u32]) -> BTreeSet<TargetId> {
    ids.iter().copied().map(TargetId).collect()
}

proptest! {
    #[test]
    fn a_plan_from_a_table_to_itself_is_empty(contents in contents()) {
        let tables = tables(&contents);
        prop_assert_eq!(plan(&tables, &tables, &target_ids(&[])), vec![]);
    }

    #[test]
    fn applying_the_plan_from_a_to_b_gives_b(a in contents(), b in contents()) {
        let (mut a, b) = (tables(&a), tables(&b));
        prop_assume!(compatible(&a, &b));
        for op in plan(&a, &b, &target_ids(&[1, 2])) {
            a.apply(&op);
        }
        prop_assert_eq!(a, b);
    }

    /// The three services are write services of one pool, so they must never have different
    /// targets. Here, all of them change from one target to another.
    #[test]
    fn there_is_at_most_one_writer_after_every_step(
        old in 0..5_u32, new in 0..5_u32, present in prop::array::uniform3(any::<[bool; 2]>()),
    ) {
        let side = |side: usize, id| {
            let one = |on: bool| if on { Content::One(id) } else { Content::Absent };
            tables(&present.map(|p| one(p[side])))
        };
        let (mut current, desired) = (side(0, old), side(1, new));
        let ops = plan(&current, &desired, &target_ids(&[]));
        for op in ops {
            current.apply(&op);
            let writers: BTreeSet<_> =
                current.services.keys().flat_map(|&listen| current.selectable(listen)).collect();
            prop_assert!(writers.len() <= 1, "{:?} after {:?}", writers, op);
        }
        prop_assert_eq!(current, desired);
    }

    #[test]
    fn every_step_applies_the_old_rules_or_the_new_ones(
        a in contents(), b in contents(), end in any::<u8>(),
    ) {
        let (old, new) = (tables(&a), tables(&b));
        prop_assume!(compatible(&old, &new));
        let mut current = old.clone();
        let clients = [CLIENT, IpAddr::from([198, 51, 100, end]), IpAddr::from([198, end, 0, 1])];
        for op in plan(&old, &new, &target_ids(&[])) {
            current.apply(&op);
            for &listen in current.services.keys() {
                for client in clients {
                    let or_allow = |access: Option<Access>| access.unwrap_or(Access::Allow);
                    let found = or_allow(access(&current, listen, client));
                    let old_and_new_access = [&old, &new].map(|tables| {
                        tables.services.contains_key(&listen).then(|| or_allow(access(tables, listen, client)))
                    });
                    prop_assert!(old_and_new_access.contains(&Some(found)), "{:?} after {:?}", found, op);
                }
            }
        }
    }

    #[test]
    fn slots_only_have_accepting_targets_after_every_step(a in contents(), b in contents()) {
        let (mut a, b) = (tables(&a), tables(&b));
        prop_assume!(compatible(&a, &b));
        for op in plan(&a, &b, &target_ids(&[])) {
            a.apply(&op);
            for id in a.services.keys().flat_map(|&listen| a.selectable(listen)) {
                let accepts = a.targets.get(&id).is_some_and(|target| target.accepts);
                prop_assert!(accepts, "{:?} after {:?}", id, op);
            }
        }
    }
}

#[test]
fn a_leader_change_is_one_slot_write_before_the_reset() {
    let (from, mut to) = (tables(&[Content::One(1)]), tables(&[Content::One(2)]));
    to.targets.remove(&TargetId(3));
    let ops = plan(&from, &to, &target_ids(&[1]));
    let (accepting, refusing) = (target(TargetId(2), true), target(TargetId(1), false));
    let expected = [
        Op::SetTarget {
            id: TargetId(2),
            target: accepting,
        },
        set_slots(0, &[TargetId(2)]),
        Op::SetTarget {
            id: TargetId(1),
            target: refusing,
        },
        Op::ResetConnections { id: TargetId(1) },
        Op::ClearTarget { id: TargetId(3) },
    ];
    assert_eq!(ops, expected);
}

#[test]
fn a_bigger_table_is_written_to_the_idle_half_before_it_is_flipped() {
    let from = tables(&[Content::Many(vec![1, 1, 1, 1], vec![])]);
    let to = tables(&[Content::Many(vec![1, 1, 1, 2], vec![])]);
    let ops = plan(&from, &to, &target_ids(&[]));
    let written = [1, 1, 1, 2, 1, 2].map(TargetId);
    let [Op::SetTarget { .. }, slots, Op::SetService { service, .. }] = &ops[..] else {
        panic!("{ops:?}");
    };
    assert_eq!(*slots, set_slots(108, &written));
    assert_eq!(
        (service.first_slot, service.slots, service.members),
        (108, 4, 2)
    );
}

#[test]
fn a_setting_that_changes_is_one_step() {
    let from = tables(&[Content::Many(vec![1, 1, 1, 1], vec![])]);
    let mut to = from.clone();
    let service = to.services.get_mut(&listen(0)).unwrap();
    service.settings.max_connections = Some(7);
    let service = *service;
    let listen = listen(0);
    assert_eq!(
        plan(&from, &to, &target_ids(&[])),
        [Op::SetService { listen, service }]
    );
}

#[test]
fn rules_are_added_before_the_service_and_removed_after_it() {
    let closed = tables(&[Content::Absent]);
    let rule = ("10.0.0.0/8".parse().unwrap(), Access::Allow);
    let open = tables(&[Content::Many(vec![1, 0, 1, 0], vec![rule])]);
    let order = |ops: &[Op]| -> Vec<bool> {
        let ops = ops.iter();
        ops.filter_map(|op| match op {
            Op::SetRule { .. } | Op::RemoveRule { .. } => Some(true),
            Op::SetService { .. } | Op::RemoveService { .. } => Some(false),
            _ => None,
        })
        .collect()
    };
    assert_eq!(
        order(&plan(&closed, &open, &target_ids(&[]))),
        [true, false]
    );
    assert_eq!(
        order(&plan(&open, &closed, &target_ids(&[]))),
        [false, true]
    );
}

#[test]
fn targets_are_found_with_gaps_between_ids() {
    let mut installed = KernelTables::default();
    for id in [1, 2, 3, 7, 8].map(TargetId) {
        installed.targets.insert(id, target(id, true));
    }
    for (requested, expected) in [
        (&[1, 2, 3][..], &[1, 2, 3][..]),
        (&[2, 7, 8], &[2, 7, 8]),
        (&[0, 3, 4, 5, 8, 9], &[3, 8]),
        (&[8, 1, 2], &[8, 1, 2]),
    ] {
        let requested: Vec<_> = requested.iter().copied().map(TargetId).collect();
        let found = installed.targets_of(&requested);
        let found: Vec<_> = found.map(|(id, target)| (id, *target)).collect();
        let expected = expected.iter().copied().map(TargetId);
        let expected: Vec<_> = expected.map(|id| (id, target(id, true))).collect();
        assert_eq!(found, expected);
    }
}
