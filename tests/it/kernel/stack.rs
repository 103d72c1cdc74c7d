//! Checks the stack usage of the kernel programs along their deepest call chains.

use lb_bench::stack::chains;

/// Limit of the verifier in bytes.
const STACK_MAX: usize = 512;

#[test]
fn the_programs_stay_within_the_stack_limit() {
    check_stack(lb_object::LB);
}

fn check_stack(object: &[u8]) {
    if object.is_empty() {
        assert!(std::env::var_os("CI").is_none(), "no kernel programs");
        return eprintln!("SKIPPED: this test requires the eBPF toolchain");
    }
    let chains = chains(object).expect("the object file can be read");
    assert!(
        chains
            .iter()
            .any(|chain| chain.program == "lb" && chain.calls.len() > 1)
    );
    for chain in chains {
        println!(
            "{}: {} bytes of stack: {}",
            chain.program,
            chain.depth,
            chain.calls.join(" > ")
        );
        assert!(chain.depth <= STACK_MAX, "{}", chain.program);
    }
}

/// Compiling the programs for weak memory takes a minute.
mod endurance {
    use super::*;

    #[test]
    fn the_programs_for_weak_memory_stay_within_the_stack_limit() {
        check_stack(lb_weak_object::LB);
    }
}
