//! Checks that the compiler and the verifier keep the barriers and the address dependencies of the
//! programs for weak memory. The tests read the verifier's output, which is the same kind of code on
//! every architecture. On arm64, they also compare it with the output of the JIT compiler.

mod analysis;
mod jit;
mod litmus;
mod names;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::offset_of;
use std::os::fd::AsFd as _;

use aya::{Ebpf, EbpfLoader};
use lb_common::tables::flow::Flow;
use lb_common::tables::flow_buckets::FlowBucket;
use lb_common::tables::target::Target;
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_tests::lab::bpf::translated_functions;
use lb_tests::privileged;

use self::jit::Operation;

struct Function {
    /// The functions for both address families and both tables have the same name.
    name: String,
    code: Vec<[u8; 8]>,
    native_code: Vec<u8>,
    findings: OnceCell<BTreeSet<String>>,
}

struct Functions(Vec<Function>);

impl Functions {
    fn of_program(ebpf: &mut Ebpf, type_names: &[String], program: &str) -> Self {
        lb_bench::datapath::load(ebpf, program).unwrap();
        let fd = ebpf.program(program).unwrap().fd().unwrap();
        let functions = translated_functions(fd.as_fd()).unwrap().into_iter();
        let functions = functions.map(|function| {
            // The type parameters follow an encoded `<`.
            let name = type_names[function.type_id as usize].split("_3C_").next();
            Function {
                name: name.unwrap().to_owned(),
                code: function.code,
                native_code: function.native_code,
                findings: OnceCell::new(),
            }
        });
        let functions = Self(functions.collect());
        if cfg!(target_arch = "aarch64") {
            functions.assert_jit_keeps_the_order();
        }
        functions
    }

    fn named(&self, name: &str) -> Vec<&BTreeSet<String>> {
        let functions = self.0.iter().filter(|function| function.name == name);
        let found: Vec<_> = functions
            .map(|function| {
                function
                    .findings
                    .get_or_init(|| analysis::findings(&function.code))
            })
            .collect();
        assert!(!found.is_empty(), "no function {name}");
        found
    }

    /// Asserts that the machine code for arm64 has each dependency and each barrier, in the same
    /// order, and with one register of the CPU for each register of BPF.
    fn assert_jit_keeps_the_order(&self) {
        let mut registers = BTreeMap::new();
        for Function {
            name,
            code,
            native_code,
            ..
        } in &self.0
        {
            let (expected, found) = (jit::in_bpf(code), jit::in_arm64(native_code));
            assert_eq!(
                expected.len(),
                found.len(),
                "{name}: {expected:?}, {found:?}"
            );
            for pair in expected.into_iter().zip(found) {
                match pair {
                    (Operation::AndZero(bpf), Operation::AndZero(native)) => {
                        assert_eq!(*registers.entry(bpf).or_insert(native), native, "{name}");
                    }
                    (expected, found) => assert_eq!(expected, found, "{name}"),
                }
            }
        }
        assert!(!registers.is_empty(), "no dependency was compared");
    }

    /// Asserts that a function with this name has the finding.
    fn assert_one_has(&self, name: &str, finding: &str) {
        let found = self.named(name);
        let exists = found.iter().any(|findings| findings.contains(finding));
        assert!(exists, "{name}: no {finding:?} in {found:?}");
    }

    fn assert_none_has(&self, name: &str, finding: &str) {
        for found in self.named(name) {
            assert!(!found.contains(finding), "{name}: {finding}");
        }
    }

    /// Asserts that each function with this name has a finding that begins with `start`.
    fn assert_each_has(&self, name: &str, start: &str) {
        for found in self.named(name) {
            let exists = found.iter().any(|finding| finding.starts_with(start));
            assert!(exists, "{name}: no {start:?} in {found:?}");
        }
    }
}

fn open(object: &[u8]) -> (Ebpf, Vec<String>) {
    let mut loader = EbpfLoader::new();
    loader.override_global("HAS_PEER", &1_u8, true);
    (loader.load(object).unwrap(), names::type_names(object))
}

/// Checks the lookups and the changes of FLOWS and PENDING.
fn check_tables<A>(functions: &Functions, family: &str) {
    let (key, state) = (
        offset_of!(FlowBucket<A>, key),
        offset_of!(FlowBucket<A>, state),
    );
    let generation = offset_of!(FlowBucket<A>, value) + offset_of!(Flow<A>, generation);
    let flows = |offset: usize| format!("FLOW_LINES_{family}+{offset}");
    let pending = |offset: usize| format!("PEND_LINES_{family}+{offset}");
    let check_lookup = |name, at: &dyn Fn(usize) -> String| {
        for word in (key..state).step_by(size_of::<u64>()) {
            functions.assert_one_has(name, &format!("read {} after {}", at(word), at(0)));
            functions.assert_one_has(name, &format!("read {} after {}", at(state), at(word)));
        }
        // A lookup has several copies of the code, and each must be ordered.
        for offset in key..=state {
            functions.assert_none_has(name, &format!("read {} unordered", at(offset)));
        }
    };
    check_lookup("fast_path_or_parse", &flows);
    let value = format!("read {} after {}", flows(generation), flows(state));
    functions.assert_one_has("fast_path_or_parse", &value);
    let tables: [(&dyn Fn(usize) -> String, _); 3] = [
        (&flows, "continue_handshake"),
        (&flows, "complete_handshake"),
        (&pending, "open"),
    ];
    for (at, inserter) in tables {
        check_lookup("find", at);
        functions.assert_one_has("find", &format!("return after {}", at(state)));
        functions.assert_none_has("find", &format!("nothing after {}", at(state)));
        functions.assert_one_has(inserter, &format!("publish {}", at(state)));
        for name in [inserter, "reserve", "remove"] {
            functions.assert_one_has(name, &format!("publish {}", at(0)));
        }
    }
}

fn target_after_generation<A>(family: &str) -> String {
    let accepts = offset_of!(Target<A>, accepts_connections);
    format!("read TARGETS_{family}+{accepts} after GENERATIONS+0")
}

mod endurance {
    use super::*;

    #[test]
    fn the_programs_for_weak_memory_keep_their_order() {
        privileged!();
        let (mut ebpf, type_names) = open(lb_weak_object::LB);
        let target_v4 = target_after_generation::<Ipv4>("V4");
        let target_v6 = target_after_generation::<Ipv6>("V6");
        for program in ["lb", "lb_tc"] {
            let functions = Functions::of_program(&mut ebpf, &type_names, program);
            check_tables::<Ipv4>(&functions, "V4");
            check_tables::<Ipv6>(&functions, "V6");
            for name in ["admit", "admit_delivered", "free_target"] {
                functions.assert_one_has(name, &target_v4);
                functions.assert_one_has(name, &target_v6);
            }
            for (name, start) in [
                ("open", "read SLOTS+0 after"),
                ("open_direct", "read SLOTS+0 after"),
                ("admit", "barrier"),
                ("continue_handshake", "barrier"),
                ("check_established", "barrier"),
                ("insert_header", "barrier"),
                ("report_to_queue", "barrier"),
                ("report_to_queue", "publish"),
            ] {
                functions.assert_each_has(name, start);
            }
        }
        for (program, function, finding) in [
            ("lb_connect4", "steer_connect", &target_v4),
            ("lb_connect6", "steer_connect", &target_v6),
            ("lb_proxy", "lb_proxy", &target_v4),
        ] {
            let functions = Functions::of_program(&mut ebpf, &type_names, program);
            functions.assert_one_has(function, finding);
        }
    }

    #[test]
    fn only_the_program_for_x86_64_has_no_instructions_for_the_order() {
        privileged!();
        let (mut ebpf, type_names) = open(lb_object::LB);
        let functions = Functions::of_program(&mut ebpf, &type_names, "lb");
        for name in ["fast_path_or_parse", "find", "remove", "admit"] {
            let mut findings = functions.named(name).into_iter().flatten();
            let has_none =
                findings.all(|found| found.ends_with("unordered") || found.starts_with("nothing"));
            assert_eq!(has_none, cfg!(target_arch = "x86_64"), "{name}");
        }
    }
}
