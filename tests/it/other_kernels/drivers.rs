//! The suite `drivers`: runs [`cards`](super::cards) in a virtual machine for each kind of card.

use std::env;

use lb_tests::machine::Machine;

use super::cards::SWITCH_CARD;

fn run(cards: &[&'static str], test: &str) {
    let machine = match Machine::with_cards(&[&[SWITCH_CARD], cards].concat()) {
        Ok(machine) => machine,
        Err(error) => {
            let in_ci = env::var_os("CI").is_some();
            assert!(!in_ci, "this test must not be skipped in CI: {error:#}");
            return eprintln!("SKIPPED: {error:#}");
        }
    };
    let test = format!("other_kernels::cards::{test}");
    let arguments = ["--exact", &test, "--include-ignored", "--nocapture"].map(str::to_owned);
    let mut has_passed = false;
    let status = machine.run(&env::current_exe().unwrap(), &arguments, |line| {
        println!("{line}");
        has_passed |= line.contains("ok. 1 passed");
    });
    assert_eq!((status.unwrap(), has_passed), (0, true));
}

#[test]
fn native_xdp_on_igb() {
    run(&["igb"], "native_xdp");
}

#[test]
fn native_xdp_on_vmxnet3() {
    run(&["vmxnet3"], "native_xdp");
}

#[test]
fn lro_on_vmxnet3() {
    run(&["vmxnet3"], "lro");
}

#[test]
fn native_xdp_on_virtio() {
    run(&["virtio-net-pci"], "native_xdp");
}

#[test]
fn tc_on_the_usual_bonds() {
    run(
        &["virtio-net-pci", "virtio-net-pci"],
        "tc_on_the_usual_bonds",
    );
}

#[test]
fn tc_on_a_bond_with_a_vlan() {
    run(&["igb", "virtio-net-pci"], "tc_on_a_bond_with_a_vlan");
}
