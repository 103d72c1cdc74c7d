//! Tests the RSTs that the balancer sends: for rejected connections, and for idle and busy
//! connections to a previous leader. Each hook sends them in a different way, and endpoints that
//! verify checksums must accept them.

use std::io::{Read as _, Write as _};
use std::thread;

use lb_tests::balancer::Hook;
use lb_tests::fake::ReportedRole;
use lb_tests::lab::Spec;
use lb_tests::lab::address::Family;
use lb_tests::privileged;
use lb_tests::traffic::Failure;

use crate::fixture::{Site, for_each_hook_and_family, spec_for};

#[test]
fn clients_accept_the_balancers_resets_with_every_hook() {
    privileged!();
    for_each_hook_and_family(|hook, family, what| {
        for spec in [spec_for(hook), spec_for(hook).checksums_verified()] {
            check_resets(&spec, hook, family, what);
        }
    });
}

fn check_resets(spec: &Spec, hook: Hook, family: Family, what: &str) {
    let site = Site::builder()
        .spec(spec.clone())
        .hook(hook)
        .family(family)
        .start_with(|configuration| {
            configuration.write_service = "max_connections = 2".to_owned();
        });
    let (mut idle, mut busy) = (site.connect().unwrap(), site.connect().unwrap());
    for echo in [&mut idle, &mut busy] {
        echo.ping().unwrap();
    }
    assert_eq!(site.connect().unwrap_err(), Failure::Refused, "{what}");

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
        assert_eq!(Failure::from(read_error), Failure::Reset, "{what}");
        assert_eq!(writer.join().unwrap(), Failure::Reset, "{what}");
    });
    let stats = site.balancer.stats().unwrap();
    assert_eq!(stats.packets("service_full"), 1, "{what}");
    assert!(
        stats.packets("cut_off") + stats.packets("stray_reset") >= 2,
        "{what}"
    );
}
