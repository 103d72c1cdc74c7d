//! Calculates the stack usage of compiled kernel programs along their deepest call chain. For the
//! instructions, see `Documentation/bpf/standardization/instruction-set.rst` of Linux.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use object::{
    File, Object as _, ObjectSection as _, ObjectSymbol as _, RelocationTarget, Section, SymbolKind,
};

/// The verifier rounds up each stack frame to a multiple of this size.
const FRAME_ALIGNMENT: usize = 32;

/// Length of an instruction in bytes.
const INSTRUCTION_SIZE: u64 = 8;

/// Start of a function: index of its section, and offset in the section.
type CodeLocation = (usize, u64);

/// The deepest call chain of a program.
#[derive(Debug)]
pub struct Chain {
    /// Name of the program.
    pub program: String,
    /// Stack usage in bytes, as calculated by the verifier.
    pub depth: usize,
    /// The functions, each with the size of its stack frame.
    pub calls: Vec<String>,
}

/// A function in the object file.
struct Function {
    name: String,
    /// Size of the stack frame in bytes.
    depth: usize,
    /// True if the function is the entry point of a program. Entry points are not in the section
    /// `.text`.
    program: bool,
    /// The functions that it calls.
    calls: Vec<CodeLocation>,
}

/// Returns the deepest call chain of each program in `object`.
pub fn chains(object: &[u8]) -> Result<Vec<Chain>> {
    let file = File::parse(object).context("not an ELF file")?;
    let functions = functions(&file)?;
    let programs = functions.iter().filter(|(_, function)| function.program);
    let chains = programs.map(|(&location, function)| {
        let (depth, calls) = deepest_chain(&functions, location);
        Chain {
            program: function.name.clone(),
            depth,
            calls,
        }
    });
    Ok(chains.collect())
}

fn deepest_chain(
    functions: &BTreeMap<CodeLocation, Function>,
    location: CodeLocation,
) -> (usize, Vec<String>) {
    let Some(function) = functions.get(&location) else {
        return (0, vec!["?".to_owned()]);
    };
    let callees = function
        .calls
        .iter()
        .map(|&callee| deepest_chain(functions, callee));
    let (callee_depth, names) = callees.max().unwrap_or_default();
    let frame = function.depth.max(1).next_multiple_of(FRAME_ALIGNMENT);
    let own_entry = format!("{} {}", function.name, function.depth);
    (frame + callee_depth, [vec![own_entry], names].concat())
}

fn functions(file: &File<'_>) -> Result<BTreeMap<CodeLocation, Function>> {
    let mut functions = BTreeMap::new();
    for symbol in file.symbols() {
        let Some(index) = symbol.section_index() else {
            continue;
        };
        if symbol.kind() != SymbolKind::Text || symbol.size() == 0 {
            continue;
        }
        let section = file.section_by_index(index)?;
        let begin = usize::try_from(symbol.address())?;
        let end = begin + usize::try_from(symbol.size())?;
        let code = section
            .data()?
            .get(begin..end)
            .context("the function is longer than its section")?;
        let function = Function {
            name: symbol.name()?.to_owned(),
            depth: depth(code),
            program: section.name()? != ".text",
            calls: calls(file, &section, symbol.address(), code),
        };
        functions.insert((index.0, symbol.address()), function);
    }
    Ok(functions)
}

/// Returns the functions that `code` calls. `begin` is its offset in the section.
fn calls(file: &File<'_>, section: &Section<'_, '_>, begin: u64, code: &[u8]) -> Vec<CodeLocation> {
    const CALL: u8 = 0x85;
    const PSEUDO_CALL: u8 = 1;
    let relocations: BTreeMap<u64, CodeLocation> = section
        .relocations()
        .filter_map(|(at, relocation)| match relocation.target() {
            RelocationTarget::Symbol(index) => {
                let symbol = file.symbol_by_index(index).ok()?;
                Some((at, (symbol.section_index()?.0, symbol.address())))
            }
            _ => None,
        })
        .collect();
    let instructions = code.as_chunks::<8>().0.iter().zip(0_u64..);
    instructions
        .filter(|([opcode, registers, ..], _)| *opcode == CALL && registers >> 4 == PSEUDO_CALL)
        .map(|(instruction, index)| {
            let [.., a, b, c, d] = *instruction;
            let distance = i64::from(i32::from_le_bytes([a, b, c, d])) + 1;
            let at = begin + index * INSTRUCTION_SIZE;
            // If there is a relocation, the distance is relative to its symbol.
            let (section, from) = match relocations.get(&at) {
                Some(location) => *location,
                None => (section.index().0, at),
            };
            let target = from.wrapping_add_signed(distance * INSTRUCTION_SIZE as i64);
            (section, target)
        })
        .collect()
}

/// Returns the size of a function's stack frame in bytes: the lowest address that it uses, relative
/// to the frame pointer.
fn depth(code: &[u8]) -> usize {
    const FRAME_POINTER: u8 = 10;
    const LOAD: u8 = 1;
    const STORES: [u8; 2] = [2, 3];
    const ADD_IMMEDIATE: u8 = 0x07;
    const MOVE_REGISTER: u8 = 0xbf;
    let mut deepest = 0;
    // The register to which the previous instruction has copied the frame pointer.
    let mut copy = None;
    for instruction in code.as_chunks::<8>().0 {
        let [opcode, registers, low, high, immediate @ ..] = *instruction;
        let (to, from) = (registers & 0xf, registers >> 4);
        let offset = i16::from_le_bytes([low, high]);
        let class = opcode & 7;
        let base = if class == LOAD { from } else { to };
        let stack_offset = if base == FRAME_POINTER && (class == LOAD || STORES.contains(&class)) {
            i32::from(offset)
        } else if opcode == ADD_IMMEDIATE && copy == Some(to) {
            i32::from_le_bytes(immediate)
        } else {
            0
        };
        deepest = deepest.max(usize::try_from(-stack_offset).unwrap_or(0));
        copy = (opcode == MOVE_REGISTER && from == FRAME_POINTER).then_some(to);
    }
    deepest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_depth_is_the_lowest_offset_from_the_frame_pointer() {
        let code = [
            // *(u64 *)(r10 - 16) = r1; r2 = r10; r2 += -40; r0 = *(u8 *)(r10 - 8)
            [0x7b, 0x1a, 0xf0, 0xff, 0, 0, 0, 0],
            [0xbf, 0xa2, 0, 0, 0, 0, 0, 0],
            [0x07, 0x02, 0, 0, 0xd8, 0xff, 0xff, 0xff],
            [0x71, 0xa0, 0xf8, 0xff, 0, 0, 0, 0],
        ];
        assert_eq!(depth(code.as_flattened()), 40);
    }
}
