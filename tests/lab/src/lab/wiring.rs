//! Creates the links, addresses and routes of a lab.

use std::fs;
use std::net::IpAddr;

use anyhow::Result;

use super::address::{Family, Host, Network};
use super::spec::{Spec, balancer_role, client_role, node_role};
use super::{BACK_NIC, Lab, NIC, Namespace, RoutedHost, back_port, ip, sysctls};

/// A router's NIC to the host behind it.
const REMOTE_NIC: &str = "remote";

/// A host's NIC and its switch port.
struct Link<'a> {
    namespace: &'a Namespace,
    nic: &'static str,
    /// The switch port.
    port: String,
    network: Network,
    host: Host,
}

/// Connects all hosts of `lab`.
pub(super) fn connect(lab: &Lab, spec: &Spec) -> Result<()> {
    disable_ipv6(&lab.switch)?;
    disable_bridge_netfilter(&lab.switch)?;
    let lab_links = links(lab);
    for lab_link in &lab_links {
        disable_unsolicited_packets(lab_link.namespace)?;
    }
    create_links(lab, &lab_links)?;
    for lab_link in &lab_links {
        configure(lab_link)?;
        if spec.checksums_verified {
            ip::disable_checksum_offload(lab_link.namespace.name(), lab_link.nic)?;
            ip::disable_checksum_offload(lab.switch.name(), &lab_link.port)?;
        }
    }
    for client in &lab.clients {
        widen_port_range(client)?;
    }
    if let Some(nat) = &lab.nat {
        connect_routed(spec, nat, Network::Private, Host::Nat)?;
    }
    if let (Some(mtu), Some(remote)) = (spec.remote_mtu, &lab.remote) {
        connect_routed(spec, remote, Network::Remote, Host::Router)?;
        limit_path_mtu(&remote.router, mtu)?;
        for lab_link in lab_links
            .iter()
            .filter(|lab_link| is_next_to_router(lab_link))
        {
            ip::batch(lab_link.namespace.name(), &routes_to_remote())?;
        }
    }
    if spec.root_access {
        connect_root(&lab.switch, &spec.namespace("root"))?;
    }
    Ok(())
}

fn links(lab: &Lab) -> Vec<Link<'_>> {
    let new_link = |namespace, port: String, network, host| Link {
        namespace,
        nic: NIC,
        port,
        network,
        host,
    };
    let front = Network::Front;
    let mut lab_links = Vec::new();
    for (number, namespace) in (1..).zip(&lab.balancers) {
        let host = Host::Balancer(number);
        lab_links.push(new_link(namespace, balancer_role(number), front, host));
        if lab.nodes_network == Network::Back {
            lab_links.push(Link {
                namespace,
                nic: BACK_NIC,
                port: back_port(number),
                network: Network::Back,
                host,
            });
        }
    }
    if let Some(remote) = &lab.remote {
        let port = "router".to_owned();
        lab_links.push(new_link(&remote.router, port, front, Host::Router));
    }
    if let Some(nat) = &lab.nat {
        lab_links.push(new_link(&nat.router, "nat".to_owned(), front, Host::Nat));
    }
    for (id, namespace) in (1..).zip(&lab.nodes) {
        let network = lab.nodes_network;
        lab_links.push(new_link(namespace, node_role(id), network, Host::Node(id)));
    }
    for (number, namespace) in (1..).zip(&lab.clients) {
        let host = Host::Client(number);
        lab_links.push(new_link(namespace, client_role(number), front, host));
    }
    lab_links
}

/// Creates a bridge for each network, and the links of all hosts.
fn create_links(lab: &Lab, lab_links: &[Link<'_>]) -> Result<()> {
    let several_balancers = lab.balancers.len() > 1;
    let mut lines = Vec::new();
    for network in [Network::Front, Network::Back] {
        if lab_links.iter().any(|lab_link| lab_link.network == network) {
            let bridge = bridge(network);
            // Without these options, a port would not forward packets until it has learned the
            // network, and multicast packets could be dropped.
            lines.push(format!(
                "link add {bridge} type bridge forward_delay 0 mcast_snooping 0"
            ));
            lines.push(format!("link set {bridge} up"));
        }
    }
    for lab_link in lab_links {
        let Link {
            namespace,
            nic,
            port,
            network,
            host,
        } = lab_link;
        lines.push(format!(
            "link add {port} type veth peer name {nic} netns {}",
            namespace.name()
        ));
        lines.push(format!("link set {port} master {} up", bridge(*network)));
        if several_balancers && matches!(host, Host::Balancer(_)) {
            lines.push(format!("link set {port} type bridge_slave flood off"));
        }
    }
    ip::batch(lab.switch.name(), &lines)
}

fn bridge(network: Network) -> &'static str {
    match network {
        Network::Front | Network::Remote | Network::Private => "br0",
        Network::Back => "br1",
    }
}

fn configure(lab_link: &Link<'_>) -> Result<()> {
    let Link {
        namespace,
        nic,
        port: _,
        network,
        host,
    } = lab_link;
    let mut lines: Vec<String> = Family::BOTH
        .map(|family| add_address(network.address(family, *host), family.prefix_length(), nic))
        .to_vec();
    lines.push(format!("link set {nic} up"));
    ip::batch(namespace.name(), &lines)
}

/// Returns an `ip` command that adds an address. The flag `nodad` makes an IPv6 address usable
/// immediately: duplicates are impossible in a lab.
pub(super) fn add_address(address: IpAddr, prefix: u8, link: &str) -> String {
    let flags = if address.is_ipv6() { " nodad" } else { "" };
    format!("addr add {address}/{prefix} dev {link}{flags}")
}

/// Creates a veth from the machine's own namespace to the switch. Does not change the machine's
/// sysctls: if they disable IPv6, the interface gets no IPv6 address.
fn connect_root(switch: &Namespace, link: &str) -> Result<()> {
    let lines = [
        "link add root type veth peer name root-peer".to_owned(),
        "link set root master br0 up".to_owned(),
        // Select the namespace by the ID of this process. `netns 1` would select the namespace of
        // process 1, which can be a different namespace in a container.
        format!(
            "link set root-peer name {link} netns {}",
            std::process::id()
        ),
    ];
    ip::batch(switch.name(), &lines)?;
    let disabled = format!("/proc/sys/net/ipv6/conf/{link}/disable_ipv6");
    let has_ipv6 = fs::read_to_string(disabled).is_ok_and(|disabled| disabled.trim() == "0");
    for family in Family::BOTH {
        if family == Family::V4 || has_ipv6 {
            let root = Network::Front.address(family, Host::Root);
            let line = add_address(root, family.prefix_length(), link);
            ip::ip(&line.split(' ').collect::<Vec<_>>())?;
        }
    }
    ip::ip(&["link", "set", link, "up"])
}

/// Connects a host to its router, as the only client of `network`. `gateway` is the router.
fn connect_routed(spec: &Spec, routed: &RoutedHost, network: Network, gateway: Host) -> Result<()> {
    let RoutedHost { router, host } = routed;
    disable_unsolicited_packets(host)?;
    widen_port_range(host)?;
    router.set_sysctl("ipv4/ip_forward", "1")?;
    router.set_sysctl("ipv6/conf/all/forwarding", "1")?;
    let mut router_commands = vec![
        format!(
            "link add {REMOTE_NIC} type veth peer name {NIC} netns {}",
            host.name()
        ),
        format!("link set {REMOTE_NIC} up"),
    ];
    let mut host_commands = vec![format!("link set {NIC} up")];
    for family in Family::BOTH {
        let [gateway, client] =
            [gateway, Host::Client(1)].map(|host| network.address(family, host));
        router_commands.push(add_address(gateway, family.prefix_length(), REMOTE_NIC));
        host_commands.push(add_address(client, family.prefix_length(), NIC));
        host_commands.push(format!("route add default via {gateway}"));
    }
    ip::batch(router.name(), &router_commands)?;
    ip::batch(host.name(), &host_commands)?;
    if spec.checksums_verified {
        ip::disable_checksum_offload(router.name(), REMOTE_NIC)?;
        ip::disable_checksum_offload(host.name(), NIC)?;
    }
    Ok(())
}

/// Makes the router forward packets of up to `mtu` bytes. The limit is set on the routes, not on
/// the links: a link would drop longer packets without an ICMP error, and the host on that link
/// would announce an MSS that already fits, so path MTU discovery would never happen.
fn limit_path_mtu(router: &Namespace, mtu: u16) -> Result<()> {
    let mut lines = Vec::new();
    for family in Family::BOTH {
        for (network, nic) in [(Network::Front, NIC), (Network::Remote, REMOTE_NIC)] {
            let prefix = network.prefix(family);
            // In IPv6, this route does not replace the link's own route, so it needs a lower
            // metric.
            let line = format!("route replace {prefix} dev {nic} mtu {mtu}");
            lines.push(match family {
                Family::V4 => line,
                Family::V6 => format!("{line} metric 1"),
            });
        }
    }
    ip::batch(router.name(), &lines)
}

fn is_next_to_router(lab_link: &Link<'_>) -> bool {
    lab_link.network == Network::Front && lab_link.host != Host::Router
}

fn routes_to_remote() -> Vec<String> {
    let route = |family| {
        let gateway = Network::Front.address(family, Host::Router);
        let prefix = Network::Remote.prefix(family);
        format!("route add {prefix} via {gateway}")
    };
    Family::BOTH.map(route).to_vec()
}

/// Allows tens of thousands of short connections from one address.
fn widen_port_range(client: &Namespace) -> Result<()> {
    client.set_sysctl("ipv4/ip_local_port_range", "10000 65000")
}

/// Disables IPv6 on the switch, so that it sends no packets of its own.
fn disable_ipv6(switch: &Namespace) -> Result<()> {
    switch.set_sysctl("ipv6/conf/all/disable_ipv6", "1")?;
    switch.set_sysctl("ipv6/conf/default/disable_ipv6", "1")
}

/// Keeps bridged packets out of the switch's netfilter, also if Docker has loaded `br_netfilter`.
fn disable_bridge_netfilter(switch: &Namespace) -> Result<()> {
    switch.enter(|| {
        sysctls::set_if_present("bridge/bridge-nf-call-iptables", "0")?;
        sysctls::set_if_present("bridge/bridge-nf-call-ip6tables", "0")
    })
}

/// Disables router solicitations and duplicate address detection, so that the lab's hosts only send
/// the packets of a test. MLD reports remain, but only directly after a link is up. Link-local
/// addresses are kept, because a host uses them for neighbor discovery if the source address of a
/// packet does not belong to its NIC, for example on a router or with a VIP on the loopback
/// interface.
///
/// Must be called before the namespace has a NIC, because a new NIC copies these settings.
fn disable_unsolicited_packets(namespace: &Namespace) -> Result<()> {
    for (key, value) in [
        ("accept_dad", "0"),
        ("accept_ra", "0"),
        ("autoconf", "0"),
        ("dad_transmits", "0"),
        ("mldv2_unsolicited_report_interval", "10"),
        ("router_solicitations", "0"),
    ] {
        namespace.set_sysctl(&format!("ipv6/conf/default/{key}"), value)?;
    }
    Ok(())
}
