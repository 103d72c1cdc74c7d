//! Balancers with the same configuration select the same servers without exchanging any state.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;

use lb_tests::balancer::Balancer;
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, NIC, Spec};
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::traffic::frames::mac_address;

use crate::fixture::{ServerConnection, WAIT_TIMEOUT, patient_configuration};

const SERVERS: usize = 5;
/// The client ports that are compared.
const PORTS: std::ops::Range<u16> = 20_000..20_100;
const FAMILY: Family = Family::V4;

/// Two balancers with a service on all servers. The test selects which one gets the client's
/// packets, like a router would.
struct BalancerPair {
    // The fields are dropped in this order, so the lab must be last.
    balancers: Vec<Balancer>,
    _servers: Vec<FakeNode>,
    lab: Lab,
}

impl BalancerPair {
    fn start(read_service: &str) -> Self {
        let lab = Lab::new(&Spec::for_test(SERVERS).balancers(2)).unwrap();
        let mut servers = Vec::new();
        for id in 1..=SERVERS {
            lab.add_vips_to_loopback(id).unwrap();
            for at in [lab.node_address(FAMILY, id), FAMILY.vip()] {
                let node = FakeNode::start(lab.node(id), id as u64, at, ReportedRole::replica(1));
                servers.push(node.unwrap());
            }
        }
        let mut configuration = patient_configuration(&lab, FAMILY);
        configuration.top = "vips = \"external\"".to_owned();
        // Neither balancer has the VIP.
        configuration.obeys_firewall = false;
        configuration.read_route = "any";
        configuration.read_service = read_service.to_owned();
        let mut balancers = Balancer::on_each(&lab, &configuration.to_toml()).unwrap();
        for balancer in &mut balancers {
            balancer.start_process().unwrap();
        }
        for balancer in &mut balancers {
            let all = balancer.wait_for_status("all servers", WAIT_TIMEOUT, |status| {
                status
                    .services
                    .iter()
                    .any(|service| service.targets.len() == SERVERS)
            });
            all.unwrap();
        }
        Self {
            balancers,
            _servers: servers,
            lab,
        }
    }

    /// Sends the client's future packets for the VIP to balancer `index`.
    fn route_through(&self, index: usize) {
        let mac = mac_address(&self.lab.balancers()[index]).unwrap();
        let mac = mac.map(|octet| format!("{octet:02x}")).join(":");
        let mut command = Command::new("ip");
        command.args(["-n", self.lab.client().name(), "neighbour", "replace"]);
        command.arg(FAMILY.vip().to_string());
        command.args(["lladdr", &mac, "dev", NIC, "nud", "permanent"]);
        assert!(command.status().unwrap().success());
    }

    fn connect(&self, port: u16) -> Result<ServerConnection, Failure> {
        let from = SocketAddr::new(FAMILY.client(1), port);
        let client = self.lab.client();
        client.enter(|| ServerConnection::connect(from, FAMILY.read()))
    }

    /// Returns the server that is selected for each client port.
    fn selected_servers(&self) -> BTreeMap<u16, u64> {
        let choice = |port| {
            let connection = self.connect(port).unwrap();
            let server = connection.server;
            connection.abort();
            (port, server)
        };
        PORTS.map(choice).collect()
    }
}

#[test]
fn both_balancers_select_the_same_server_for_a_client() {
    privileged!();
    for read_service in ["", "algorithm = \"source-hash\""] {
        let pair = BalancerPair::start(read_service);
        pair.route_through(0);
        let selected_by_first = pair.selected_servers();
        pair.route_through(1);
        assert_eq!(pair.selected_servers(), selected_by_first, "{read_service}");
        let opened = |balancer: &Balancer| balancer.stats().unwrap().packets("opened");
        for balancer in &pair.balancers {
            assert!(opened(balancer) >= PORTS.len() as u64);
        }
        let servers: Vec<u64> = selected_by_first.into_values().collect();
        let is_single_server = servers.iter().all(|&server| server == servers[0]);
        assert_eq!(
            is_single_server,
            read_service.contains("source-hash"),
            "{servers:?}"
        );
    }
}

mod variants {
    use super::*;

    #[test]
    fn an_open_connection_that_moves_to_the_other_balancer_is_reset_in_every_mode() {
        privileged!();
        for mode in ["nat", "dsr"] {
            let pair = BalancerPair::start(&format!("mode = \"{mode}\""));
            pair.route_through(0);
            let mut connection = pair.connect(0).unwrap();
            connection.ping().unwrap();
            pair.route_through(1);
            // The other balancer would select the same server, but it does not know the connection.
            assert_eq!(connection.ping(), Err(Failure::Reset), "{mode}");
            let stats = pair.balancers[1].stats().unwrap();
            assert!(stats.packets("unknown_flow") > 0, "{mode}");
            // A new connection works immediately.
            pair.connect(0).unwrap().ping().unwrap();
        }
    }
}
