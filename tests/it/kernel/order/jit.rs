//! Finds the operations of `lb_common::base::order` in the output of the JIT compiler for arm64. For
//! the instructions, see the Arm Architecture Reference Manual, C6.2.

use super::analysis::{AND_CONSTANT, ATOMICS};

/// The bit in the constant of an atomic operation that returns the old value.
const FETCH: u8 = 1;

/// An instruction that orders accesses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Clears the register with this number, without ending its dependency on earlier loads.
    AndZero(u32),
    /// An atomic operation that is a full barrier.
    Barrier,
}

/// Returns the operations in the verifier's output.
pub fn in_bpf(code: &[[u8; 8]]) -> Vec<Operation> {
    let operation = |instruction: &[u8; 8]| match *instruction {
        [AND_CONSTANT, registers, _, _, 0, 0, 0, 0] => {
            Some(Operation::AndZero(u32::from(registers & 15)))
        }
        [opcode, _, _, _, kind, ..] if ATOMICS.contains(&opcode) && kind & FETCH != 0 => {
            Some(Operation::Barrier)
        }
        _ => None,
    };
    code.iter().filter_map(operation).collect()
}

/// Returns the operations in machine code.
pub fn in_arm64(code: &[u8]) -> Vec<Operation> {
    /// `mov x10, #0`: AND has no form with this constant, so the JIT compiler uses a spare register.
    const CLEAR_X10: u32 = 0xd280_000a;
    let words: Vec<u32> = code
        .as_chunks()
        .0
        .iter()
        .map(|word| u32::from_le_bytes(*word))
        .collect();
    let operation = |pair: &[u32]| {
        let (word, register) = (pair[1], pair[1] & 31);
        // `and xN, xN, x10`
        if pair[0] == CLEAR_X10 && word == 0x8a0a_0000 | register << 5 | register {
            return Some(Operation::AndZero(register));
        }
        // `ldaddal`, `swpal` and their relatives; `casal`; `dmb ish` after a loop with `stlxr`.
        let is_barrier = word & 0xbfe0_0c00 == 0xb8e0_0000
            || word & 0xbfe0_fc00 == 0x88e0_fc00
            || word == 0xd503_3bbf;
        is_barrier.then_some(Operation::Barrier)
    };
    words.windows(2).filter_map(operation).collect()
}

mod endurance {
    use super::*;

    #[test]
    fn only_ordered_instructions_count() {
        let found = |words: &[u32]| {
            let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
            in_arm64(&bytes)
        };
        // mov x10, #0; and x19, x19, x10; swpal x1, x1, [x0]; casal w7, w1, [x0]; dmb ish
        let ordered = [
            0xd280_000a,
            0x8a0a_0273,
            0xf8e1_8001,
            0x88e7_fc01,
            0xd503_3bbf,
        ];
        let barrier = Operation::Barrier;
        assert_eq!(
            found(&ordered),
            [Operation::AndZero(19), barrier, barrier, barrier]
        );
        // mov x10, #0; mov x19, x10; swp x1, x1, [x0]; cas w7, w1, [x0]; dmb ishld
        assert_eq!(
            found(&[
                0xd280_000a,
                0xaa0a_03f3,
                0xf821_8001,
                0x88a7_7c01,
                0xd503_39bf
            ]),
            []
        );
    }
}
