//! Tests that no steered connection stays with its server unnoticed.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use lb_tests::binaries;
use lb_tests::lab::firewall;

use super::*;

const WARNING: &str = "Containers have direct connections from before";
const FAILURE: &str = "still use n1";
const SHORT_DRAIN: &str = "drain_timeout = \"1s\"";

/// Replaces an agent that runs as root by one without CAP_SYS_ADMIN. The direct connections of containers
/// are then out of its reach.
fn restrict(balancer: &mut Balancer) {
    let lb = binaries::find("lb").unwrap();
    let script = format!("#!/bin/sh\nexec setpriv --bounding-set=-sys_admin {lb:?} \"$@\"\n");
    let program = balancer.socket().with_file_name("restricted");
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    balancer.kill().unwrap();
    balancer.set_program(program);
    balancer.start_process().unwrap();
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
}

#[test]
fn a_drain_fails_as_long_as_a_container_keeps_its_connection() {
    privileged!(LocalClients);
    let mut site = site(Family::V4, SHORT_DRAIN);
    let sessions = site.sessions(WRITE.into());
    restrict(&mut site.balancer);
    let has_warning = || site.lb_output(&["status"]).contains(WARNING);
    assert!(wait_until(WAIT_TIMEOUT, has_warning));
    let mark = site.lab.run_directory().join("mark");
    let pause = || {
        let mut lb = Command::new(binaries::find("lb").unwrap());
        lb.args(["pause", WRITE_SERVICE, "--drain", "--socket"])
            .arg(site.balancer.socket());
        lb.args(["--", "touch"]).arg(&mark).output().unwrap()
    };
    let refused = pause();
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains(FAILURE),
        "{refused:?}"
    );
    assert_eq!((refused.status.code(), mark.exists()), (Some(1), false));
    assert!(site.lb_output(&["status"]).contains(FAILURE));
    assert_eq!(site.client().enter(|| request_node_id(WRITE)), Ok(1));
    let error = site.balancer.lb(&["drain", "kv/n1", "--wait"]).unwrap_err();
    assert!(error.to_string().contains(FAILURE), "{error}");
    site.lb_output(&["clear"]);

    drop(sessions);
    assert!(wait_until(WAIT_TIMEOUT, || !site
        .lb_output(&["status"])
        .contains(FAILURE)));
    // A connection in the host's own namespace is no obstacle.
    let _on_host = site
        .lab
        .balancer()
        .enter(|| TcpStream::connect(WRITE).unwrap());
    let done = pause();
    assert!(done.status.success() && mark.exists(), "{done:?}");
    assert!(wait_until(WAIT_TIMEOUT, || !has_warning()));
}

#[test]
fn a_server_that_is_down_ends_handshakes_and_keeps_sessions() {
    privileged!(LocalClients);
    let site = Site::builder()
        .local_clients_only()
        .start_with(|configuration| {
            configuration.check =
                r#"interval = "250ms", timeout = "2s", rise = 1, fall = 2"#.to_owned();
        });
    let open = || Connection::open(WRITE, WAIT_TIMEOUT);
    let mut session = site.lab.balancer().enter(open).unwrap();
    // Without a link, the host's own ARP timeout would end the handshake.
    let rules = "table inet silence { chain input { type filter hook input priority -10; \
                 tcp flags syn drop; }; }";
    firewall::load(site.lab.node(1), rules).unwrap();
    let error = site.lab.balancer().enter(open).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionAborted);
    assert_eq!(session.request("GET", "/whoami", None).unwrap().status, 200);
}

#[test]
fn connections_survive_a_stop_that_leaves_the_data_path_until_it_is_detached() {
    privileged!(LocalClients);
    let mut site = Site::builder()
        .spec(Spec::for_test(3).agent_as_root("other namespaces need CAP_SYS_ADMIN"))
        .local_clients_only()
        .start_with(|it| it.top += "\non_stop = \"leave\"");
    let mut sessions = site.sessions(WRITE.into());
    assert!(site.balancer.terminate().unwrap().success());
    for session in &mut sessions {
        session.request("GET", "/whoami", None).unwrap();
    }
    site.balancer.detach().unwrap();
    expect_reset(sessions);
}

mod variants {
    use super::*;
    use crate::pair::replication::write_key;

    #[test]
    fn steered_connections_follow_the_leader_after_a_change_to_the_proxy() {
        privileged!(LocalClients);
        let mut site = site(Family::V4, "local_clients = \"connect\"");
        let mut sessions = site.sessions(WRITE.into());
        site.balancer.kill().unwrap();
        let file = site.balancer.configuration();
        fs::write(
            file,
            fs::read_to_string(file)
                .unwrap()
                .replace("\"connect\"", "\"proxy\""),
        )
        .unwrap();
        site.balancer.start_process().unwrap();
        site.wait_for_writer(Some(1));
        for session in &mut sessions {
            session.request("GET", "/whoami", None).unwrap();
        }
        site.set_role(1, ReportedRole::replica(2));
        site.set_role(2, ReportedRole::leader(2));
        expect_reset(sessions);
    }

    #[test]
    fn a_pause_fails_if_another_balancer_cannot_reset_a_connection() {
        privileged!(LocalClients);
        let cgroup = Cgroup::enter().unwrap();
        let lab = Lab::new(
            &Spec::for_test(1)
                .balancers(2)
                .agent_as_root("a direct connection of a container"),
        )
        .unwrap();
        let address = lab.node_address(Family::V4, 1);
        let _node = FakeNode::start(lab.node(1), 1, address, ReportedRole::leader(1)).unwrap();
        let key = write_key(&lab, "peers.key", "0123456789abcdef");
        let hosts = [1, 2].map(|number| Family::V4.nth_balancer(number).to_string());
        let configuration = |cgroup: &str| Configuration {
            top: format!(
                "cgroup = {cgroup:?}\nvips = \"external\"\n\
                 peers = {{ balancers = {hosts:?}, key_file = {key:?} }}"
            ),
            write_service: format!("{SHORT_DRAIN}\nlocal_clients = \"connect\""),
            ..patient_configuration(&lab, Family::V4)
        };
        let mut balancers = Balancer::on_each(&lab, &configuration("none").to_toml()).unwrap();
        balancers[1].write(&configuration(cgroup.path())).unwrap();
        for balancer in &mut balancers {
            balancer.start_process().unwrap();
        }
        balancers[1].wait_until_serving(WAIT_TIMEOUT).unwrap();
        let _in_container = lab.client().enter(|| TcpStream::connect(WRITE).unwrap());
        restrict(&mut balancers[1]);
        for balancer in &mut balancers {
            balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
            let is_connected = |status: &Status| status.peers.iter().any(|peer| peer.connected);
            balancer
                .wait_for_status("the peer", WAIT_TIMEOUT, is_connected)
                .unwrap();
        }
        let error = balancers[0]
            .lb(&["pause", WRITE_SERVICE, "--drain", "--wait"])
            .unwrap_err();
        assert!(
            error
                .to_string()
                .contains(&format!("clients on {} {FAILURE}", hosts[1])),
            "{error}"
        );
    }
}
