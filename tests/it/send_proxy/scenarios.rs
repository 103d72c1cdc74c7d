//! What can happen to a connection with a header, for any server: a lost header, a wait in the
//! queue, and the failure of a balancer.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::thread;

use lb_tests::balancer::{Balancer, Hook};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, NIC, Namespace, Spec, firewall, join_result};
use lb_tests::wait::wait_until;

use crate::fixture::WAIT_TIMEOUT;
use crate::pair::replication::{move_vip, write_key};

/// Port of the server.
pub const PORT: u16 = 9000;
/// The line that gives the service a queue.
pub const QUEUE: &str = "queue_timeout = \"60s\"\n";
const SERVICE: &str = "s";

/// Drops retransmitted SYN+ACKs, so that only the server's duplicate ACK can repeat a header.
const ONE_SYN_ACK: &str = "table inet one_syn_ack {
    set seen {
        typeof tcp dport
        flags dynamic
    }
    chain prerouting {
        type filter hook prerouting priority raw
        tcp flags syn / syn,rst tcp dport @seen drop
        tcp flags syn / syn,rst add @seen { tcp dport }
    }
}";

/// The client's side of a server's protocol. The methods panic if the server's answer is wrong.
pub trait Protocol: Sync {
    /// Returns true if the client sends data before it has received any.
    fn client_speaks_first(&self) -> bool;
    /// Begins a session, and checks that the server knows the client's address.
    fn begin(&self, stream: &mut TcpStream);
    /// Sends a request in an open session, and checks the answer.
    fn exchange(&self, stream: &mut TcpStream);
}

/// Creates a lab with one node, in which all hosts verify checksums.
pub fn lab(hook: Hook, balancers: usize) -> Lab {
    let spec = Spec::for_test(1).balancers(balancers).checksums_verified();
    Lab::new(&hook.adapt_spec(spec)).unwrap()
}

/// One balancer or a pair, in front of a server.
pub struct Setup {
    // The fields are dropped in this order, so the lab must come after the balancers.
    pub balancers: Vec<Balancer>,
    pub lab: Lab,
    server: SocketAddr,
}

impl Setup {
    /// Starts the balancers, and waits until the server is UP. `pool` has more keys of the pool.
    pub fn start(lab: Lab, hook: Hook, server: SocketAddr, pool: &str) -> Self {
        let family = Family::of(server.ip());
        let mut toml = format!("interface = \"{NIC}\"\nhook = \"{}\"\n", hook.name());
        let is_pair = lab.balancers().len() > 1;
        if is_pair {
            let key = write_key(&lab, "peers.key", "0123456789abcdef");
            let addresses = [1, 2].map(|number| family.nth_balancer(number).to_string());
            toml += &format!(
                "vips = \"external\"\npeers = {{ balancers = {addresses:?}, key_file = {key:?} }}\n"
            );
            // Only the neighbours' tables move the VIP, and no host has it.
            toml += "firewall = \"bypass\"\n";
            move_vip(&lab, lab.clients(), family, 0);
            move_vip(&lab, lab.nodes(), family, 0);
        }
        toml += &format!(
            "[pool.p]\nserver = [\"{server}\"]\n{pool}\n\
             check.interval = \"250ms\"\ncheck.timeout = \"5s\"\ncheck.rise = 1\ncheck.fall = 10\n\
             [service.{SERVICE}]\nlisten = \"{}\"\npool = \"p\"\nroute = \"any\"\n{QUEUE}",
            family.write()
        );
        let mut balancers = Balancer::on_each(&lab, &toml).unwrap();
        for balancer in &mut balancers {
            balancer.start_process().unwrap();
        }
        let mut setup = Self {
            balancers,
            lab,
            server,
        };
        setup.wait_for_targets(1);
        setup
    }

    /// Waits until each balancer has `count` servers, a queue, and the connections of its peer.
    pub fn wait_for_targets(&mut self, count: usize) {
        for balancer in &mut self.balancers {
            let ready = balancer.wait_for_status("the servers", WAIT_TIMEOUT, |status| {
                status.targets(SERVICE).len() == count
                    && status.services[0].queue.is_some()
                    && status
                        .peer
                        .as_ref()
                        .is_none_or(|peer| peer.connected && peer.synced)
            });
            ready.unwrap();
        }
    }

    /// Changes the file of the first balancer, and reloads it.
    pub fn reload(&mut self, change: impl FnOnce(String) -> String) {
        let path = self.balancers[0].configuration();
        fs::write(path, change(fs::read_to_string(path).unwrap())).unwrap();
        self.balancers[0].reload().unwrap();
    }

    fn family(&self) -> Family {
        Family::of(self.server.ip())
    }

    /// Returns the number of packets with this verdict reason at the first balancer.
    pub fn packets(&self, reason: &str) -> u64 {
        self.balancers[0].stats().unwrap().packets(reason)
    }

    /// Opens a connection, and checks the first two exchanges on it.
    pub fn open(&self, protocol: &impl Protocol) -> TcpStream {
        open(self.lab.client(), self.family(), protocol)
    }

    /// Checks a connection whose first header does not reach the server.
    pub fn check_lost_header(&self, protocol: &impl Protocol) {
        let family = self.family();
        let ip = if family == Family::V4 { "ip" } else { "ip6" };
        // A pair uses the VIP as the source address of clients' connections.
        let (host, checks) = match self.server.ip() == family.balancer() {
            true => (self.lab.balancer(), "iif lo".to_owned()),
            false if self.balancers.len() > 1 => {
                (self.lab.node(1), format!("{ip} saddr != {}", family.vip()))
            }
            false => (self.lab.node(1), "tcp sport >= 32768".to_owned()),
        };
        // The client's data can overtake the header on another CPU, so the rule looks for the
        // signatures of both versions. The chain comes before connection tracking.
        let rules = format!(
            "table inet loss {{
                set seen {{
                    typeof tcp sport
                    flags dynamic
                }}
                chain prerouting {{
                    type filter hook prerouting priority raw
                    {checks} accept
                    tcp sport @seen accept
                    tcp dport {PORT} @ih,0,32 {{ 0x50524f58, 0x0d0a0d0a }} add @seen {{ tcp sport }} drop
                }}
            }}"
        );
        firewall::load(host, &rules).unwrap();
        let repeated = self.packets("header_repeated");
        if protocol.client_speaks_first() {
            firewall::load(self.lab.client(), ONE_SYN_ACK).unwrap();
        }
        let stream = self.open(protocol);
        if protocol.client_speaks_first() {
            assert!(self.packets("header_repeated") > repeated);
            firewall::load(self.lab.client(), "delete table inet one_syn_ack").unwrap();
        }
        let client = stream.local_addr().unwrap();
        let flows = self.balancers[0].flows().unwrap().flows;
        let flow = flows.iter().find(|flow| flow.client == client.to_string());
        let source: SocketAddr = flow.unwrap().snat.parse().unwrap();
        // This fails if no segment of the connection was dropped.
        let delete = format!("delete element inet loss seen {{ {} }}", source.port());
        firewall::load(host, &delete).unwrap();
        firewall::load(host, "delete table inet loss").unwrap();
    }

    /// Checks a connection that waits in the queue. The client's own SYNs cannot open it.
    pub fn check_queue(&mut self, protocol: &impl Protocol) {
        let (client, family) = (self.lab.client(), self.family());
        firewall::drop_retransmitted_syns(client).unwrap();
        self.balancers[0].lb(&["pause", SERVICE]).unwrap();
        let before = self.packets("queued");
        thread::scope(|scope| {
            let waiting = scope.spawn(|| open(client, family, protocol));
            assert!(wait_until(WAIT_TIMEOUT, || self.packets("queued") > before));
            self.balancers[0].lb(&["resume", SERVICE]).unwrap();
            join_result(waiting.join());
        });
        firewall::load(client, "delete table inet one_syn").unwrap();
    }

    /// Checks that a connection continues after the first balancer has lost power, and that the
    /// second balancer sends headers, too.
    pub fn check_failover(&mut self, protocol: &impl Protocol) {
        let mut stream = self.open(protocol);
        let client = stream.local_addr().unwrap().to_string();
        let is_replicated = || {
            let flows = self.balancers[1].flows().unwrap().flows;
            flows.iter().any(|flow| flow.client == client)
        };
        assert!(wait_until(WAIT_TIMEOUT, is_replicated));
        self.lab.unplug_balancer(1).unwrap();
        self.balancers[0].kill().unwrap();
        for hosts in [self.lab.clients(), self.lab.nodes()] {
            move_vip(&self.lab, hosts, self.family(), 1);
        }
        protocol.exchange(&mut stream);
        self.open(protocol);
    }
}

fn open(client: &Namespace, family: Family, protocol: &impl Protocol) -> TcpStream {
    let connect = || TcpStream::connect_timeout(&family.write(), WAIT_TIMEOUT);
    let mut stream = client.enter(connect).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    protocol.begin(&mut stream);
    protocol.exchange(&mut stream);
    stream
}
