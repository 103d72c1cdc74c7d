//! The path check, with servers that admit the balancer's own address, but not that of its clients.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use lb_tests::balancer::{Configuration, Hook, WRITE_SERVICE};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::echo;
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, ThreadCgroup, firewall};
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, spec_for, tcp_counter, test_each_hook_and_family};

const BROKEN: &str = "the kernel path does not reach server kv/";

/// Returns the line with which the servers see the VIP, as in a pair.
fn vip_as_source(family: Family) -> String {
    format!(
        "snat = {{ address = '{}', ports = '10000-32767' }}",
        family.vip()
    )
}

/// Lets the servers see the VIP, and allows the proxy.
pub fn send_from_vip(configuration: &mut Configuration) {
    configuration.interfaces.clear();
    configuration.top = vip_as_source(configuration.family);
}

/// Adds a rule for the packets that a node gets.
fn filter(lab: &Lab, node: usize, rule: &str) {
    let chain = "type filter hook input priority filter - 1";
    let table = format!("table inet wall {{ chain input {{ {chain}; {rule}; }}; }}");
    firewall::load(lab.node(node), &table).unwrap();
}

/// Lets a node apply `verdict` to the new connections from the VIP.
pub fn refuse_vip(lab: &Lab, family: Family, node: usize, verdict: &str) {
    let version = if family == Family::V4 { "ip" } else { "ip6" };
    let rule = format!("{version} saddr {} ct state new {verdict}", family.vip());
    filter(lab, node, &rule);
}

fn proxied(site: &Site) -> u64 {
    site.balancer.status().unwrap().proxied
}

test_each_hook_and_family!(
    the_proxy_serves_while_the_kernel_path_is_broken,
    check_broken_path
);

fn check_broken_path(hook: Hook, family: Family, what: &str) {
    let lab = Lab::new(&hook.adapt_spec(spec_for(hook).checksums_verified())).unwrap();
    refuse_vip(&lab, family, 2, "reject with tcp reset");
    // Hardened servers drop a SYN without a plausible MSS.
    filter(&lab, 3, "tcp flags syn tcp option maxseg missing drop");
    let accepted = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&accepted);
    let serve = move |stream| {
        counter.fetch_add(1, Ordering::Relaxed);
        echo(stream)
    };
    let builder = Site::builder().lab(lab).hook(hook).family(family);
    let site = builder.leader_serves(serve).start_with(send_from_vip);

    println!("step: a server is found before its first client");
    let log = site.balancer.expect_log(&format!("{BROKEN}n2"));
    assert!(
        log.contains(&format!("source address {}", family.vip())),
        "{log}"
    );
    let status = site.lb_output(&["status"]);
    assert!(
        status.contains("does not reach kv/n2 at"),
        "{what}: {status}"
    );
    assert!(site.lb_output(&["events"]).contains(BROKEN), "{what}");
    let stats = site.balancer.stats().unwrap();
    assert_eq!(
        (stats.packets("probe"), stats.packets("opened")),
        (2, 0),
        "{what}"
    );
    assert!(
        site.lb_output(&["stats"]).contains("half-open: 0 of"),
        "{what}"
    );
    // MySQL blocks a host after connections that end without a login.
    assert_eq!(accepted.load(Ordering::Relaxed), 0, "{what}");
    assert_eq!(site.connections_by_server(20).len(), 2, "{what}");
    site.wait_until_all_closed();

    println!("step: a client finds a path that has just broken");
    let mut earlier = site.connect().unwrap();
    earlier.ping().unwrap();
    assert_eq!(proxied(&site), 0, "{what}");
    refuse_vip(&site.lab, family, 1, "drop");
    let mut later = site.connect().unwrap();
    later.ping().unwrap();
    earlier.ping().unwrap();
    assert_eq!(proxied(&site), 1, "{what}");
    let is_ready = || {
        site.balancer
            .lb(&["ready", "--service", WRITE_SERVICE])
            .is_ok()
    };
    assert!(wait_until(WAIT_TIMEOUT, is_ready), "{what}");
}

mod variants {
    use super::*;

    #[test]
    fn without_the_proxy_a_broken_path_fails_the_readiness_until_the_check_is_off() {
        privileged!();
        let lab = Lab::new(&spec_for(Hook::Native)).unwrap();
        refuse_vip(&lab, Family::V4, 1, "drop");
        let mut site = Site::builder().lab(lab).start_with(|configuration| {
            configuration.top = vip_as_source(Family::V4);
        });
        site.balancer.expect_log(&format!("{BROKEN}n1"));
        let is_ready = |site: &Site| {
            let ready = site.balancer.lb(&["ready", "--service", WRITE_SERVICE]);
            ready.is_ok()
        };
        assert!(!is_ready(&site));
        assert!(
            site.lb_output(&["status"])
                .contains("the proxy does not step in with")
        );

        site.configuration.top += "\npath_check = false";
        site.balancer.write(&site.configuration).unwrap();
        site.balancer.reload().unwrap();
        assert!(wait_until(WAIT_TIMEOUT, || is_ready(&site)));
    }

    #[test]
    fn only_a_client_in_the_kernel_path_cancels_a_verdict() {
        privileged!(LocalClients);
        let cgroup = ThreadCgroup::new().unwrap();
        let site = Site::start(|configuration| {
            configuration.top = format!(
                "{}\ncgroup = {:?}",
                vip_as_source(Family::V4),
                cgroup.path()
            );
            configuration.write_service = "local_clients = \"connect\"".to_owned();
        });
        site.wait_for_packets("probe", 3);
        // Clients send timestamps, and probes do not.
        let rule = "tcp flags syn tcp option timestamp missing drop";
        filter(&site.lab, 1, rule);
        let lost_client = SocketAddr::new(Family::V4.unspecified(), 20_000);
        filter(&site.lab, 1, "tcp sport 20000 drop");
        let fail_one_client = || {
            let to = Family::V4.write();
            site.client().enter(|| Echo::connect(lost_client, to))
        };
        thread::scope(|scope| {
            let failing = scope.spawn(fail_one_client);
            while !failing.is_finished() {
                site.connect().unwrap().ping().unwrap();
                thread::sleep(Duration::from_millis(50));
            }
        });
        assert!(!site.balancer.output().contains(BROKEN));

        let connect_locally = || cgroup.enter(|| TcpStream::connect(Family::V4.write()));
        // After the series without an answer, the next one can be a minute away.
        assert!(wait_until(WAIT_TIMEOUT + Duration::from_mins(1), || {
            site.lab.balancer().enter(connect_locally).unwrap();
            site.balancer.output().contains(BROKEN)
        }));
    }
}

mod endurance {
    use super::*;

    /// Lets clients try the write service for longer than a verdict takes.
    fn try_clients(site: &Site) {
        let connect = || TcpStream::connect_timeout(&Family::V4.write(), Duration::from_secs(2));
        let until = Instant::now() + Duration::from_secs(8);
        while Instant::now() < until {
            drop(site.client().enter(connect));
            thread::sleep(Duration::from_millis(20));
        }
    }

    #[test]
    fn faults_that_the_proxy_would_share_break_no_path() {
        privileged!();
        let mut site = Site::start(|configuration| {
            send_from_vip(configuration);
            // The servers stay UP, so they are probed all the time.
            configuration.check =
                "interval = '1h', timeout = '10s', rise = 1, fall = 100".to_owned();
        });
        site.wait_for_packets("probe", 3);

        println!("step: 5 % of the packets are lost");
        filter(&site.lab, 1, "numgen random mod 100 < 5 drop");
        try_clients(&site);
        firewall::load(site.lab.node(1), "delete table inet wall").unwrap();

        println!("step: the server loses power");
        site.lab.isolate(1).unwrap();
        try_clients(&site);
        site.lab.end_isolation(1).unwrap();

        println!("step: the server restarts");
        site.stop_server(1);
        try_clients(&site);
        site.start_server(1);
        assert!(wait_until(WAIT_TIMEOUT, || site.connect().is_ok()));

        let log = site.balancer.output();
        assert!(!log.contains(BROKEN), "{log}");
        assert_eq!(proxied(&site), 0);
    }

    #[test]
    fn a_full_accept_queue_breaks_no_path() {
        privileged!();
        const PORT: u16 = API_PORT + 1000;
        let lab = Lab::new(&spec_for(Hook::Native)).unwrap();
        let listener = lab.node(1).enter(|| TcpListener::bind(("0.0.0.0", PORT)));
        let listener = listener.unwrap();
        rustix::net::listen(&listener, 1).unwrap();
        let site = Site::builder().lab(lab).start_with(|configuration| {
            send_from_vip(configuration);
            configuration.write_service = format!("server_port = {PORT}");
        });
        try_clients(&site);
        assert!(tcp_counter(site.lab.node(1), "TcpExt:ListenOverflows") > Some(0));
        assert!(!site.balancer.output().contains(BROKEN));
    }

    #[test]
    fn a_restart_keeps_the_proxy_and_a_repaired_path_gets_its_clients_back() {
        privileged!();
        let lab = Lab::new(&spec_for(Hook::Native)).unwrap();
        refuse_vip(&lab, Family::V4, 1, "drop");
        let builder = Site::builder().lab(lab).with_descriptor_store();
        let mut site = builder.start_with(send_from_vip);
        site.balancer.expect_log(BROKEN);
        assert!(site.balancer.terminate().unwrap().success());
        site.balancer.start_process().unwrap();
        site.wait_for_all_targets();
        let mut in_proxy = site.connect().unwrap();
        in_proxy.ping().unwrap();
        assert_eq!(site.balancer.stats().unwrap().packets("syn_unanswered"), 0);

        assert!(wait_until(WAIT_TIMEOUT, || site
            .lb_output(&["status"])
            .contains("does not reach")));
        firewall::load(site.lab.node(1), "delete table inet wall").unwrap();
        let is_repaired = || {
            site.balancer
                .output()
                .contains("the kernel path reaches server")
        };
        assert!(wait_until(3 * WAIT_TIMEOUT, is_repaired));
        let mut in_kernel = site.connect().unwrap();
        in_kernel.ping().unwrap();
        in_proxy.ping().unwrap();
        assert_eq!(proxied(&site), 1);
    }
}
