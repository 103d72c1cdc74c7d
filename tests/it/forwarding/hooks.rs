//! Runs all kinds of traffic with each hook, with complete and with partial checksums.

use std::collections::BTreeMap;

use lb_tests::balancer::{Balancer, Hook, READ_SERVICE};
use lb_tests::lab::Lab;
use lb_tests::lab::address::Family;
use lb_tests::privileged;
use lb_tests::traffic::bulk;
use lb_tests::traffic::connections::count_answers;
use lb_tests::wait::wait_until;

use crate::fixture::{Site, WAIT_TIMEOUT, patient_configuration, spec_for};

const READS: usize = 300;

#[test]
fn connections_and_transfers_work_with_every_hook() {
    privileged!();
    for hook in Hook::ALL {
        for family in Family::BOTH {
            for spec in [spec_for(hook), spec_for(hook).checksums_verified()] {
                let site = Site::builder().spec(spec).hook(hook).family(family).start();
                bulk::echo(site.client(), family.write(), 2_000_000, 3).unwrap();
                let answers = count_answers(site.client(), family.read(), READS, 2);
                let what = format!("{hook:?} {family:?}");
                assert_eq!(answers.failures, BTreeMap::new(), "{what}");
                let service = site.balancer.stats().unwrap().service(READ_SERVICE);
                assert_eq!(service.connections, READS as u64, "{what}");
                let mut open = site.connect().unwrap();
                open.ping().unwrap();
                open.abort();
            }
        }
    }
}

#[test]
fn auto_selects_tc_on_a_virtual_interface_and_logs_why() {
    privileged!();
    let lab = Lab::new(&spec_for(Hook::Tc)).unwrap();
    let toml = patient_configuration(&lab, Family::V4).to_toml();
    let toml = toml.replacen("\"xdp-native\"", "\"auto\"", 1);
    let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
    balancer.start_process().unwrap();
    let up = wait_until(WAIT_TIMEOUT, || balancer.output().contains("is attached"));
    let output = balancer.output();
    assert!(up, "{output}");
    assert!(output.contains("hook=tc"), "{output}");
    assert!(output.contains("virtual interface (veth)"), "{output}");
}
