//! Finds the instructions of a function that can run, and removes the others.

use std::collections::{BTreeMap, BTreeSet};

use libc::{
    BPF_ALU, BPF_AND, BPF_JA, BPF_JEQ, BPF_JMP, BPF_LD, BPF_LDX, BPF_MEM, BPF_RSH, BPF_STX,
};

// The parts of an operation code that classic BPF does not have.
const BPF_JMP32: u32 = 0x06;
const BPF_ALU64: u32 = 0x07;
const BPF_JNE: u32 = 0x50;
const BPF_CALL: u32 = 0x80;
const BPF_EXIT: u32 = 0x90;
const BPF_MOV: u32 = 0xb0;
const BPF_ATOMIC: u32 = 0xc0;

/// An eBPF instruction, or half of a load of 64 bits, as a little-endian CPU stores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Instruction(pub(super) [u8; 8]);

/// Takes the place of all removed code. The verifier rejects a program that can reach it, because it
/// reads from the address 0.
pub(super) const TRAP: [Instruction; 3] = [
    Instruction::new(BPF_ALU64 | BPF_MOV),
    Instruction::new(BPF_LDX | BPF_MEM),
    Instruction::new(BPF_JMP | BPF_EXIT),
];

impl Instruction {
    const fn new(code: u32) -> Self {
        Self([code as u8, 0, 0, 0, 0, 0, 0, 0])
    }

    fn class(self) -> u32 {
        u32::from(self.0[0] & 0x07)
    }

    fn operation(self) -> u32 {
        u32::from(self.0[0] & 0xf0)
    }

    fn destination(self) -> usize {
        usize::from(self.0[1] & 0x0f)
    }

    fn source(self) -> usize {
        usize::from(self.0[1] >> 4)
    }

    fn offset(self) -> i16 {
        i16::from_le_bytes([self.0[2], self.0[3]])
    }

    pub(super) fn immediate(self) -> i32 {
        i32::from_le_bytes([self.0[4], self.0[5], self.0[6], self.0[7]])
    }

    /// Returns true for a call of a function of the object, and false for a call of a helper.
    pub(super) fn calls_function(self) -> bool {
        (self.class(), self.operation(), self.source()) == (BPF_JMP, BPF_CALL, 1)
    }

    /// Returns where this instruction may jump, if it is at `index`.
    fn jump_target(self, index: usize) -> Option<usize> {
        let is_jump = matches!(self.class(), BPF_JMP | BPF_JMP32)
            && !matches!(self.operation(), BPF_CALL | BPF_EXIT);
        is_jump.then(|| (index + 1).wrapping_add_signed(self.offset().into()))
    }

    fn may_continue(self) -> bool {
        !(self.class() == BPF_JMP && matches!(self.operation(), BPF_JA | BPF_EXIT))
    }
}

/// The value of a setting, at the index of each instruction that loads its address.
pub(super) type Settings = BTreeMap<usize, u32>;

/// What is known about a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Value {
    Unknown,
    Number(u64),
    /// The address of a setting with this value.
    Setting(u32),
}

/// What is known about r0 to r10.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Registers([Value; 11]);

impl Registers {
    /// Returns both operands of an arithmetic instruction or a jump, cut to its width.
    fn operands(&self, instruction: Instruction) -> [Option<u64>; 2] {
        let second = match instruction.0[0] & 0x08 {
            0 => Value::Number(i64::from(instruction.immediate()) as u64),
            _ => self.0[instruction.source()],
        };
        let is_narrow = matches!(instruction.class(), BPF_ALU | BPF_JMP32);
        [self.0[instruction.destination()], second].map(|value| match value {
            Value::Number(number) if is_narrow => Some(u64::from(number as u32)),
            Value::Number(number) => Some(number),
            Value::Unknown | Value::Setting(_) => None,
        })
    }

    /// Returns whether a jump is taken, if that is known.
    fn takes(&self, jump: Instruction) -> Option<bool> {
        match (jump.operation(), self.operands(jump)) {
            (BPF_JA, _) => Some(true),
            (BPF_JEQ, [Some(first), Some(second)]) => Some(first == second),
            (BPF_JNE, [Some(first), Some(second)]) => Some(first != second),
            _ => None,
        }
    }

    /// Applies the effect of `instruction`. `setting` returns the setting whose address it loads.
    fn run(&mut self, instruction: Instruction, setting: impl Fn() -> Option<u32>) {
        let result = match instruction.class() {
            // The second half of a load of 64 bits.
            BPF_LD if instruction.0[0] == 0 => return,
            BPF_LD => setting().map(Value::Setting),
            BPF_LDX => self.load(instruction).map(Value::Number),
            BPF_ALU | BPF_ALU64 => self.compute(instruction).map(Value::Number),
            BPF_STX if u32::from(instruction.0[0] & 0xe0) == BPF_ATOMIC => {
                self.0[0] = Value::Unknown;
                return self.0[instruction.source()] = Value::Unknown;
            }
            BPF_JMP if instruction.operation() == BPF_CALL => {
                return self.0[..=5].fill(Value::Unknown);
            }
            _ => return,
        };
        self.0[instruction.destination()] = result.unwrap_or(Value::Unknown);
    }

    fn load(&self, instruction: Instruction) -> Option<u64> {
        let Value::Setting(value) = self.0[instruction.source()] else {
            return None;
        };
        let bits = [32, 16, 8, 64][usize::from(instruction.0[0] >> 3 & 3)];
        let is_plain = u32::from(instruction.0[0] & 0xe0) == BPF_MEM && instruction.offset() == 0;
        (is_plain && bits < 64).then(|| u64::from(value) & ((1 << bits) - 1))
    }

    /// Only knows the operations with which the compiler tests a setting.
    fn compute(&self, instruction: Instruction) -> Option<u64> {
        let [first, second] = self.operands(instruction);
        match instruction.operation() {
            // With an offset, it extends the sign.
            BPF_MOV if instruction.offset() == 0 => second,
            BPF_AND => Some(first? & second?),
            BPF_RSH => Some(first? >> second.filter(|&bits| bits < 32)?),
            _ => None,
        }
    }

    /// Returns what is known if the registers are either these or `other`.
    fn or(mut self, other: Self) -> Self {
        for (value, other) in self.0.iter_mut().zip(other.0) {
            if *value != other {
                *value = Value::Unknown;
            }
        }
        self
    }
}

/// Returns whether each instruction can run.
fn find_reachable(code: &[Instruction], settings: &Settings) -> Vec<bool> {
    let jumps = code.iter().enumerate();
    let targets = jumps.filter_map(|(index, instruction)| instruction.jump_target(index));
    let mut is_target = vec![false; code.len()];
    targets.for_each(|target| is_target[target] = true);
    let mut is_reachable = vec![false; code.len()];
    let mut known = BTreeMap::from([(0, Registers([Value::Unknown; 11]))]);
    // In the order of the code, most ways to a target are known before it is visited.
    let mut changed = BTreeSet::from([0]);
    while let Some(start) = changed.pop_first() {
        let mut registers = known[&start];
        let mut reach = |target, registers: Registers| {
            let merged = known.get(&target).map_or(registers, |it| it.or(registers));
            if known.insert(target, merged) != Some(merged) {
                changed.insert(target);
            }
        };
        for (index, &instruction) in code.iter().enumerate().skip(start) {
            if index > start && is_target[index] {
                reach(index, registers);
                break;
            }
            is_reachable[index] = true;
            let mut continues = instruction.may_continue();
            if let Some(target) = instruction.jump_target(index) {
                let is_taken = registers.takes(instruction);
                if is_taken != Some(false) {
                    reach(target, registers);
                }
                continues = is_taken != Some(true);
            }
            if !continues {
                break;
            }
            registers.run(instruction, || settings.get(&index).copied());
        }
    }
    is_reachable
}

/// A function without the instructions that cannot run.
pub(super) struct Reduced {
    pub(super) code: Vec<Instruction>,
    /// The new index of each instruction of the original, or `None` if it was removed.
    pub(super) positions: Vec<Option<usize>>,
}

/// Removes the instructions that cannot run. Each way into them leads to a [`TRAP`].
pub(super) fn reduce(original: &[Instruction], settings: &Settings) -> Reduced {
    let is_reachable = find_reachable(original, settings);
    let mut positions = vec![None; original.len()];
    let mut code = Vec::new();
    // The new index of each jump, and the old index of its target.
    let mut jumps = Vec::new();
    for (index, &instruction) in original.iter().enumerate() {
        if !is_reachable[index] {
            continue;
        }
        positions[index] = Some(code.len());
        jumps.extend(instruction.jump_target(index).map(|to| (code.len(), to)));
        code.push(instruction);
        if instruction.may_continue() && is_reachable.get(index + 1) == Some(&false) {
            jumps.push((code.len(), index + 1));
            code.push(Instruction::new(BPF_JMP | BPF_JA));
        }
    }
    let trap = code.len();
    if jumps.iter().any(|&(_, to)| !is_reachable[to]) {
        code.extend(TRAP);
    }
    for (from, to) in jumps {
        let distance = positions[to].unwrap_or(trap) as isize - from as isize - 1;
        let distance = i16::try_from(distance).expect("no function is that long");
        code[from].0[2..4].copy_from_slice(&distance.to_le_bytes());
    }
    Reduced { code, positions }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instruction(code: u32, registers: (u8, u8), offset: i16, immediate: i32) -> Instruction {
        let mut bytes = [code as u8, registers.0 | registers.1 << 4, 0, 0, 0, 0, 0, 0];
        bytes[2..4].copy_from_slice(&offset.to_le_bytes());
        bytes[4..].copy_from_slice(&immediate.to_le_bytes());
        Instruction(bytes)
    }

    fn set(register: u8, number: i32) -> Instruction {
        instruction(BPF_ALU64 | BPF_MOV, (register, 0), 0, number)
    }

    fn jump_if_zero(register: u8, offset: i16) -> Instruction {
        instruction(BPF_JMP32 | BPF_JEQ, (register, 0), offset, 0)
    }

    fn jump(offset: i16) -> Instruction {
        instruction(BPF_JMP | BPF_JA, (0, 0), offset, 0)
    }

    const EXIT: Instruction = Instruction::new(BPF_JMP | BPF_EXIT);

    /// Loads the bit 4 of a setting into r1.
    fn test_of_setting() -> [Instruction; 4] {
        [
            instruction(0x18, (1, 0), 0, 0),
            instruction(0, (0, 0), 0, 0),
            instruction(BPF_LDX | BPF_MEM | libc::BPF_B, (1, 1), 0, 0),
            instruction(BPF_ALU | BPF_AND, (1, 0), 0, 4),
        ]
    }

    /// Returns what is left of `code` after a test of `setting`.
    fn reduced(setting: u32, code: &[Instruction]) -> Vec<Instruction> {
        let code = [&test_of_setting(), code].concat();
        let mut reduced = reduce(&code, &BTreeMap::from([(0, setting)])).code;
        let rest = reduced.split_off(4);
        assert_eq!(reduced, test_of_setting());
        rest
    }

    #[test]
    fn the_branch_that_a_setting_excludes_leads_to_the_trap() {
        let code = [jump_if_zero(1, 2), set(0, 1), EXIT, set(0, 2), EXIT];
        let if_set = [jump_if_zero(1, 2), set(0, 1), EXIT];
        assert_eq!(reduced(4, &code), [&if_set[..], &TRAP].concat());
        let if_not_set = [jump_if_zero(1, 1), jump(2), set(0, 2), EXIT];
        assert_eq!(reduced(3, &code), [&if_not_set[..], &TRAP].concat());
    }

    #[test]
    fn a_register_is_unknown_after_anything_that_may_change_it() {
        for change in [
            instruction(BPF_JMP | BPF_CALL, (0, 0), 0, 1),
            instruction(BPF_ALU | libc::BPF_ADD, (1, 0), 0, 1),
            instruction(BPF_LDX | BPF_MEM, (1, 10), -8, 0),
            instruction(BPF_STX | BPF_ATOMIC, (10, 1), -8, 1),
        ] {
            let code = [change, jump_if_zero(1, 1), EXIT, EXIT];
            assert_eq!(reduced(0, &code), code, "{change:?}");
        }
    }

    #[test]
    fn a_register_is_unknown_where_ways_with_different_values_meet() {
        let branches = [
            jump_if_zero(2, 1),
            set(1, 4),
            jump_if_zero(1, 1),
            EXIT,
            EXIT,
        ];
        assert_eq!(reduced(0, &branches), branches);
        assert!(reduced(4, &branches).ends_with(&TRAP));
        let in_a_loop = [jump_if_zero(1, 1), EXIT, set(1, 4), jump(-4)];
        assert_eq!(reduced(0, &in_a_loop), in_a_loop);
    }
}
