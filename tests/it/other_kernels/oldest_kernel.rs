//! Runs tests on the oldest supported kernel, in a virtual machine. `cargo xtask test kernels`
//! covers all kernels and hooks.

use std::env;

use lb_tests::machine::Machine;
use lb_tests::privilege::has_requirements;

#[test]
fn the_agent_works_on_the_oldest_supported_kernel() {
    let machine = match Machine::with_oldest_kernel() {
        Ok(machine) => machine,
        Err(error) => {
            let in_ci = env::var_os("CI").is_some();
            assert!(!in_ci, "this test must not be skipped in CI: {error:#}");
            eprintln!("SKIPPED: {error:#}");
            return;
        }
    };
    if !has_requirements(&["xdpdump"]) {
        return;
    }
    let arguments = [
        "--exact",
        "forwarding::big_tcp::variants::big_ipv6_packets_are_forwarded",
        "other_kernels::capture::xdpdump_shows_what_happens_to_packets",
        "other_kernels::life_cycle::variants::xdp_native",
        "other_kernels::neighbours::programs_of_the_host_reach_the_services_and_containers_are_not_affected",
        "--include-ignored",
        "--test-threads=1",
        "--nocapture",
    ];
    let arguments = arguments.map(str::to_owned);
    let mut passed = 0;
    let status = machine.run(&env::current_exe().unwrap(), &arguments, |line| {
        println!("{line}");
        passed += usize::from(line.ends_with("... ok") || line == "ok");
    });
    assert_eq!(status.unwrap(), 0);
    assert_eq!(passed, 4);
}
