//! Leaves the functions of unused features out of the programs.
//!
//! The verifier never reaches these functions. But several of its passes read the whole program
//! first, and before Linux 6.8, it checks each global function, even if no call of it can run.

use lb_common::tables::features::FeatureSet;
use object::Endianness;
use object::elf::{FileHeader64, R_BPF_64_32, Rel64};
use object::read::elf::{FileHeader as _, SectionHeader as _};

/// The function of `lb-ebpf` that is called instead.
pub(super) const REPLACEMENT: &str = "unused_function";

/// Returns true if the function called `name` only runs with a feature that is not in `features`.
/// The names are those of the global functions in `lb-ebpf`.
fn is_unused(name: &str, features: FeatureSet) -> bool {
    let (function, family) = match name.rsplit_once('_') {
        Some((function, "v4")) => (function, FeatureSet::IPV4),
        Some((function, "v6")) => (function, FeatureSet::IPV6),
        _ => return false,
    };
    let feature = match function {
        "log_verdict" | "log_removed_connection" => FeatureSet::CONNECTION_LOG,
        "find_pending_header" | "write_header" | "insert_header" => FeatureSet::PROXY_HEADER,
        _ => FeatureSet::NONE,
    };
    !features.contains(family | feature)
}

/// Returns a copy of `object` in which the calls of unused functions go to an empty function.
pub(super) fn without_unused_calls(object: &[u8], features: FeatureSet) -> Option<Vec<u8>> {
    let header = FileHeader64::<Endianness>::parse(object).ok()?;
    let endian = header.endian().ok()?;
    let sections = header.sections(endian, object).ok()?;
    let symbols = sections
        .symbols(endian, object, object::elf::SHT_SYMTAB)
        .ok()?;
    let names: Vec<&str> = symbols
        .iter()
        .map(|symbol| str::from_utf8(symbols.symbol_name(endian, symbol).ok()?).ok())
        .collect::<Option<_>>()?;
    let replacement = names.iter().position(|&name| name == REPLACEMENT)?;
    let mut copy = object.to_vec();
    for section in sections.iter() {
        let Some((relocations, _)) = section.rel(endian, object).ok()? else {
            continue;
        };
        let bytes = copy.get_mut(section.sh_offset(endian) as usize..)?;
        let copies = object::slice_from_bytes_mut::<Rel64<_>>(bytes, relocations.len());
        for call in copies
            .ok()?
            .0
            .iter_mut()
            .filter(|it| it.r_type(endian) == R_BPF_64_32)
        {
            if is_unused(names.get(call.r_sym(endian) as usize)?, features) {
                call.set_r_info(endian, replacement as u32, R_BPF_64_32);
            }
        }
    }
    Some(copy)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use aya_obj::Object;

    use super::*;

    /// Returns the number of instructions in the program for XDP, with all functions that it calls.
    fn linked_size(features: FeatureSet) -> usize {
        let bytes = without_unused_calls(lb_object::LB, features).unwrap();
        let mut object = Object::parse(&bytes).unwrap();
        let code: HashSet<usize> = object.functions.keys().map(|key| key.0).collect();
        object.relocate_calls(&code).unwrap();
        let program = &object.functions[&object.programs["lb"].function_key()];
        program.instructions.len()
    }

    #[test]
    fn each_unused_feature_makes_the_program_smaller() {
        if lb_object::LB.is_empty() {
            return eprintln!("SKIPPED: this test requires the eBPF toolchain");
        }
        let unchanged = without_unused_calls(lb_object::LB, FeatureSet::ALL);
        assert!(unchanged.unwrap() == lb_object::LB);
        let all = linked_size(FeatureSet::ALL);
        for feature in [
            FeatureSet::IPV4,
            FeatureSet::IPV6,
            FeatureSet::CONNECTION_LOG,
            FeatureSet::PROXY_HEADER,
        ] {
            let size = linked_size(FeatureSet::ALL.without(feature));
            assert!(size + 2000 < all, "{feature:?}: {size} of {all}");
        }
        assert!(linked_size(FeatureSet::IPV4) < all / 2);
    }
}
