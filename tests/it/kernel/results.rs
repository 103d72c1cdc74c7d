//! Checks that the functions of the kernel programs return only one register. The compiler returns a
//! pair in R0 and R2, which the newest kernels accept, but Linux 6.1 does not.

use std::collections::BTreeSet;

use aya_obj::Object;
use aya_obj::generated::{
    BPF_ALU, BPF_ALU64, BPF_CALL, BPF_JMP, BPF_LD, BPF_LDX, BPF_PSEUDO_CALL, BPF_ST, BPF_STX,
    bpf_insn,
};

const SECOND_RESULT: u8 = 2;
const MOVE: u32 = 0xb0;
const GOTO: u32 = 0x00;
const EXIT: u32 = 0x90;
const FROM_REGISTER: u8 = 0x08;

#[test]
fn no_function_returns_a_second_register() {
    if lb_object::LB.is_empty() {
        assert!(std::env::var_os("CI").is_none(), "no kernel programs");
        return eprintln!("SKIPPED: this test requires the eBPF toolchain");
    }
    let mut calls = 0;
    for function in Object::parse(lb_object::LB).unwrap().functions.values() {
        let code = &function.instructions;
        for (index, instruction) in code.iter().enumerate() {
            if u32::from(instruction.code) == BPF_JMP | BPF_CALL
                && u32::from(instruction.src_reg()) == BPF_PSEUDO_CALL
            {
                calls += 1;
                let name = &function.name;
                assert!(!reads_second_result(code, index + 1), "{name} at {index}");
            }
        }
    }
    assert!(calls > 100, "{calls}");
}

/// Returns true if a path from `start` reads the register before it is written.
fn reads_second_result(code: &[bpf_insn], start: usize) -> bool {
    let (mut open, mut seen) = (vec![start], BTreeSet::new());
    while let Some(index) = open.pop() {
        let Some(instruction) = code.get(index).filter(|_| seen.insert(index)) else {
            continue;
        };
        let [class, operation] = [0x07, 0xf0].map(|mask| u32::from(instruction.code & mask));
        let [is_target, is_source] =
            [instruction.dst_reg(), instruction.src_reg()].map(|it| it == SECOND_RESULT);
        let is_operand = is_source && instruction.code & FROM_REGISTER != 0;
        let next = index + 1;
        let jump = next.wrapping_add_signed(instruction.off.into());
        let (reads, following) = match (class, operation) {
            (BPF_LD, _) => (false, vec![next + 1]),
            (BPF_LDX, _) => (is_source, vec![next]),
            (BPF_ST | BPF_STX, _) => (is_target || is_source, vec![next]),
            (BPF_ALU | BPF_ALU64, MOVE) => (is_operand, vec![next]),
            (BPF_ALU | BPF_ALU64, _) => (is_target || is_operand, vec![next]),
            (_, BPF_CALL | EXIT) => (false, Vec::new()),
            (_, GOTO) => (false, vec![jump]),
            _ => (is_target || is_operand, vec![next, jump]),
        };
        if reads {
            return true;
        }
        if !is_target {
            open.extend(following);
        }
    }
    false
}
