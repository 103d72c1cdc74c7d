//! Tests that all programs pass the verifier, and limits the number of verified instructions.

use aya::programs::{Program, Xdp};
use aya::util::KernelVersion;
use aya::{EbpfLoader, VerifierLogLevel};
use lb_bench::datapath::verified_instructions;
use lb_common::packet::nat::PartialChecksum;
use lb_tests::privileged;
use lb_tests::rows::kernel::Kernel;

/// Returns the limit for verified instructions. It is much lower than the verifier's one million,
/// because verification delays the agent's start. Linux 6, including 6.18, verifies several times as
/// many instructions of the same program as Linux 7.3.
fn verified_max() -> u32 {
    match KernelVersion::current().unwrap() >= KernelVersion::new(7, 0, 0) {
        true => 100_000,
        false => 200_000,
    }
}

/// Prints the size of the program and returns its number of verified instructions.
fn describe(program: &Xdp, partial: PartialChecksum) -> u32 {
    let info = program
        .info()
        .expect("the kernel has information on the program");
    let verified = info
        .verified_instruction_count()
        .expect("the kernel reports the number of verified instructions");
    let size = info.size_translated().unwrap_or_default();
    println!("{partial:?}: {verified} verified instructions, {size} bytes of BPF instructions");
    assert_eq!(info.name_as_str(), Some("lb"));
    verified
}

#[test]
fn the_program_passes_the_verifier_in_both_modes() {
    privileged!();
    for partial in [PartialChecksum::Finish, PartialChecksum::Keep] {
        let mut kernel = Kernel::load(partial).expect("the program loads");
        let program = kernel.program().expect("the program loads");
        assert!(describe(program, partial) < verified_max());
    }
}

#[test]
fn every_program_passes_the_verifier_far_below_its_limit() {
    privileged!();
    check_every_program(lb_object::LB);
}

/// The tests of tunnels need one of these programs, and the suite `kernels` does not run those tests.
#[test]
fn every_program_of_the_lab_passes_the_verifier() {
    privileged!();
    let mut ebpf = EbpfLoader::new().load(lb_object::LAB).unwrap();
    for (name, program) in ebpf.programs_mut() {
        match program {
            Program::Xdp(program) => program.load().expect(name),
            Program::SchedClassifier(program) => program.load().expect(name),
            _ => unreachable!("{name} processes packets"),
        }
    }
}

/// The kernel counts each map that the code refers to, even if the settings make that code dead.
#[test]
fn each_program_leaves_ten_of_the_kernels_64_maps_free() {
    privileged!();
    let mut ebpf = EbpfLoader::new()
        .verifier_log_level(VerifierLogLevel::STATS)
        .load(lb_object::LB)
        .unwrap();
    for name in ["lb", "lb_tc", "lb_egress"] {
        let program = ebpf.program_mut(name).unwrap();
        match program {
            Program::Xdp(program) => program.load().unwrap(),
            Program::SchedClassifier(program) => program.load().unwrap(),
            _ => unreachable!("{name} processes packets"),
        }
        let maps = program.info().unwrap().map_ids().unwrap().unwrap().len();
        assert!(maps <= 54, "{name} refers to {maps} maps");
    }
}

fn check_every_program(object: &[u8]) {
    let programs = verified_instructions(object).expect("the programs load");
    let names: Vec<&str> = programs.iter().map(|(name, _)| name.as_str()).collect();
    let mut expected_names = vec![
        "lb",
        "lb_clock",
        "lb_closed",
        "lb_closed_port",
        "lb_connect4",
        "lb_connect6",
        "lb_egress",
        "lb_ended",
        "lb_listener",
        "lb_lookup",
        "lb_peer4",
        "lb_peer6",
        "lb_proxy",
        "lb_reap_v4",
        "lb_reap_v6",
        "lb_release",
        "lb_replicate_v4",
        "lb_replicate_v6",
        "lb_reserve_v4",
        "lb_reserve_v6",
        "lb_tc",
        "lb_trace_v4",
        "lb_trace_v6",
        "lb_unserved",
    ];
    // Local clients need Linux 5.18.
    if !names.contains(&"lb_connect4") {
        assert!(KernelVersion::current().unwrap() < KernelVersion::new(5, 18, 0));
        expected_names.retain(|name| !name.starts_with("lb_connect"));
    }
    assert_eq!(names, expected_names);
    for (name, instructions) in &programs {
        println!("{name}: {instructions} verified instructions");
    }
    for (name, instructions) in programs {
        assert!(instructions < verified_max(), "{name}: {instructions}");
    }
}

/// Compiling the programs for weak memory takes a minute.
mod endurance {
    use super::*;

    #[test]
    fn every_program_for_weak_memory_passes_the_verifier_far_below_its_limit() {
        privileged!();
        check_every_program(lb_weak_object::LB);
    }
}
