//! The network of a cloud: hosts have /32 addresses, and reach each other only through a gateway
//! that drops foreign source addresses.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, NIC, Namespace, Spec, firewall, ip};

const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 87, 0, 1);

/// A virtual machine.
#[derive(Clone)]
pub struct Machine {
    pub namespace: Namespace,
    pub address: IpAddr,
    /// The gateway's interface to this machine.
    port: String,
}

/// A lab in which the switch is the gateway.
pub struct Cloud {
    pub client: Machine,
    /// The machine for the provider's proxy and health checks.
    pub provider: Machine,
    /// A machine without a server.
    pub balancer: Machine,
    pub nodes: [Machine; 3],
    pub lab: Lab,
}

impl Cloud {
    pub fn new() -> Self {
        let lab = Lab::new(&Spec::for_test(3).clients(2).without_peer_program()).unwrap();
        let machine = |namespace: &Namespace, address, port: &str| Machine {
            namespace: namespace.clone(),
            address,
            port: port.to_owned(),
        };
        let family = Family::V4;
        let cloud = Self {
            client: machine(lab.client(), family.client(1), "client"),
            provider: machine(&lab.clients()[1], family.client(2), "client2"),
            balancer: machine(lab.balancer(), family.balancer(), "balancer"),
            nodes: [1, 2, 3].map(|id| machine(lab.node(id), family.node(id), &format!("n{id}"))),
            lab,
        };
        cloud.start_gateway();
        let other_machines = [&cloud.client, &cloud.provider, &cloud.balancer];
        for machine in other_machines.into_iter().chain(&cloud.nodes) {
            cloud.connect(machine);
        }
        cloud
    }

    fn start_gateway(&self) {
        let gateway = self.lab.switch();
        gateway.set_sysctl("ipv4/ip_forward", "1").unwrap();
        // The first counter of the table `lab` is the result of `firewall::dropped_packets`. The
        // second chain stands for the provider's stateful firewall.
        self.load_rules(
            "table inet lab {
                set sources { type ifname . ipv4_addr; }
                set dropped { type ipv4_addr . inet_service; flags dynamic; }
                chain source_check {
                    type filter hook prerouting priority raw
                    iifname . ip saddr != @sources counter drop
                }
                chain forward {
                    type filter hook forward priority filter
                    ct state invalid add @dropped { ip saddr . tcp sport }
                    ct state invalid add @dropped { ip daddr . tcp dport }
                    ct state invalid drop
                }
            }",
        );
    }

    fn connect(&self, machine: &Machine) {
        let Machine { address, port, .. } = machine;
        self.allow_source(machine, *address);
        let gateway = self.lab.switch();
        // Otherwise the kernel could drop a foreign source address without counting it.
        for interface in ["all", port] {
            let key = format!("ipv4/conf/{interface}/rp_filter");
            gateway.set_sysctl(&key, "0").unwrap();
        }
        let lines = [
            format!("link set {port} nomaster"),
            format!("address add {GATEWAY}/32 dev {port}"),
            format!("route add {address}/32 dev {port}"),
        ];
        ip::batch(gateway.name(), &lines).unwrap();
        let lines = [
            format!("address flush dev {NIC} scope global"),
            format!("address add {address}/32 dev {NIC}"),
            format!("route add {GATEWAY} dev {NIC}"),
            format!("route add default via {GATEWAY}"),
        ];
        ip::batch(machine.namespace.name(), &lines).unwrap();
    }

    /// Returns true if the gateway's firewall has dropped a packet of the connection that a server
    /// sees from `source`.
    pub fn has_dropped(&self, source: SocketAddr) -> bool {
        let (address, port) = (source.ip(), source.port());
        let query = format!("get element inet lab dropped {{ {address} . {port} }}");
        firewall::load(self.lab.switch(), &query).is_ok()
    }

    /// Makes the gateway's firewall accept all packets of the connection that a server sees from
    /// `source`, with any sequence numbers.
    pub fn exempt(&self, source: SocketAddr) {
        let (address, port) = (source.ip(), source.port());
        self.load_rules(&format!(
            "insert rule inet lab forward ip saddr {address} tcp sport {port} accept
            insert rule inet lab forward ip daddr {address} tcp dport {port} accept"
        ));
    }

    /// Adds nftables rules to the gateway.
    pub fn load_rules(&self, rules: &str) {
        firewall::load(self.lab.switch(), rules).unwrap();
    }

    /// Lets `machine` send packets from `source`.
    pub fn allow_source(&self, machine: &Machine, source: IpAddr) {
        let port = &machine.port;
        self.load_rules(&format!(
            "add element inet lab sources {{ {port:?} . {source} }}"
        ));
    }

    /// Undoes [`allow_source`](Self::allow_source).
    pub fn forbid_source(&self, machine: &Machine, source: IpAddr) {
        let port = &machine.port;
        self.load_rules(&format!(
            "delete element inet lab sources {{ {port:?} . {source} }}"
        ));
    }

    /// Delivers the packets for `destination` to `machine`, unchanged.
    pub fn route(&self, destination: IpAddr, machine: &Machine) {
        let Machine { address, port, .. } = machine;
        let line = format!("route replace {destination} via {address} dev {port}");
        ip::batch(self.lab.switch().name(), &[line]).unwrap();
    }

    /// Disconnects `machine` from the gateway.
    pub fn unplug(&self, machine: &Machine) {
        let line = format!("link set {} down", machine.port);
        ip::batch(self.lab.switch().name(), &[line]).unwrap();
    }

    /// Returns the number of packets that the gateway has dropped for their source address.
    pub fn foreign_packets(&self) -> u64 {
        firewall::dropped_packets(self.lab.switch()).unwrap()
    }
}
