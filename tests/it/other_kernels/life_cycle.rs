//! An agent's complete life cycle, once per hook: the minimum that must work on every kernel.
//! `cargo xtask test kernels` also runs this on other kernels.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr};

use aya::programs::loaded_programs;
use lb_tests::balancer::{Balancer, Hook, Status};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::Server;
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, NIC, Spec};
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::wait::wait_until;

use crate::fixture::{Echo, WAIT_TIMEOUT, nic};

fn run_life_cycle(hook: Hook, mode: &str) {
    let lab = Lab::new(&hook.adapt_spec(Spec::for_test(1))).unwrap();
    let (host, address): (_, fn(Family) -> IpAddr) = match mode {
        "local" => (lab.balancer(), Family::balancer),
        _ => (lab.node(1), |family| family.node(1)),
    };
    let servers = Family::BOTH.map(|family| SocketAddr::new(address(family), API_PORT));
    let _servers = servers.map(|server| Server::echo(host, server).unwrap());
    let toml = configuration(hook, mode, servers);
    let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
    let connect = || {
        Family::BOTH.map(|family| {
            let from = SocketAddr::new(family.unspecified(), 0);
            let connection = lab.client().enter(|| Echo::connect(from, family.write()));
            connection.unwrap()
        })
    };

    print_step("starts");
    start(&mut balancer);
    print_step("serves");
    let mut early_connections = connect();
    ping(&mut early_connections);

    print_step("predicts the result of a connection");
    for (family, service) in Family::BOTH.into_iter().zip(["four", "six"]) {
        let client = family.client(1).to_string();
        let traced = balancer.trace(&client, service).unwrap();
        assert_eq!(traced.outcome, "served", "{traced:?}");
    }

    print_step("connections continue when the agent is killed");
    balancer.kill().unwrap();
    let mut late_connections = connect();
    ping(&mut early_connections);
    ping(&mut late_connections);

    print_step("the next agent adopts the connections");
    start(&mut balancer);
    balancer.expect_log("adopted=true");
    ping(&mut early_connections);
    ping(&mut late_connections);
    assert_eq!(balancer.flows().unwrap().total, 4);

    print_step("removes closed connections");
    drop(late_connections);
    let removed = wait_until(WAIT_TIMEOUT, || balancer.flows().unwrap().total == 2);
    assert!(removed, "{:?}", balancer.flows());

    print_step("resets idle connections of a server in maintenance");
    for server_name in ["four/server", "six/server"] {
        balancer
            .lb(&["set", server_name, "state", "maint"])
            .unwrap();
    }
    for connection in &early_connections {
        let is_reset = || match connection.stream().read(&mut [0]) {
            Ok(bytes) => panic!("{bytes} unexpected bytes"),
            Err(error) => Failure::from(error) == Failure::Reset,
        };
        assert!(wait_until(WAIT_TIMEOUT, is_reset));
    }

    print_step("leaves nothing behind");
    let programs = programs_of(&balancer);
    assert!(!programs.is_empty());
    assert!(balancer.terminate().unwrap().success());
    let unloaded = wait_until(WAIT_TIMEOUT, || {
        let mut loaded = loaded_programs().flatten();
        !loaded.any(|program| programs.contains(&program.id()))
    });
    assert!(unloaded, "one of the programs {programs:?} is still loaded");
    let addresses = nic(&lab, "ip", &["address", "show", "dev"]);
    for vip in Family::BOTH.map(|family| family.vip().to_string()) {
        assert!(!addresses.contains(&vip), "{addresses}");
    }
}

/// Prints the next step. The table of `cargo xtask test kernels` shows the last step of a failed
/// test.
fn print_step(what: &str) {
    println!("step: {what}");
}

fn ping(connections: &mut [Echo; 2]) {
    for connection in connections {
        connection.ping().unwrap();
    }
}

/// Starts the agent and waits until both services have their server.
fn start(balancer: &mut Balancer) {
    balancer.start_process().unwrap();
    let serving = |status: &Status| {
        let mut services = ["four", "six"].iter();
        services.all(|service| status.targets(service) == ["server"])
    };
    let what = "waiting for both services";
    balancer
        .wait_for_status(what, WAIT_TIMEOUT, serving)
        .unwrap();
}

/// Returns the ids of the BPF programs that the agent has open.
pub fn programs_of(balancer: &Balancer) -> BTreeSet<u32> {
    let files = format!("/proc/{}/fdinfo", balancer.pid().unwrap());
    let files = fs::read_dir(files).unwrap().flatten();
    let contents = files.filter_map(|file| fs::read_to_string(file.path()).ok());
    let id = |line: &str| line.strip_prefix("prog_id:")?.trim().parse().ok();
    contents
        .flat_map(|text| text.lines().filter_map(id).collect::<Vec<u32>>())
        .collect()
}

fn configuration(hook: Hook, mode: &str, servers: [SocketAddr; 2]) -> String {
    let hook = hook.name();
    let [ipv4_server, ipv6_server] = servers;
    let [vip4, vip6] = Family::BOTH.map(Family::write);
    // An emulated machine answers slowly.
    let check = r#"{ type = "tcp", interval = "1s", timeout = "1s", rise = 1, fall = 10 }"#;
    format!(
        r#"interface = "{NIC}"
hook = "{hook}"
[timeouts]
fin = "1s"
[pool.four]
check = {check}
server = [{{ name = "server", address = "{ipv4_server}" }}]
[pool.six]
check = {check}
server = [{{ name = "server", address = "{ipv6_server}" }}]
[service.four]
listen = "{vip4}"
pool = "four"
route = "any"
mode = "{mode}"
[service.six]
listen = "{vip6}"
pool = "six"
route = "any"
mode = "{mode}"
"#
    )
}

mod variants {
    use super::*;

    #[test]
    fn xdp_native() {
        privileged!();
        run_life_cycle(Hook::Native, "nat");
    }

    #[test]
    fn xdp_generic() {
        privileged!();
        run_life_cycle(Hook::Generic, "nat");
    }

    #[test]
    fn tc() {
        privileged!();
        run_life_cycle(Hook::Tc, "nat");
    }

    #[test]
    fn local() {
        privileged!();
        run_life_cycle(Hook::Native, "local");
    }
}
