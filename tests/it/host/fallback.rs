//! Unless the firewall is bypassed, the proxy serves the connections that the kernel path cannot take.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, SocketAddrV4, TcpListener, TcpStream};
use std::time::Duration;

use lb_tests::balancer::{Balancer, Hook, WRITE_SERVICE};
use lb_tests::fake::ReportedRole;
use lb_tests::lab::address::{self, Family};
use lb_tests::lab::{Lab, NIC, Namespace, Spec, firewall};
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::wait::wait_until;

use crate::fixture::{
    Echo, Site, WAIT_TIMEOUT, ip, patient_configuration, spec_for, test_each_hook_and_family,
};

const OTHER_PORT: u16 = 6000;

fn connect(from: &Namespace, to: SocketAddr) -> Result<Echo, Failure> {
    let any = SocketAddr::new(Family::of(to.ip()).unspecified(), 0);
    let mut connection = from.enter(|| Echo::connect(any, to))?;
    connection.ping()?;
    Ok(connection)
}

fn expect_status(site: &Site, text: &str) {
    let status = site.lb_output(&["status"]);
    assert!(status.contains(text), "{status}");
    assert!(!status.contains("has blocked"), "{status}");
}

test_each_hook_and_family!(
    a_forwarded_port_shares_limits_and_resets,
    check_forwarded_port
);

fn check_forwarded_port(hook: Hook, family: Family, what: &str) {
    let builder = Site::builder().hook(hook).family(family);
    let mut site = builder.with_descriptor_store().start_with(|configuration| {
        configuration.write_service = "max_connections = 2".to_owned();
    });
    let (service, version) = (
        family.write(),
        if family == Family::V4 { "ip" } else { "ip6" },
    );
    let rules = format!(
        "table inet forwards {{ chain early {{
            type nat hook prerouting priority dstnat
            tcp dport {OTHER_PORT} dnat {version} to {service}
        }}; }}"
    );
    firewall::load(site.lab.balancer(), &rules).unwrap();
    let forwarded = SocketAddr::new(service.ip(), OTHER_PORT);
    let mut in_proxy = connect(site.client(), forwarded).unwrap();
    let mut in_kernel = connect(site.client(), service).unwrap();
    expect_status(&site, "kernel path: 1 redirected by a NAT rule");

    assert!(site.balancer.terminate().unwrap().success());
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    in_proxy.ping().unwrap();
    in_kernel.ping().unwrap();
    for to in [forwarded, service] {
        assert!(
            connect(site.client(), to).is_err(),
            "{what}: over the limit"
        );
    }

    site.set_role(1, ReportedRole::replica(2));
    site.set_role(2, ReportedRole::leader(2));
    site.wait_for_writer(Some(2));
    assert_eq!(in_proxy.ping(), Err(Failure::Reset), "{what}");
    site.wait_until_all_closed();
}

#[test]
fn local_clients_that_are_meant_for_the_proxy_cause_no_message() {
    privileged!();
    let site = Site::start(|it| it.read_service = "local_clients = \"connect\"".to_owned());
    for service in [address::WRITE, address::READ] {
        connect(site.lab.balancer(), service.into()).unwrap();
    }
    expect_status(&site, ": 1 from this host");
}

#[test]
fn other_interfaces_and_this_host_are_served_unless_the_file_excludes_them() {
    privileged!();
    let spec = spec_for(Hook::Tc).clients(2);
    let builder = Site::builder().spec(spec).hook(Hook::Tc);
    let mut site = builder.start_with(|configuration| configuration.interfaces.clear());
    let (host, client) = (site.lab.balancer().clone(), site.lab.clients()[1].clone());
    ip(
        &host,
        &format!("link add late type veth peer eth7 netns {}", client.name()),
    );
    ip(&host, "address add 172.19.0.1/16 dev late");
    ip(&host, "link set late up");
    ip(&client, "address add 172.19.0.2/16 dev eth7");
    ip(&client, "link set eth7 up");
    ip(
        &client,
        &format!("route add {} via 172.19.0.1", address::VIP),
    );
    let results = || [&client, &host].map(|from| connect(from, address::WRITE.into()).err());
    assert_eq!(results(), [None, None]);
    expect_status(&site, ": 1 from an interface without the kernel program.");
    let trace = site.balancer.trace("172.19.0.2", WRITE_SERVICE).unwrap();
    assert_eq!(trace.outcome, "served");

    const REFUSED: Option<Failure> = Some(Failure::Refused);
    for (interfaces, top, service, expected) in [
        (&[][..], "", "proxy_fallback = false", [REFUSED, REFUSED]),
        (&[NIC], "", "", [REFUSED, None]),
        (&[], "cgroup = \"none\"", "", [None, REFUSED]),
    ] {
        site.configuration.interfaces = interfaces.into();
        site.configuration.top = top.to_owned();
        site.configuration.write_service = service.to_owned();
        site.balancer.write(&site.configuration).unwrap();
        site.restart();
        site.wait_for_all_targets();
        assert_eq!(results(), expected, "{interfaces:?} {top} {service}");
        site.connect().unwrap().ping().unwrap();
    }
}

#[test]
fn a_service_moves_to_the_proxy_when_it_needs_a_server_behind_a_new_interface() {
    privileged!();
    let (listen, server) = (
        SocketAddr::new(address::VIP.into(), OTHER_PORT),
        [172, 19, 0, 2],
    );
    let builder = Site::builder()
        .spec(spec_for(Hook::Tc).clients(2))
        .hook(Hook::Tc);
    let site = builder.start_with(|configuration| {
        configuration.interfaces.clear();
        configuration.read_service = format!(
            "[pool.late]
            check = {{ type = 'tcp', interval = '250ms', rise = 1 }}
            server = '172.19.0.2:7000'
            [service.late]
            listen = '{listen}'
            pool = 'late'
            route = 'any'"
        );
    });
    let (host, container) = (site.lab.balancer(), &site.lab.clients()[1]);
    ip(
        host,
        &format!(
            "link add late up type veth peer eth7 netns {}",
            container.name()
        ),
    );
    ip(host, "address add 172.19.0.1/16 dev late");
    ip(container, "address add 172.19.0.2/16 dev eth7");
    ip(container, "link set eth7 up");
    let _server =
        lb_tests::fake::Server::echo(container, (std::net::IpAddr::from(server), 7000)).unwrap();
    let is_served = || lb_tests::traffic::bulk::echo(site.client(), listen, 1000, 1).is_ok();
    assert!(
        wait_until(WAIT_TIMEOUT, is_served),
        "{}",
        site.balancer.output()
    );
    expect_status(&site, "The proxy serves late");
    assert!(!site.lb_output(&["status"]).contains("no route"));
    assert_eq!(
        site.balancer
            .output()
            .matches("the proxy serves the new connections")
            .count(),
        1
    );
}

#[test]
fn a_syn_that_the_host_delays_needs_no_retransmission() {
    privileged!(Ifb);
    let site = Site::builder().hook(Hook::Tc).start();
    firewall::drop_retransmitted_syns(site.client()).unwrap();
    let host = site.lab.balancer();
    ip(host, "link add shaper up type ifb");
    for arguments in [
        "qdisc add dev shaper root netem delay 2ms".to_owned(),
        format!("qdisc add dev {NIC} clsact"),
        format!(
            "filter add dev {NIC} ingress u32 match u32 0 0 action mirred egress redirect dev shaper"
        ),
    ] {
        let mut tc = std::process::Command::new("tc");
        // Without netem, the shaper alone delays the SYN long enough.
        let status = host.enter(|| tc.args(arguments.split(' ')).status());
        assert!(status.unwrap().success() || arguments.contains("netem"));
    }
    for _ in 0..10 {
        site.connect().unwrap().ping().unwrap();
    }
    expect_status(&site, "delayed by the host");
}

#[test]
fn clients_of_the_other_address_family_are_served() {
    privileged!();
    let site = Site::start(|configuration| {
        let listen = Family::V6.write();
        configuration.read_service =
            format!("[service.six]\nlisten = \"{listen}\"\npool = \"kv\"\nroute = \"leader\"");
    });
    let is_served = || connect(site.client(), Family::V6.write()).is_ok();
    assert!(
        wait_until(WAIT_TIMEOUT, is_served),
        "{}",
        site.balancer.output()
    );
}

test_each_hook_and_family!(the_previous_program_keeps_its_sessions, check_takeover);

/// As after a soft stop of HAProxy.
fn check_takeover(hook: Hook, family: Family, what: &str) {
    let lab = Lab::new(&hook.adapt_spec(Spec::for_test(1))).unwrap();
    let (host, service) = (lab.balancer(), family.write());
    let options = if family == Family::V4 { "" } else { " nodad" };
    ip(
        host,
        &format!("address add {} dev {NIC}{options}", service.ip()),
    );
    let listener = host.enter(|| TcpListener::bind(service)).unwrap();
    let any = SocketAddr::new(family.unspecified(), 0);
    let client = lab.client().enter(|| Echo::connect(any, service)).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    drop(listener);
    let mut configuration = patient_configuration(&lab, family);
    configuration.hook = hook;
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    balancer
        .wait_for_status("the start", WAIT_TIMEOUT, |_| true)
        .unwrap();
    client.stream().write_all(b"x").unwrap();
    server.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    server.read_exact(&mut [0]).expect(what);
    server.write_all(b"y").unwrap();
    client.stream().read_exact(&mut [0]).expect(what);
}

/// Waits until a new connection takes the proxy or the kernel path, and returns it.
fn connect_by(site: &Site, is_proxied: bool) -> Echo {
    // An agent that has just been started only answers after the verifier.
    let has_path = || {
        let status = site.balancer.lb(&["status"]);
        status.is_ok_and(|status| status.contains("The proxy serves") == is_proxied)
    };
    assert!(
        wait_until(WAIT_TIMEOUT, has_path),
        "{}",
        site.balancer.output()
    );
    connect(site.client(), Family::V4.write()).unwrap()
}

#[test]
fn an_ipsec_policy_selects_the_proxy() {
    privileged!(Xfrm);
    let mut site = Site::builder()
        .hook(Hook::Tc)
        .start_with(|it| it.interfaces.clear());
    let mut plain = connect_by(&site, false);
    // The template is optional, so the host's sockets work without a key.
    // TCP has its number, because a minimal system lacks /etc/protocols.
    let policy = |to| format!("xfrm policy add dst {to} proto 6 dir out tmpl proto esp level use");
    let server = site.lab.node_address(Family::V4, 1);
    ip(site.lab.balancer(), &policy(server));
    let mut proxied = connect_by(&site, true);
    site.wait_for_proxied(1);
    assert_eq!(plain.ping(), Err(Failure::Reset));

    ip(site.lab.balancer(), "xfrm policy flush");
    let _in_kernel = connect_by(&site, false);
    proxied.ping().unwrap();
    site.wait_for_proxied(1);

    ip(site.lab.balancer(), &policy(address::client(1).into()));
    assert!(wait_until(WAIT_TIMEOUT, || {
        connect_by(&site, false);
        site.lb_output(&["status"])
            .contains("from a network with an IPsec policy")
    }));
    expect_status(&site, "instead of the kernel path");

    site.configuration.write_service = "proxy_fallback = false".to_owned();
    site.balancer.write(&site.configuration).unwrap();
    site.balancer.reload().unwrap();
    expect_status(&site, "bypass an optional IPsec policy of this host");
}

#[test]
fn with_a_list_of_interfaces_the_proxy_for_ipsec_serves_only_them() {
    privileged!(Xfrm);
    let builder = Site::builder().spec(spec_for(Hook::Tc).clients(2));
    let mut site = builder.hook(Hook::Tc).with_descriptor_store().start();
    let (host, stranger) = (site.lab.balancer().clone(), site.lab.clients()[1].clone());
    let peer = format!("peer eth7 netns {}", stranger.name());
    ip(&host, &format!("link add late up type veth {peer}"));
    ip(&host, "address add 172.19.0.1/16 dev late");
    ip(&stranger, "address add 172.19.0.2/16 dev eth7");
    ip(&stranger, "link set eth7 up");
    ip(
        &stranger,
        &format!("route add {} via 172.19.0.1", address::VIP),
    );
    let server = site.lab.node_address(Family::V4, 1);
    let policy = format!("dst {server} proto 6 dir out tmpl proto esp level use");
    ip(&host, &format!("xfrm policy add {policy}"));

    let stranger_connects = || {
        let (to, limit) = (address::WRITE.into(), Duration::from_millis(500));
        stranger
            .enter(|| TcpStream::connect_timeout(&to, limit))
            .is_ok()
    };
    let mut proxied = connect_by(&site, true);
    site.wait_for_proxied(1);
    assert!(!stranger_connects());

    assert!(site.balancer.terminate().unwrap().success());
    site.balancer.start_process().unwrap();
    let _second = connect_by(&site, true);
    proxied.ping().unwrap();
    site.wait_for_proxied(2);
    assert!(!stranger_connects());
}

#[test]
fn clients_with_a_policy_take_the_proxy_throughout_a_restart() {
    privileged!(Xfrm);
    let mut site = Site::builder()
        .hook(Hook::Tc)
        .with_descriptor_store()
        .start();
    let (client, network) = (site.client().clone(), address::client(1));
    let policy = format!("dst {network} proto 6 dir out tmpl proto esp level use");
    ip(site.lab.balancer(), &format!("xfrm policy add {policy}"));
    assert!(wait_until(WAIT_TIMEOUT, || {
        connect_by(&site, false);
        site.lb_output(&["status"])
            .contains("from a network with an IPsec policy")
    }));

    assert!(site.balancer.terminate().unwrap().success());
    site.balancer.start_process().unwrap();
    let starts = |site: &Site| {
        site.balancer
            .output()
            .matches("the data path is up")
            .count()
    };
    let mut open = Vec::new();
    while starts(&site) < 2 && open.len() < 500 {
        open.push(client.enter(|| TcpStream::connect(address::WRITE)).unwrap());
        std::thread::sleep(Duration::from_millis(10));
    }
    site.wait_for_proxied(open.len() as u64);
}

/// The checks do not connect to the clients' port, as in an imported file.
#[test]
fn a_removed_policy_keeps_the_proxy_while_the_firewall_stops_plain_text() {
    privileged!(Xfrm);
    let builder = Site::builder().hook(Hook::Tc);
    let site = builder.start_with(|it| it.check += ", service_port = false");
    let (host, server) = (site.lab.balancer(), &site.configuration.servers[0].address);
    let (address, port) = (server.ip(), server.port());
    let policy = format!("dst {address} proto 6 dir out tmpl proto esp level use");
    ip(host, &format!("xfrm policy add {policy}"));
    connect_by(&site, true);

    let rules = format!(
        "table ip strict {{ chain out {{
            type filter hook output priority 0
            ip daddr {address} tcp dport {port} reject with tcp reset
        }}; }}"
    );
    firewall::load(host, &rules).unwrap();
    ip(host, "xfrm policy flush");
    let has_noticed = || site.lb_output(&["status"]).contains("has been removed");
    assert!(wait_until(WAIT_TIMEOUT, has_noticed));
    let is_served = || connect(site.client(), Family::V4.write()).is_ok();
    assert!(!is_served() && has_noticed());

    firewall::load(host, "delete table ip strict").unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || is_served() && !has_noticed()));
    connect_by(&site, false);
}

#[test]
fn a_service_without_the_proxy_refuses_the_connections_that_a_policy_covers() {
    privileged!(Xfrm);
    let site = Site::start(|it| it.write_service = "proxy_fallback = false".to_owned());
    let mut plain = site.connect().unwrap();
    let (host, port) = (site.lab.balancer(), address::WRITE.port());
    let connect = |to: SocketAddrV4| connect(site.client(), to.into());
    for selector in [
        format!("dst {} proto 6 sport {port}", address::client(1)),
        format!("proto 6 sport {port}"),
    ] {
        ip(
            host,
            &format!("xfrm policy add {selector} dir out tmpl proto esp"),
        );
        assert!(wait_until(WAIT_TIMEOUT, || connect(address::WRITE).is_err()));
        expect_status(&site, "that an IPsec policy of this host covers");
        connect(address::READ).unwrap();
        ip(host, "xfrm policy flush");
        assert!(wait_until(WAIT_TIMEOUT, || connect(address::WRITE).is_ok()));
    }
    assert_eq!(plain.ping(), Err(Failure::Reset));
}

#[test]
fn a_mark_that_is_not_understood_selects_the_proxy_while_it_would_change_the_route() {
    privileged!();
    let mut site = Site::builder().hook(Hook::Tc).start();
    let host = site.lab.balancer().clone();
    let rules = "table ip own {
        set far { type ipv4_addr; }
        chain out { type route hook output priority 0; ip daddr @far meta mark set 7; }
    }";
    firewall::load(&host, rules).unwrap();
    ip(&host, "rule add fwmark 7 table 100");
    ip(&host, "route add unreachable 192.0.2.0/24 table 100");
    site.restart();
    let has_note = || site.lb_output(&["status"]).contains("table ip own");
    assert!(wait_until(WAIT_TIMEOUT, has_note));
    let mut in_kernel = connect_by(&site, false);

    ip(&host, "route add unreachable default table 100");
    let _proxied = connect_by(&site, true);
    site.wait_for_proxied(1);
    expect_status(&site, "a route for marked packets");
    in_kernel.ping().unwrap();

    ip(&host, "rule del fwmark 7 table 100");
    connect_by(&site, false);
}

#[test]
fn a_rule_that_changes_packets_moves_only_new_connections_to_the_proxy() {
    privileged!();
    let builder = Site::builder().hook(Hook::Tc).with_descriptor_store();
    let mut site = builder.start_with(|it| it.interfaces.clear());
    let mut open = vec![connect_by(&site, false)];
    for (rule, is_proxied) in [
        ("tcp flags syn tcp option maxseg size set 1200", true),
        ("accept", false),
        ("meta mark set 7", true),
    ] {
        let rules = format!(
            "table inet own; flush table inet own; table inet own {{ chain late {{ type filter hook postrouting priority 0; {rule}; }}; }}"
        );
        firewall::load(site.lab.balancer(), &rules).unwrap();
        assert!(site.balancer.terminate().unwrap().success());
        site.balancer.start_process().unwrap();
        open.push(connect_by(&site, is_proxied));
        open.iter_mut().for_each(|it| it.ping().unwrap());
    }
    site.wait_for_proxied(2);
}

#[test]
fn a_rule_that_is_not_understood_or_not_read_keeps_the_kernel_path_with_one_note() {
    privileged!();
    let builder = Site::builder().hook(Hook::Tc);
    let mut site = builder.start_with(|configuration| configuration.interfaces.clear());
    let rules = "table ip own {
        set far { type ipv4_addr; }
        chain late { type filter hook postrouting priority 0; ip daddr @far meta mark set 7; }
    }";
    firewall::load(site.lab.balancer(), rules).unwrap();
    let expect_note = |site: &mut Site, note: &str| {
        site.restart();
        let status = || site.lb_output(&["status"]);
        assert!(
            wait_until(WAIT_TIMEOUT, || status().contains(note)),
            "{}",
            status()
        );
        assert_eq!(status().matches("may bypass").count(), 1, "{}", status());
        let _open = connect_by(site, false);
        site.wait_for_proxied(0);
    };
    expect_note(&mut site, "chain late of table ip own");
    site.balancer.set_variable("PATH", "/no/programs");
    expect_note(&mut site, "`nft` is not installed");
}

#[test]
fn a_client_may_use_one_source_port_for_a_forwarded_port_and_the_real_one() {
    privileged!();
    let (mut site, service) = (Site::builder().hook(Hook::Tc).start(), Family::V4.write());
    let rules = format!(
        "table ip forwards {{ chain early {{ type nat hook prerouting priority dstnat; tcp dport {OTHER_PORT} dnat to {service}; }}; }}"
    );
    firewall::load(site.lab.balancer(), &rules).unwrap();
    site.client()
        .set_sysctl("ipv4/ip_local_port_range", "40000 40000")
        .unwrap();
    let open = |port| {
        site.client()
            .enter(|| TcpStream::connect((service.ip(), port)).unwrap())
    };
    let _both = [OTHER_PORT, service.port()].map(open);
    site.wait_for_proxied(2);
}
