//! Removes the code that cannot run with the settings of a load from the kernel object.
//!
//! The verifier skips this code, too. But much of its time goes into passes that read the whole
//! program first, and before Linux 6.8, it checks each global function, even if no call of it can run.
//!
//! The tests of the settings stay, and the removed branches lead to a [trap](function::TRAP). So if
//! code is removed that can run, the verifier rejects the program.

mod elf;
mod function;
mod type_info;

use std::collections::BTreeMap;

use elf::Object;

/// Returns a copy of `object` that only has the code which can run in the programs that are wanted.
/// `variables` are the names and values of the variables that the loader sets.
pub(super) fn without_unused_code(
    object: &[u8],
    variables: &[(&str, &[u8])],
    is_wanted: impl Fn(&str) -> bool,
) -> Option<Vec<u8>> {
    let object = Object::read(object)?;
    let constants = variables.iter().filter_map(|&(name, bytes)| {
        let mut value = [0; 4];
        value.get_mut(..bytes.len())?.copy_from_slice(bytes);
        Some((Some(object.constant(name)?), u32::from_le_bytes(value)))
    });
    let constants: Vec<_> = constants.collect();
    let programs = object.programs().filter(|(name, _)| is_wanted(name));
    let mut called: Vec<_> = programs.map(|(_, place)| place).collect();
    let mut used = BTreeMap::new();
    while let Some(place) = called.pop() {
        if used.contains_key(&place) {
            continue;
        }
        let function = object.function(place)?;
        let settings = function.data.iter().filter_map(|&(index, relocation)| {
            let &(_, value) = constants.iter().find(|it| it.0 == relocation.symbol)?;
            // The instruction adds its number to the address.
            (function.code[index].immediate() == 0).then_some((index, value))
        });
        let reduced = function::reduce(&function.code, &settings.collect());
        let calls = function.calls.iter();
        let calls = calls.filter(|&&(index, _)| reduced.positions[index].is_some());
        called.extend(calls.map(|&(_, callee)| callee));
        used.insert(place, (function, reduced));
    }
    object.write(&used)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use lb_common::tables::features::FeatureSet;
    use lb_common::tables::layout::bytes_of;

    use super::*;

    /// Returns a program with all functions that it calls.
    fn link(object: &[u8], program: &str) -> aya_obj::Function {
        let mut object = aya_obj::Object::parse(object).unwrap();
        let code: HashSet<usize> = object.functions.keys().map(|key| key.0).collect();
        object.relocate_calls(&code).unwrap();
        object.functions[&object.programs[program].function_key()].clone()
    }

    fn link_with(variables: &[(&str, &[u8])], program: &str) -> aya_obj::Function {
        let object = without_unused_code(lb_object::LB, variables, |name| name == program);
        link(&object.unwrap(), program)
    }

    #[test]
    fn without_settings_a_program_stays_as_it_is() {
        if crate::load::object::skips_without_programs() {
            return;
        }
        let [before, after] = [link(lb_object::LB, "lb"), link_with(&[], "lb")].map(|program| {
            let code = program.instructions.iter();
            let code = code.map(|it| (it.code, it.dst_reg(), it.src_reg(), it.off, it.imm));
            let types = program.func_info.func_info.iter();
            let types = types.map(|it| (it.insn_off, it.type_id));
            (code.collect::<Vec<_>>(), types.collect::<Vec<_>>())
        });
        assert!(before == after);
    }

    #[test]
    fn each_unused_feature_makes_the_program_smaller() {
        if crate::load::object::skips_without_programs() {
            return;
        }
        let size_with = |name, value: &[u8]| link_with(&[(name, value)], "lb").instructions.len();
        let full_size = link(lb_object::LB, "lb").instructions.len();
        for feature in [
            FeatureSet::IPV4,
            FeatureSet::IPV6,
            FeatureSet::CONNECTION_LOG,
            FeatureSet::PROXY_HEADER,
        ] {
            let features = FeatureSet::ALL.without(feature);
            let size = size_with("LOADED_FEATURES", bytes_of(&features));
            assert!(
                size + 2000 < full_size,
                "{feature:?}: {size} of {full_size}"
            );
        }
        assert!(size_with("HAS_PEER", &[0]) + 2000 < full_size);
        assert!(size_with("ADMITS", &[1]) + 2000 < full_size);
        // The programs change this variable.
        assert_eq!(size_with("HAS_SOURCES", &[0; 4]), full_size);
    }

    /// The verifier's time grows with the instructions, and is two thirds of a start.
    #[test]
    #[cfg(target_arch = "x86_64")]
    fn the_programs_for_one_cluster_stay_small() {
        if crate::load::object::skips_without_programs() {
            return;
        }
        let size = |program, admits| {
            let variables: [(&str, &[u8]); 10] = [
                ("LOADED_FEATURES", bytes_of(&FeatureSet::IPV4)),
                ("ADMITS", &[admits]),
                ("KEEP_PARTIAL_CHECKSUMS", &[1 - admits]),
                ("HAS_TOTAL_LIMIT", &[0]),
                ("REPORT_ORDINARY_EVENTS", &[0]),
                ("HAS_PEER", &[0]),
                ("OBEYS_FIREWALL", &[0]),
                ("TC_FOLLOWS_XDP", &[0]),
                ("FLOWS_BEFORE", &[0]),
                ("BARE_BUCKETS", &[0]),
            ];
            link_with(&variables, program).instructions.len()
        };
        let total = size("lb_tc", 0) + size("lb", 1);
        assert!(total <= 26_000, "{total} instructions");
    }
}
