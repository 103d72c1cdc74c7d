//! Tests `mode = "proxy"` beside services of the kernel, and changes between the two data paths.

use std::io::Read as _;

use lb_tests::balancer::{DataPath, READ_SERVICE, WRITE_SERVICE};
use lb_tests::fake::ReportedRole;
use lb_tests::lab::address::Family;
use lb_tests::privileged;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::traffic::{Failure, bulk};

use super::PROXY_MODE;
use crate::fixture::{Echo, Site};

/// Opens a connection to the write service, and waits until it has reached a server.
fn open(site: &Site) -> Echo {
    let mut echo = site.connect().unwrap();
    echo.ping().unwrap();
    echo
}

/// Makes node 2 the leader. Checks that the idle `connections` are reset, and that new connections
/// reach node 2.
fn change_leader(site: &mut Site, connections: &[Echo]) {
    site.set_role(1, ReportedRole::replica(2));
    site.set_role(2, ReportedRole::leader(2));
    for connection in connections {
        let read = connection.stream().read(&mut [0]);
        assert_eq!(read.map_err(Failure::from), Err(Failure::Reset));
    }
    site.wait_for_writer(Some(2));
    let service = site.family().write();
    assert_eq!(site.client().enter(|| request_node_id(service)), Ok(2));
}

#[test]
fn a_proxied_service_shares_its_vip_and_its_pool_with_a_service_of_the_kernel() {
    privileged!();
    const BYTES: u64 = 1 << 20;
    for family in Family::BOTH {
        let mut site = Site::builder()
            .family(family)
            .start_with(|configuration| configuration.write_service = PROXY_MODE.to_owned());
        let (writer, mut reader) = (open(&site), site.open_read().unwrap());
        site.wait_for_proxied(1);
        let flows = site.balancer.flows().unwrap().flows;
        let mut listed: Vec<_> = flows
            .iter()
            .map(|flow| (flow.service.as_str(), flow.client.clone()))
            .collect();
        listed.sort();
        assert_eq!(
            listed,
            [
                (READ_SERVICE, reader.client()),
                (WRITE_SERVICE, writer.client())
            ]
        );
        let trace = site
            .balancer
            .trace(&family.client(1).to_string(), WRITE_SERVICE);
        assert_eq!(trace.unwrap().server.unwrap().name, "n1");

        bulk::echo(site.lab.nat_client(), family.write(), BYTES as usize, 1).unwrap();
        site.wait_for_stats("the bytes of the transfer", |stats| {
            let mut targets = stats.targets.iter();
            targets.any(|target| {
                target.service == WRITE_SERVICE && target.bytes_in.min(target.bytes_out) >= BYTES
            })
        });
        let stats = site.balancer.stats().unwrap();
        let connections = [WRITE_SERVICE, READ_SERVICE].map(|name| stats.service(name).connections);
        assert_eq!(connections, [2, 1]);

        change_leader(&mut site, &[writer]);
        site.wait_for_proxied(0);
        reader.ping().unwrap();
    }
}

#[test]
fn a_reload_changes_the_mode_of_new_connections() {
    privileged!();
    let mut site = Site::start(|_| {});
    let reload = |site: &mut Site, mode: &str| {
        mode.clone_into(&mut site.configuration.write_service);
        site.balancer.write(&site.configuration).unwrap();
        site.balancer.reload().unwrap();
        open(site)
    };
    let mut in_kernel = open(&site);
    let mut proxied = reload(&mut site, PROXY_MODE);
    site.wait_for_proxied(1);
    in_kernel.ping().unwrap();

    // The kernel gets the packets of the service again, and leaves those of the proxy to the host.
    let mut in_kernel_again = reload(&mut site, "");
    proxied.ping().unwrap();
    in_kernel.ping().unwrap();

    let proxied_again = reload(&mut site, PROXY_MODE);
    in_kernel.ping().unwrap();
    in_kernel_again.ping().unwrap();
    // No connection to the old leader may survive, whichever mode it was opened in.
    change_leader(
        &mut site,
        &[in_kernel, in_kernel_again, proxied, proxied_again],
    );
    site.wait_for_proxied(0);
}

/// If the program of the first agent stayed attached, it would send writes to the old leader.
#[test]
fn an_agent_without_a_hook_replaces_the_data_path_of_the_previous_agent() {
    privileged!();
    let mut site = Site::builder().with_descriptor_store().start();
    assert!(site.balancer.terminate().unwrap().success());
    assert!(site.nic("ip", &["link", "show"]).contains("prog/xdp"));

    site.configuration.data_path = DataPath::Proxy;
    site.balancer.write(&site.configuration).unwrap();
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    assert!(!site.nic("ip", &["link", "show"]).contains("prog/xdp"));
    let connection = open(&site);
    site.wait_for_proxied(1);
    change_leader(&mut site, &[connection]);

    assert!(site.balancer.terminate().unwrap().success());
    site.configuration.data_path = DataPath::Kernel;
    site.balancer.write(&site.configuration).unwrap();
    site.balancer.start_process().unwrap();
    site.wait_for_writer(Some(2));
    // The proxy goes on until the agent knows that no rule of the host needs it.
    site.wait_for_status("the kernel path", |status| {
        status.services.iter().all(|service| service.mode == "nat")
    });
    let _connection = open(&site);
    site.wait_for_proxied(0);
}
