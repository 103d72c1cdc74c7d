//! Finds the operations of `lb_common::base::order` in the instructions of one function. For the
//! instructions, see `Documentation/bpf/standardization/instruction-set.rst` of Linux.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use aya::maps::MapInfo;

const FRAME_POINTER: usize = 10;

// Classes of instructions.
const LOAD_CONSTANT: u8 = 0;
const LOAD: u8 = 1;
const STORE_CONSTANT: u8 = 2;
const STORE: u8 = 3;
const ALU32: u8 = 4;
const ALU64: u8 = 7;

/// The bit of an opcode that selects a register as the second operand.
const FROM_REGISTER: u8 = 8;
/// The upper half of all opcodes that copy their operand.
const MOVE: u8 = 0xb0;
const ADD_CONSTANT: u8 = 0x07;
pub const AND_CONSTANT: u8 = 0x57;
const JUMP: u8 = 0x05;
const LONG_JUMP: u8 = 0x06;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;
pub const ATOMICS: [u8; 2] = [0xc3, 0xdb];
/// The constants that select an atomic operation.
const FETCH_ADD: i32 = 0x01;
const EXCHANGE: i32 = 0xe1;
/// The source register of a constant that is the ID of a map.
const MAP_ID: usize = 1;

/// The index of an instruction, and the place that it reads, as `MAP+OFFSET`.
type Load = (usize, String);

/// What an instruction does for the order. A set has the loads that come before the instruction.
enum Effect {
    Read(Load, BTreeSet<Load>),
    Return(BTreeSet<Load>),
    Publish(String),
    Barrier,
}

/// What is known about a register or a word on the stack.
#[derive(Clone, Default, PartialEq)]
struct Value {
    /// The name of the map that the value points into.
    map: Option<String>,
    /// The constant that was added to the pointer to an element of that map.
    added: i32,
    /// The offset from the frame pointer, if the value points to the stack.
    stack: Option<i32>,
    /// The loads from which the value was computed.
    loaded: BTreeSet<Load>,
    /// The loads that it only depends on through `read_after`.
    after: BTreeSet<Load>,
}

impl Value {
    fn merge(&mut self, other: &Self) {
        self.map = self.map.take().or_else(|| other.map.clone());
        self.stack = self.stack.or(other.stack);
        self.loaded.extend(other.loaded.iter().cloned());
        self.after.extend(other.after.iter().cloned());
    }

    fn place(&self, offset: i32) -> String {
        let map = self.map.as_deref().unwrap_or("?");
        format!("{map}+{}", self.added + offset)
    }
}

/// The values before an instruction. Keys from 0 on are registers, and negative keys stack offsets.
/// States share their values, because copies would take minutes in the emulator for arm64.
type State = BTreeMap<i32, Rc<Value>>;

/// Returns the findings for a function. Each has one of these forms:
/// - `read PLACE after PLACE`, or `read PLACE unordered`
/// - `return after PLACE`
/// - `nothing after PLACE`, if neither of these depends on one of the loads from this place
/// - `publish PLACE`
/// - `barrier`
pub fn findings(code: &[[u8; 8]]) -> BTreeSet<String> {
    let (mut findings, mut loads, mut used) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for effect in effects(code) {
        let (action, earlier) = match effect {
            Effect::Read(load, earlier) => {
                let action = format!("read {}", load.1);
                findings.extend(earlier.is_empty().then(|| format!("{action} unordered")));
                loads.insert(load);
                (action, earlier)
            }
            Effect::Return(earlier) => ("return".to_owned(), earlier),
            Effect::Publish(place) => {
                findings.insert(format!("publish {place}"));
                continue;
            }
            Effect::Barrier => {
                findings.insert("barrier".to_owned());
                continue;
            }
        };
        findings.extend(
            earlier
                .iter()
                .map(|(_, place)| format!("{action} after {place}")),
        );
        used.extend(earlier);
    }
    findings.extend((loads.difference(&used)).map(|(_, place)| format!("nothing after {place}")));
    findings
}

/// Follows all ways through the function, until nothing new is known about any value.
fn effects(code: &[[u8; 8]]) -> impl Iterator<Item = Effect> {
    let frame = Value {
        stack: Some(0),
        ..Value::default()
    };
    let mut states = BTreeMap::from([(0, State::from([(FRAME_POINTER as i32, frame.into())]))]);
    let mut found = BTreeMap::new();
    let mut changed = BTreeSet::from([0]);
    while let Some(index) = changed.pop_first() {
        let (mut state, mut effect) = (states[&index].clone(), None);
        for distance in step(code, index, &mut state, &mut effect) {
            let next = index.checked_add_signed(1 + distance as isize).unwrap();
            let is_new = match states.get_mut(&next) {
                Some(known) => merge_states(known, &state),
                None => states.insert(next, state.clone()).is_none(),
            };
            changed.extend(is_new.then_some(next));
        }
        found.insert(index, effect);
    }
    found.into_values().flatten()
}

/// Adds `other` to `known`. Returns true if that has changed it.
fn merge_states(known: &mut State, other: &State) -> bool {
    let (size, mut has_changed) = (known.len(), false);
    for (key, value) in other {
        let old = known.entry(*key).or_insert_with(|| value.clone());
        if !Rc::ptr_eq(old, value) {
            let mut merged = Value::clone(old);
            merged.merge(value);
            has_changed |= merged != **old;
            *old = if merged == **value {
                value.clone()
            } else {
                merged.into()
            };
        }
    }
    has_changed || known.len() > size
}

/// Applies an instruction. Returns how many instructions are skipped on each way that follows.
fn step(
    code: &[[u8; 8]],
    index: usize,
    state: &mut State,
    effect: &mut Option<Effect>,
) -> Vec<i32> {
    let [opcode, registers, low, high, constant @ ..] = code[index];
    let offset = i32::from(i16::from_le_bytes([low, high]));
    let constant = i32::from_le_bytes(constant);
    let (to, from) = (i32::from(registers & 15), i32::from(registers >> 4));
    let get = |key| {
        state
            .get(&key)
            .map(|it| Value::clone(it))
            .unwrap_or_default()
    };
    let (mut destination, source) = (get(to), get(from));
    let (key, value) = match (opcode & 7, opcode) {
        (LOAD_CONSTANT, _) => {
            let info =
                (from as usize == MAP_ID).then(|| MapInfo::from_id(constant as u32).unwrap());
            let map = info.and_then(|info| info.name_as_str().map(str::to_owned));
            state.insert(
                to,
                Rc::new(Value {
                    map,
                    ..Value::default()
                }),
            );
            return vec![1];
        }
        (LOAD, _) => match source.stack {
            Some(base) => (to, get(base + offset)),
            None => {
                let load = (index, source.place(offset));
                let loaded = BTreeSet::from([load.clone()]);
                *effect = Some(Effect::Read(load, source.after));
                (
                    to,
                    Value {
                        loaded,
                        ..Value::default()
                    },
                )
            }
        },
        (STORE, _) if ATOMICS.contains(&opcode) => {
            *effect = match (constant, destination.stack) {
                (EXCHANGE, None) => Some(Effect::Publish(destination.place(offset))),
                (FETCH_ADD, Some(_)) => Some(Effect::Barrier),
                _ => None,
            };
            (from, Value::default())
        }
        (class @ (STORE | STORE_CONSTANT), _) => match destination.stack {
            Some(base) if class == STORE => (base + offset, source),
            Some(base) => (base + offset, Value::default()),
            None => return vec![0],
        },
        (_, AND_CONSTANT) if constant == 0 => {
            let after = destination.loaded;
            (
                to,
                Value {
                    after,
                    ..Value::default()
                },
            )
        }
        (ALU32 | ALU64, _) => {
            let mut operand = Value::default();
            if opcode & FROM_REGISTER != 0 {
                operand = source;
            }
            match opcode {
                ADD_CONSTANT if destination.map.is_some() => destination.added += constant,
                ADD_CONSTANT => destination.stack = destination.stack.map(|base| base + constant),
                _ if opcode & 0xf0 == MOVE => destination = operand,
                _ => destination.merge(&operand),
            }
            (to, destination)
        }
        (_, CALL) => {
            // If the verifier has not inlined a lookup, the arguments are the map and the key.
            let after = get(2).stack.map(get).unwrap_or_default().after;
            let map = get(1).map;
            state.retain(|key, _| !(1..=5).contains(key));
            (
                0,
                Value {
                    map,
                    after,
                    ..Value::default()
                },
            )
        }
        (_, EXIT) => {
            *effect = Some(Effect::Return(get(0).after));
            return Vec::new();
        }
        (_, JUMP) => return vec![offset],
        (_, LONG_JUMP) => return vec![constant],
        _ => return vec![0, offset],
    };
    state.insert(key, value.into());
    vec![0]
}
