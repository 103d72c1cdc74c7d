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

/// What a copy of the programs is loaded for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    pub(super) features: FeatureSet,
    pub(super) has_peers: bool,
    /// True for the copy that admits connections from the queue.
    pub(super) has_only_syns: bool,
}

impl Usage {
    /// Returns true if the function called `name` can run. The names are those of the global
    /// functions in `lb-ebpf`.
    fn includes(self, name: &str) -> bool {
        let (function, family) = match name.rsplit_once('_') {
            Some((function, "v4")) => (function, FeatureSet::IPV4),
            Some((function, "v6")) => (function, FeatureSet::IPV6),
            _ => return true,
        };
        let has = |feature| self.features.contains(feature);
        let is_used = match function {
            "log_verdict" | "log_removed_connection" => has(FeatureSet::CONNECTION_LOG),
            "find_pending_header" | "write_header" | "insert_header" => {
                has(FeatureSet::PROXY_HEADER)
            }
            "read_tag"
            | "is_late_answer"
            | "open_direct"
            | "admit_delivered"
            | "leaves_retry_to_sender"
            | "choose_tag"
            | "choose_way_back" => self.has_peers,
            "answer_handshake" | "complete_handshake" | "check_fragment" => !self.has_only_syns,
            _ => true,
        };
        is_used && has(family)
    }
}

/// Returns a copy of `object` in which the calls of unused functions go to an empty function.
pub(super) fn without_unused_calls(object: &[u8], usage: Usage) -> Option<Vec<u8>> {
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
            if !usage.includes(names.get(call.r_sym(endian) as usize)?) {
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
    fn linked_size(usage: Usage) -> usize {
        let bytes = without_unused_calls(lb_object::LB, usage).unwrap();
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
        let all = Usage {
            features: FeatureSet::ALL,
            has_peers: true,
            has_only_syns: false,
        };
        assert!(without_unused_calls(lb_object::LB, all).unwrap() == lb_object::LB);
        let without = |feature| Usage {
            features: FeatureSet::ALL.without(feature),
            ..all
        };
        let full_size = linked_size(all);
        for usage in [
            without(FeatureSet::IPV4),
            without(FeatureSet::IPV6),
            without(FeatureSet::CONNECTION_LOG),
            without(FeatureSet::PROXY_HEADER),
            Usage {
                has_peers: false,
                ..all
            },
            Usage {
                has_only_syns: true,
                ..all
            },
        ] {
            let size = linked_size(usage);
            assert!(size + 2000 < full_size, "{usage:?}: {size} of {full_size}");
        }
    }
}
