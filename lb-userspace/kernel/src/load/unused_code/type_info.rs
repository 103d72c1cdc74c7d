//! Updates the section `.BTF.ext`, which gives the verifier the type of each function, and the source
//! line of instructions.

use object::build::elf::{Builder, SectionData, SectionId};

/// The name of the section.
pub(super) const RECORDS: &[u8] = b".BTF.ext";

/// Returns the section with each record at the offset that `new_offset` returns for its section and its
/// old offset. If there is none, the record gets an offset that is in no function.
pub(super) fn moved_records(
    elf: &Builder<'_>,
    new_offset: impl Fn(SectionId, usize) -> Option<usize>,
) -> Option<Vec<u8>> {
    let find = |name: &[u8]| elf.sections.iter().find(|section| *section.name == *name);
    let (types, records) = (find(b".BTF")?, find(RECORDS)?);
    let (SectionData::Data(types), SectionData::Data(bytes)) = (&types.data, &records.data) else {
        return None;
    };
    // Both headers have their length at 4. Their offsets count from their end.
    let names = types.get(word(types, 4)? + word(types, 16)?..)?;
    let mut moved = bytes.to_vec();
    // The offset and the length of the functions, and of the lines.
    for field in [8, 16] {
        let start = word(bytes, 4)? + word(bytes, field)?;
        let (end, record_size) = (start + word(bytes, field + 4)?, word(bytes, start)?);
        let mut at = start + 4;
        // For each section: its name, a count, and the records, which begin with their offset.
        while at < end {
            let name = names.get(word(bytes, at)?..)?.split(|&it| it == 0).next()?;
            let (section, count) = (find(name)?.id(), word(bytes, at + 4)?);
            at += 8;
            for _ in 0..count {
                let offset = new_offset(section, word(bytes, at)?).map_or(u32::MAX, |it| it as u32);
                moved[at..at + 4].copy_from_slice(&offset.to_le_bytes());
                at += record_size;
            }
        }
    }
    Some(moved)
}

fn word(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize)
}
