//! Runs all kinds of traffic with each hook and address family, with complete and with partial
//! checksums. Each hook sends RSTs in another way, and ends that verify checksums must accept them.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::thread;

use lb_tests::balancer::{Balancer, Hook, READ_SERVICE};
use lb_tests::fake::ReportedRole;
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, Spec};
use lb_tests::privileged;
use lb_tests::traffic::connections::count_answers;
use lb_tests::traffic::{Failure, bulk};
use lb_tests::wait::wait_until;

use crate::fixture::{Site, WAIT_TIMEOUT, patient_configuration, spec_for, tcp_counter};

const TRANSFER_BYTES: usize = 5_000_000;
const READS: usize = 100;

#[test]
fn transfers_reads_and_resets_work_with_native_xdp() {
    check_hook(Hook::Native, Family::V6);
}

#[test]
fn transfers_reads_and_resets_work_with_generic_xdp() {
    check_hook(Hook::Generic, Family::V4);
}

#[test]
fn transfers_reads_and_resets_work_with_tc() {
    check_hook(Hook::Tc, Family::V4);
}

mod variants {
    use super::*;

    #[test]
    fn transfers_reads_and_resets_work_with_the_other_family() {
        check_hook(Hook::Native, Family::V4);
        check_hook(Hook::Generic, Family::V6);
        check_hook(Hook::Tc, Family::V6);
    }
}

fn check_hook(hook: Hook, family: Family) {
    privileged!();
    let spec = || Spec::for_test(3);
    for (checksums, spec) in [
        ("partial", spec()),
        ("complete", spec().checksums_verified()),
    ] {
        println!("{hook:?}, {family:?} with {checksums} checksums");
        let site = Site::builder()
            .spec(spec)
            .hook(hook)
            .family(family)
            .start_with(|configuration| {
                configuration.write_service = "max_connections = 2".to_owned();
            });
        check_transfer(&site);
        check_reads(&site);
        site.wait_until_all_closed();
        check_resets(&site);
    }
}

fn check_transfer(site: &Site) {
    bulk::echo(site.client(), site.family().write(), TRANSFER_BYTES, 5).unwrap();
    let ends = [site.client(), site.lab.node(1)];
    let wrong_checksums: u64 = ends
        .map(|end| tcp_counter(end, "Tcp:InCsumErrors").unwrap())
        .iter()
        .sum();
    // One in 65536 complete checksums looks like a partial checksum. Generic XDP cannot tell the
    // two apart, so the packet gets a wrong checksum. It is dropped and retransmitted with another
    // timestamp. A transfer has about 15000 packets for which this may happen.
    let tolerated = match site.configuration.hook {
        Hook::Native => 0,
        Hook::Generic | Hook::Tc => 4,
    };
    assert!(
        wrong_checksums <= tolerated,
        "the hosts received {wrong_checksums} wrong checksums"
    );
}

fn check_reads(site: &Site) {
    let answers = count_answers(site.client(), site.family().read(), READS, 2);
    assert_eq!(answers.failures, BTreeMap::new());
    assert_eq!(answers.by_node.keys().collect::<Vec<_>>(), [&2, &3]);
    let service = site.balancer.stats().unwrap().service(READ_SERVICE);
    assert_eq!(service.connections, READS as u64);
}

/// Checks the RSTs for a rejected connection, and for an idle and a busy connection to a previous
/// leader.
fn check_resets(site: &Site) {
    let (mut idle, mut busy) = (site.connect().unwrap(), site.connect().unwrap());
    for echo in [&mut idle, &mut busy] {
        echo.ping().unwrap();
    }
    assert_eq!(site.connect().unwrap_err(), Failure::Refused);

    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            // The data is not read back, so the server's window closes after some time.
            let data = [b'x'; 1 << 16];
            loop {
                if let Err(error) = busy.stream().write_all(&data) {
                    return Failure::from(error);
                }
            }
        });
        site.set_role(1, ReportedRole::replica(2));
        site.set_role(2, ReportedRole::leader(2));
        let read_error = idle.stream().read(&mut [0]).unwrap_err();
        assert_eq!(Failure::from(read_error), Failure::Reset);
        assert_eq!(writer.join().unwrap(), Failure::Reset);
    });
    assert_eq!(site.balancer.stats().unwrap().packets("service_full"), 1);
    // The ends answer the agent's probes after the RSTs that the clients have just seen.
    let are_answers_counted = wait_until(WAIT_TIMEOUT, || {
        let stats = site.balancer.stats().unwrap();
        stats.packets("cut_off") + stats.packets("stray_reset") >= 2
    });
    assert!(are_answers_counted, "{:?}", site.balancer.stats());
}

#[test]
fn auto_selects_tc_on_a_virtual_interface_and_logs_why() {
    privileged!();
    let lab = Lab::new(&spec_for(Hook::Tc)).unwrap();
    let toml = patient_configuration(&lab, Family::V4).to_toml();
    let toml = toml.replacen("\"xdp-native\"", "\"auto\"", 1);
    let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
    balancer.start_process().unwrap();
    let output = balancer.expect_log("is attached");
    assert!(output.contains("hook=tc"), "{output}");
    assert!(output.contains("virtual interface (veth)"), "{output}");
}
