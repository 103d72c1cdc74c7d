//! Tests capturing packets with xdpdump, as the manual describes it.

use std::process::Command;

use lb_tests::balancer::Hook;
use lb_tests::lab::NIC;
use lb_tests::machine::Machine;
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::{Site, WAIT_TIMEOUT};

#[test]
#[ignore = "not every machine allows tracing programs: `oldest-kernel` runs this in a VM"]
fn xdpdump_shows_what_happens_to_packets() {
    privileged!();
    assert!(Machine::is_inside(), "only in a virtual machine");
    let site = Site::builder().hook(Hook::Generic).start();
    let mut xdpdump = Command::new("xdpdump");
    xdpdump.args(["-i", NIC, "--rx-capture", "entry,exit"]);
    let log = site.lab.run_directory().join("xdpdump.log");
    let xdpdump = site.lab.balancer().spawn(xdpdump, &log).unwrap();
    let expect_output = |text: &str| {
        let printed = wait_until(WAIT_TIMEOUT, || xdpdump.output().contains(text));
        assert!(printed, "no {text:?} in:\n{}", xdpdump.output());
    };
    expect_output("listening on");
    site.connect().unwrap().ping().unwrap();
    expect_output("lb()@exit[TX]");
}
