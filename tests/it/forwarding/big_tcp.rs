//! With BIG TCP, packets exceed 64 KiB, and have the length 0 in their network header.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use lb_host::network::next_hops::connect;
use lb_host::network::nics::{Nic, Nics};
use lb_tests::balancer::{Balancer, Hook, ServerEntry};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::{FakeNode, ReportedRole, Server};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, NIC, Namespace, Spec, firewall, ip};
use lb_tests::privileged;
use lb_tests::wait::wait_until;
use rtnetlink::LinkUnspec;
use rtnetlink::packet_route::link::LinkAttribute::{GsoIpv4MaxSize, GsoMaxSize};

use crate::fixture::{Site, WAIT_TIMEOUT, patient_configuration, tcp_counter};

const PACKET_BYTES: u32 = 185_000;
const MESSAGE_BYTES: usize = 2_000_000;

#[test]
fn big_ipv4_packets_are_forwarded() {
    privileged!(BigTcpV4);
    check_modes(Family::V4);
}

mod variants {
    use super::*;

    /// `oldest_kernel` runs this test on a kernel that adds the jumbo payload option.
    #[test]
    fn big_ipv6_packets_are_forwarded() {
        privileged!(BigTcpV6);
        check_modes(Family::V6);
    }
}

fn check_modes(family: Family) {
    println!("a server on another host");
    check_both_directions(family, false);
    println!("a server on the balancer's host");
    check_both_directions(family, true);
    println!("a tunnel, on a link without BIG TCP");
    check_tunnel(family);
}

fn check_both_directions(family: Family, is_local: bool) {
    let lab = Lab::new(&Hook::Tc.adapt_spec(Spec::for_test(1))).unwrap();
    for host in [lab.client(), lab.switch(), lab.balancer(), lab.node(1)] {
        enable_big_tcp(host);
    }
    let (host, address) = match is_local {
        true => (lab.balancer(), family.balancer()),
        false => (lab.node(1), family.node(1)),
    };
    let _node = FakeNode::start_with_api(host, 1, address, ReportedRole::leader(1), serve).unwrap();
    let mut configuration = patient_configuration(&lab, family);
    configuration.hook = Hook::Tc;
    configuration.servers = vec![ServerEntry::new("n1", (address, API_PORT))];
    configuration.read_route = "any";
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    // The second connection is not for lb, but passes its hooks if the server is local.
    for to in [family.write(), (address, API_PORT).into()] {
        exchange_big_packets(&lab, to, &[lab.client(), host], "input");
    }
    assert_eq!(balancer.stats().unwrap().packets("malformed"), 0);
}

fn check_tunnel(family: Family) {
    let lab = Lab::new(&Hook::Tc.adapt_spec(Spec::for_test(1))).unwrap();
    enable_big_tcp(lab.client());
    enable_big_tcp(lab.switch());
    ip::disable_checksum_offload(lab.balancer().name(), NIC).unwrap();
    lab.add_vips_to_loopback(1).unwrap();
    let _program = lab.attach_decapsulation(1).unwrap();
    let _server = Server::start(lab.node(1), family.read(), serve);
    let builder = Site::builder().lab(lab).hook(Hook::Tc).family(family);
    let site = builder.reads_from_all().start_with(|configuration| {
        configuration.read_service = "mode = \"ipip\"".to_owned();
    });
    exchange_big_packets(&site.lab, family.read(), &[site.client()], "output");
    assert_eq!(tcp_counter(site.lab.node(1), "Tcp:InCsumErrors"), Some(0));
    assert_eq!(site.balancer.stats().unwrap().packets("unfinished"), 0);
}

/// Returns each message with one call, so that TCP has enough data for big packets.
fn serve(mut stream: TcpStream) -> io::Result<()> {
    let mut message = vec![0; MESSAGE_BYTES];
    loop {
        stream.read_exact(&mut message)?;
        stream.write_all(&message)?;
    }
}

/// Exchanges messages with `to`, until the firewall of all `hosts` has seen a big packet at `hook`.
fn exchange_big_packets(lab: &Lab, to: SocketAddr, hosts: &[&Namespace], hook: &str) {
    let rules = format!(
        "table inet big; delete table inet big
        table inet big {{ chain count {{
            type filter hook {hook} priority 0
            meta length > 66000 counter
        }}; }}"
    );
    for host in hosts {
        firewall::load(host, &rules).unwrap();
    }
    let has_counted = |host: &&Namespace| {
        let listed = host.enter(|| Command::new("nft").arg("list table inet big").output());
        let listed = String::from_utf8(listed.unwrap().stdout).unwrap();
        listed.contains("counter") && !listed.contains("packets 0 ")
    };
    let mut stream = lab.client().enter(|| TcpStream::connect(to)).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let (mut message, mut answer) = (vec![0; MESSAGE_BYTES], vec![0; MESSAGE_BYTES]);
    fastrand::Rng::with_seed(1).fill(&mut message);
    let were_big = wait_until(WAIT_TIMEOUT, || {
        stream.write_all(&message).unwrap();
        stream.read_exact(&mut answer).unwrap();
        assert!(answer == message, "{to}: the data has changed");
        hosts.iter().all(has_counted)
    });
    assert!(were_big, "{to}: no big packet");
}

/// Uses netlink, because the `ip` of Debian 12 cannot set the size for IPv4.
fn enable_big_tcp(host: &Namespace) {
    // Otherwise, TCP sends smaller packets on a slow machine.
    host.set_sysctl("ipv4/tcp_min_tso_segs", "100").unwrap();
    host.set_sysctl("ipv4/tcp_congestion_control", "reno")
        .unwrap();
    let set_sizes = async {
        let (nics, handle) = (Nics::read().await.unwrap(), connect().unwrap());
        let is_veth = |nic: &Nic| nic.is_ethernet && nic.lower.is_empty();
        for (&index, _) in nics.0.iter().filter(|(_, nic)| is_veth(nic)) {
            let mut link = LinkUnspec::new_with_ifindex(index).build();
            link.attributes = vec![GsoMaxSize(PACKET_BYTES), GsoIpv4MaxSize(PACKET_BYTES)];
            handle.link().set(link).execute().await.unwrap();
        }
    };
    host.enter(|| tokio::runtime::Runtime::new().unwrap().block_on(set_sizes));
}
