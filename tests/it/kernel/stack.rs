//! Checks the stack usage of the kernel programs along their deepest call chains.

use lb_bench::stack::chains;

/// Limit of the verifier in bytes.
const STACK_MAX: usize = 512;

#[test]
fn the_programs_stay_within_the_stack_limit() {
    if lb_object::LB.is_empty() {
        return eprintln!("SKIPPED: this test requires the eBPF toolchain");
    }
    let chains = chains(lb_object::LB).expect("the object file can be read");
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
