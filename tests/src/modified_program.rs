//! Simulates another build of `lb` by patching a copy of the executable. The kernel program of the
//! copy has different instructions, but the same behavior.

use anyhow::{Context as _, Result, ensure};
use object::{File, Object as _, ObjectSection as _, SectionKind};

/// Length of an instruction in bytes.
const INSTRUCTION: usize = 8;

/// Opcode of the 64-bit load, which has the length of two instructions.
const WIDE_LOAD: u8 = 0x18;

/// Opcodes of jumps that compare two registers for equality or inequality, with 64 and 32 bits.
/// Their operands can be swapped.
const SYMMETRIC_JUMPS: [u8; 4] = [0x1d, 0x5d, 0x1e, 0x5e];

/// Returns a copy of the executable `lb` with a modified kernel program.
///
/// # Errors
/// `lb` does not contain the kernel object of the last `cargo xtask build`.
pub fn with_modified_program(lb: &[u8]) -> Result<Vec<u8>> {
    let object = lb_object::LB;
    let offset = lb.windows(object.len()).position(|part| part == object);
    let offset =
        offset.context("the BPF programs of lb are from another build; run: cargo xtask build")?;
    let mut build = lb.to_vec();
    build[offset..][..object.len()].copy_from_slice(&swap_registers(object.to_vec())?);
    Ok(build)
}

/// Swaps the operands of all jumps in [`SYMMETRIC_JUMPS`].
fn swap_registers(mut object: Vec<u8>) -> Result<Vec<u8>> {
    let file = File::parse(&*object)?;
    let code = file.sections().filter(|s| s.kind() == SectionKind::Text);
    let code: Vec<_> = code.filter_map(|section| section.file_range()).collect();
    let mut count = 0;
    for (start, length) in code {
        let code = &mut object[usize::try_from(start)?..][..usize::try_from(length)?];
        let mut instructions = code.as_chunks_mut::<INSTRUCTION>().0.iter_mut();
        while let Some(instruction) = instructions.next() {
            match instruction[0] {
                WIDE_LOAD => _ = instructions.next(),
                opcode if SYMMETRIC_JUMPS.contains(&opcode) => {
                    // The source and destination registers have four bits each.
                    instruction[1] = instruction[1].rotate_left(4);
                    count += 1;
                }
                _ => {}
            }
        }
    }
    ensure!(
        count > 0,
        "no comparison of two registers in the BPF programs"
    );
    Ok(object)
}
