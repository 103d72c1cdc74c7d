//! Tests containers whose sockets the agent cannot reset, as under `lb.service`.

use lb_tests::lab::firewall;

use super::*;

#[test]
fn a_container_uses_the_proxy_and_follows_the_leader() {
    privileged!(LocalClients);
    for family in Family::BOTH {
        let mut site = site_as_service(family, "");
        let sessions = site.sessions(family.write());
        // The client in the host's own namespace stays direct.
        site.wait_for_proxied(1);
        site.set_role(1, ReportedRole::replica(2));
        site.set_role(2, ReportedRole::leader(2));
        expect_reset(sessions);
        site.wait_for_writer(Some(2));
        let answer = site.lab.client().enter(|| request_node_id(family.write()));
        assert_eq!(answer, Ok(2));
    }
}

#[test]
fn after_a_crash_of_the_agent_a_container_is_refused() {
    privileged!(LocalClients);
    let mut site = site_as_service(Family::V4, "local_clients = \"proxy\"");
    site.balancer.kill().unwrap();
    let [host, container] = site.namespaces().map(Namespace::clone);
    // The hook has then stopped sending clients to the proxy.
    let is_direct = || host.enter(|| request_node_id(WRITE)) == Ok(1);
    assert!(wait_until(WAIT_TIMEOUT, is_direct));
    let request = || container.enter(|| request_node_id(WRITE));
    assert_eq!(request(), Err(Failure::Refused));
    site.balancer.start_process().unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || request() == Ok(1)));
}

#[test]
fn the_status_names_a_container_that_the_firewall_blocks() {
    privileged!(LocalClients);
    let site = site_as_service(Family::V4, "");
    let (container, address) = (site.lab.client(), Family::V4.client(1));
    let rules = format!(
        "table inet ban {{ chain input {{ type filter hook input priority -1; \
         ip saddr {address} tcp flags syn reject with tcp reset; }}; }}"
    );
    firewall::load(site.lab.balancer(), &rules).unwrap();
    let answer = container.enter(|| request_node_id(WRITE));
    assert_eq!(answer, Err(Failure::Refused));
    let message = format!("container at {address} to {WRITE} has not reached the proxy");
    site.balancer.expect_log(&message);
    assert!(site.lb_output(&["status"]).contains(&message));
}
