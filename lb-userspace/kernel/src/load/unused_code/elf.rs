//! Reads the functions of the kernel object, and writes an object with other functions.

use std::collections::BTreeMap;
use std::mem::take;
use std::ops::Range;

use object::build::Bytes;
use object::build::elf::{Builder, Relocation, SectionData, SectionId, SymbolId};
use object::elf::{R_BPF_64_32, SHF_EXECINSTR, STT_FUNC};

use super::function::{Instruction, Reduced, TRAP};
use super::type_info;

const INSTRUCTION_SIZE: usize = size_of::<Instruction>();

/// A place in the code: the index of a section, and of an instruction in it.
pub(super) type Place = (usize, usize);

/// The kernel object, with its code apart from the rest.
pub(super) struct Object<'a> {
    elf: Builder<'a>,
    /// The instructions of each section, and their relocations in the same order.
    code: Vec<(Bytes<'a>, Vec<Relocation>)>,
    /// The symbol of each function, and its bytes in its section.
    functions: BTreeMap<Place, (SymbolId, Range<usize>)>,
}

/// A function as the compiler has written it.
pub(super) struct Function {
    pub(super) code: Vec<Instruction>,
    /// The variable or map that the instruction at each index refers to.
    pub(super) data: Vec<(usize, Relocation)>,
    /// The function that the instruction at each index calls.
    pub(super) calls: Vec<(usize, Place)>,
}

impl<'a> Object<'a> {
    pub(super) fn read(bytes: &'a [u8]) -> Option<Self> {
        let mut elf = Builder::read(bytes).ok()?;
        let ids: Vec<SectionId> = elf.sections.iter().map(|section| section.id()).collect();
        let mut code = vec![(Bytes::default(), Vec::new()); ids.len()];
        for (index, section) in elf.sections.iter_mut().enumerate() {
            match &mut section.data {
                SectionData::Data(bytes) if section.sh_flags.contains(SHF_EXECINSTR) => {
                    code[index].0 = take(bytes);
                }
                SectionData::Relocation(relocations) => {
                    relocations.sort_by_key(|relocation| relocation.r_offset);
                    let owner = ids
                        .iter()
                        .position(|&id| section.sh_info_section == Some(id));
                    code[owner?].1 = take(relocations);
                }
                _ => {}
            }
        }
        let mut functions = BTreeMap::new();
        for symbol in elf.symbols.iter().filter(|it| it.st_type() == STT_FUNC) {
            let start = symbol.st_value as usize;
            let bytes = start..start + symbol.st_size as usize;
            functions.insert(
                place_of(&elf, symbol.section?, start)?,
                (symbol.id(), bytes),
            );
        }
        Some(Self {
            elf,
            code,
            functions,
        })
    }

    /// Returns the name and the place of each program.
    pub(super) fn programs(&self) -> impl Iterator<Item = (String, Place)> {
        self.functions.iter().filter_map(|(&place, &(symbol, _))| {
            let symbol = self.elf.symbols.get(symbol);
            let section = self.elf.sections.get(symbol.section?);
            (*section.name != *b".text").then(|| (symbol.name.to_string(), place))
        })
    }

    /// Returns the variable called `name`, if the programs cannot change it.
    pub(super) fn constant(&self, name: &str) -> Option<SymbolId> {
        let symbol = (self.elf.symbols.iter()).find(|it| *it.name == *name.as_bytes())?;
        (*self.elf.sections.get(symbol.section?).name == *b".rodata").then(|| symbol.id())
    }

    pub(super) fn function(&self, place: Place) -> Option<Function> {
        let ((_, range), (bytes, relocations)) = (self.functions.get(&place)?, &self.code[place.0]);
        let (code, _) = bytes.get(range.clone())?.as_chunks();
        let code: Vec<Instruction> = code.iter().copied().map(Instruction).collect();
        let [first, end] = [range.start, range.end]
            .map(|offset| relocations.partition_point(|it| (it.r_offset as usize) < offset));
        let index_of = |it: &Relocation| it.r_offset as usize / INSTRUCTION_SIZE - place.1;
        let relocations = relocations[first..end].iter().map(|it| (index_of(it), *it));
        let (named_calls, data): (Vec<_>, _) =
            relocations.partition(|&(index, _)| code[index].calls_function());
        let mut calls = Vec::new();
        for (index, call) in (code.iter().enumerate()).filter(|(_, it)| it.calls_function()) {
            // The distance counts from a symbol, or else from the call.
            let (section, base) = match named_calls.iter().find(|&&(at, _)| at == index) {
                Some((_, relocation)) => {
                    let symbol = self.elf.symbols.get(relocation.symbol?);
                    place_of(&self.elf, symbol.section?, symbol.st_value as usize)?
                }
                None => (place.0, place.1 + index),
            };
            let callee = base.checked_add_signed(call.immediate() as isize + 1)?;
            calls.push((index, (section, callee)));
        }
        Some(Function { code, data, calls })
    }

    /// Returns the object with the reduced functions. Only a trap remains of each other function.
    pub(super) fn write(mut self, used: &BTreeMap<Place, (Function, Reduced)>) -> Option<Vec<u8>> {
        let mut code = vec![(Vec::new(), Vec::new()); self.code.len()];
        for (place, &(symbol, _)) in &self.functions {
            let (bytes, relocations) = &mut code[place.0];
            let start = bytes.len();
            match used.get(place) {
                Some((function, reduced)) => self.append(function, reduced, bytes, relocations)?,
                None => bytes.extend(TRAP.iter().flat_map(|instruction| instruction.0)),
            }
            let symbol = self.elf.symbols.get_mut(symbol);
            (symbol.st_value, symbol.st_size) = (start as u64, (bytes.len() - start) as u64);
        }
        let mut records = type_info::moved_records(&self.elf, |section, offset| {
            let place = place_of(&self.elf, section, offset)?;
            let (start, &(symbol, _)) = self.functions.range((place.0, 0)..=place).next_back()?;
            let index = used
                .get(start)?
                .1
                .positions
                .get(place.1 - start.1)
                .copied()??;
            Some(self.elf.symbols.get(symbol).st_value as usize + index * INSTRUCTION_SIZE)
        })?;
        let ids: Vec<SectionId> = self.elf.sections.iter().map(|it| it.id()).collect();
        for (index, section) in self.elf.sections.iter_mut().enumerate() {
            if let SectionData::Relocation(relocations) = &mut section.data {
                let owner = ids
                    .iter()
                    .position(|&id| section.sh_info_section == Some(id));
                *relocations = take(&mut code[owner?].1);
            } else if !code[index].0.is_empty() {
                section.data = SectionData::Data(take(&mut code[index].0).into());
            } else if *section.name == *type_info::RECORDS {
                section.data = SectionData::Data(take(&mut records).into());
            }
        }
        let mut bytes = Vec::new();
        self.elf.write(&mut bytes).ok()?;
        Some(bytes)
    }

    /// Appends a reduced function to a section.
    fn append(
        &self,
        function: &Function,
        reduced: &Reduced,
        bytes: &mut Vec<u8>,
        relocations: &mut Vec<Relocation>,
    ) -> Option<()> {
        let start = bytes.len();
        bytes.extend(reduced.code.iter().flat_map(|instruction| instruction.0));
        let offset_of = |index: usize| Some(start + reduced.positions[index]? * INSTRUCTION_SIZE);
        for &(index, relocation) in &function.data {
            relocations.extend(offset_of(index).map(|offset| Relocation {
                r_offset: offset as u64,
                ..relocation
            }));
        }
        for (index, callee) in &function.calls {
            let Some(offset) = offset_of(*index) else {
                continue;
            };
            // Each call names its function, so it does not depend on the new places.
            bytes[offset + 4..offset + 8].copy_from_slice(&(-1_i32).to_le_bytes());
            relocations.push(Relocation {
                r_offset: offset as u64,
                symbol: Some(self.functions.get(callee)?.0),
                r_type: R_BPF_64_32,
                r_addend: 0,
            });
        }
        Some(())
    }
}

fn place_of(elf: &Builder<'_>, section: SectionId, offset: usize) -> Option<Place> {
    let index = elf.sections.iter().position(|it| it.id() == section)?;
    Some((index, offset / INSTRUCTION_SIZE))
}
