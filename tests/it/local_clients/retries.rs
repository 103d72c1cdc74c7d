//! Tests `local_clients = "proxy"`: local clients connect to the proxy, which can try another server.

use lb_tests::lab::{ThreadCgroup, firewall};

use super::waiting::{expect_answer, send_request};
use super::*;
use crate::queue::QUEUE;

const THROUGH_PROXY: &str = "local_clients = \"proxy\"";

#[test]
fn a_client_of_a_leader_without_power_reaches_the_next_leader() {
    privileged!(LocalClients);
    for family in Family::BOTH {
        let mut site = site_as_service(family, &format!("{THROUGH_PROXY}\n{QUEUE}"));
        site.wait_for_queue();
        ip(site.lab.switch(), "link set n1 down");
        let clients = site.namespaces();
        let clients = clients.map(|namespace| send_request(namespace, family.write()));
        site.set_role(2, ReportedRole::leader(2));
        for mut client in clients {
            expect_answer(&mut client, 2);
            assert_eq!(client.peer_address().unwrap(), family.write());
        }
    }
}

#[test]
fn with_an_interface_clients_use_the_proxy_by_default() {
    privileged!(LocalClients);
    let cgroup = ThreadCgroup::new().unwrap();
    let mut site = Site::start(|it| it.top = format!("cgroup = {:?}", cgroup.path()));
    let mut client = cgroup.enter(|| send_request(site.lab.balancer(), WRITE));
    expect_answer(&mut client, 1);
    site.wait_for_proxied(1);
}

#[test]
fn only_this_service_uses_the_proxy_and_only_while_an_agent_runs() {
    privileged!(LocalClients);
    let mut site = site(Family::V4, THROUGH_PROXY);
    let mut readers = site.sessions(READ.into());
    let mut writers = site.sessions(WRITE.into());
    site.wait_for_proxied(writers.len() as u64);
    site.balancer.kill().unwrap();
    for writer in &mut writers {
        writer.request("GET", "/whoami", None).unwrap_err();
    }
    for reader in &mut readers {
        reader.request("GET", "/whoami", None).unwrap();
    }
    let request = || site.lab.balancer().enter(|| request_node_id(WRITE));
    assert!(wait_until(WAIT_TIMEOUT, || request() == Ok(1)));
}

#[test]
fn without_a_server_and_a_queue_connect_fails() {
    privileged!(LocalClients);
    for family in Family::BOTH {
        let mut site = site_as_service(family, THROUGH_PROXY);
        site.depose(2);
        for namespace in site.namespaces() {
            let error = namespace.enter(|| TcpStream::connect(family.write()));
            assert_eq!(error.unwrap_err().kind(), ErrorKind::ConnectionRefused);
        }
        site.lb_output(&["pause", WRITE_SERVICE, "--timeout", "1m"]);
        let mut client = send_request(site.lab.balancer(), family.write());
        site.set_role(2, ReportedRole::leader(2));
        site.lb_output(&["resume", WRITE_SERVICE]);
        expect_answer(&mut client, 2);
    }
}

mod variants {
    use std::process::Command;

    use lb_tests::privilege::has_requirements;

    use super::*;

    #[test]
    fn a_socket_that_is_bound_to_a_device_is_served() {
        privileged!(LocalClients);
        if !has_requirements(&["curl"]) {
            return;
        }
        for family in Family::BOTH {
            let site = site_as_service(family, THROUGH_PROXY);
            let [host, container] = site.namespaces();
            for (namespace, device) in [(host, "if!eth0"), (host, "if!lo"), (container, "if!eth0")]
            {
                let url = format!("http://{}/whoami", family.write());
                let mut curl = Command::new("curl");
                curl.args(["-sSf", "--max-time", "30", "--interface", device, &url]);
                let output = namespace.output(&mut curl).unwrap();
                assert!(output.status.success(), "{device}: {output:?}");
            }
        }
    }

    #[test]
    fn a_service_of_the_proxy_is_not_ready_without_its_address() {
        privileged!(LocalClients);
        let site = site_as_service(Family::V4, "mode = \"http\"");
        let problem = format!("does not have the address {}", WRITE.ip());
        let error = site.balancer.lb(&["ready"]).unwrap_err().to_string();
        assert!(error.contains(&problem), "{error}");
        let host = site.lab.balancer();
        ip(host, &format!("address add {}/32 dev lo", WRITE.ip()));
        assert!(wait_until(WAIT_TIMEOUT, || site
            .balancer
            .lb(&["ready"])
            .is_ok()));
        expect_answer(&mut send_request(host, WRITE), 1);
    }

    #[test]
    fn clients_connect_directly_while_the_firewall_blocks_the_proxy() {
        privileged!(LocalClients);
        let note = "firewall blocks connections to 127.0.0.1";
        let mut site = site_as_service(Family::V4, THROUGH_PROXY);
        let host = site.lab.balancer().clone();
        let rules = "table inet ban { chain input { type filter hook input priority -1; \
                 iif lo tcp flags syn drop; }; }";
        firewall::load(&host, rules).unwrap();
        let has_note = |site: &Site| site.lb_output(&["status"]).contains(note);
        assert!(wait_until(WAIT_TIMEOUT, || has_note(&site)));
        expect_answer(&mut send_request(&host, WRITE), 1);

        // After an upgrade, the first client must not time out, either.
        site.balancer.kill().unwrap();
        site.balancer.start_process().unwrap();
        site.wait_for_writer(Some(1));
        expect_answer(&mut send_request(&host, WRITE), 1);
        assert!(wait_until(WAIT_TIMEOUT, || has_note(&site)));

        firewall::load(&host, "delete table inet ban").unwrap();
        assert!(wait_until(WAIT_TIMEOUT, || !has_note(&site)));
        let mut client = send_request(&host, WRITE);
        expect_answer(&mut client, 1);
        site.wait_for_proxied(1);
    }
}
