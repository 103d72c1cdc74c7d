//! The pins of a running agent are removed. Connections are not affected, and the agent pins
//! everything again.

use std::collections::BTreeMap;
use std::fs;

use lb_tests::balancer::Hook;
use lb_tests::lab::{Spec, address};
use lb_tests::privileged;
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::wait::wait_until;
use rustix::mount::{UnmountFlags, unmount};

use crate::fixture::{Site, WAIT_TIMEOUT, spec_for};

#[test]
fn removed_pins_are_restored() {
    privileged!();
    for hook in [Hook::Native, Hook::Tc] {
        check_restore(&spec_for(hook), hook, |site| {
            fs::remove_dir_all(site.balancer.pins().unwrap()).unwrap();
        });
    }
}

#[test]
fn an_unmounted_bpffs_is_restored() {
    privileged!();
    let spec = spec_for(Hook::Native).agent_as_root("a mount needs CAP_SYS_ADMIN");
    check_restore(&spec, Hook::Native, |site| {
        unmount(site.lab.bpffs(), UnmountFlags::DETACH).unwrap();
    });
}

fn check_restore(spec: &Spec, hook: Hook, remove_pins: impl Fn(&Site)) {
    let mut site = Site::builder().spec(spec.clone()).hook(hook).start();
    let mut idle = site.connect().unwrap();
    let pins = site.balancer.pins().unwrap();
    let names = || {
        let entries = fs::read_dir(&pins).into_iter().flatten().flatten();
        let mut names: Vec<_> = entries.map(|entry| entry.file_name()).collect();
        names.sort();
        names
    };
    let before = names();
    let steady = SteadyLoad::start(site.client(), address::READ, 2);
    assert!(steady.wait_for_more(20, WAIT_TIMEOUT));
    remove_pins(&site);
    assert!(
        wait_until(WAIT_TIMEOUT, || names() == before),
        "{:?}",
        names()
    );
    assert!(steady.wait_for_more(20, WAIT_TIMEOUT));
    idle.ping().unwrap();

    site.balancer.kill().unwrap();
    assert!(steady.wait_for_more(20, WAIT_TIMEOUT));
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    site.balancer.expect_log("adopted=true");
    idle.ping().unwrap();
    assert_eq!(steady.stop().failures, BTreeMap::new());
    assert!(site.balancer.terminate().unwrap().success());
    assert!(!pins.exists());
}
