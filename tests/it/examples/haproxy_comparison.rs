//! Compares `lb` with HAProxy in the examples that replace a HAProxy. HAProxy runs with the
//! example's `haproxy.cfg` on the balancer's own address, and `lb` on the VIP, with the
//! configuration that `lb import` creates from `haproxy.cfg`. Clients must reach the same nodes
//! through both load balancers. The tests then repeat the comparison with the example's own
//! `lb.toml`.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use lb_tests::balancer::Balancer;
use lb_tests::lab::{Lab, NIC, Process, Spec, address};
use lb_tests::wait::{wait_for, wait_until};
use lb_tests::{binaries, privilege};

use super::servers::{Servers, directory_of};

/// Timeout for the start of the servers and for a failover. A RabbitMQ cluster needs several
/// minutes on a busy machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of connections to find out which nodes answer. An example has at most three nodes. They
/// get connections in turn, so each node gets at least one.
const CONNECTIONS: usize = 9;

/// Returns the ID of the node that answers at an address.
type FindNode = fn(SocketAddr) -> Result<usize>;

/// Binds HAProxy to the balancer's own address. With a wildcard, it has the VIP's ports, too.
pub fn without_wildcards(haproxy_cfg: &str) -> String {
    haproxy_cfg.replace("bind *:", &format!("bind {}:", address::BALANCER))
}

/// An example on the lab's nodes, with both load balancers.
pub struct Comparison {
    // The order of the fields is the order in which they are dropped.
    pub balancer: Balancer,
    haproxy: Process,
    pub servers: Servers,
    pub lab: Lab,
    example: &'static str,
    find_node: FindNode,
}

impl Comparison {
    /// Starts everything. If a requirement is missing, prints its name and returns `None`.
    pub fn start(
        example: &'static str,
        requirements: &[&str],
        nodes: usize,
        find_node: FindNode,
    ) -> Option<Self> {
        if !privilege::has_requirements(&[requirements, &["haproxy"]].concat()) {
            return None;
        }
        let lab = Lab::new(&Spec::for_test(nodes)).unwrap();
        let servers = Servers::start(&lab, example).unwrap();
        let haproxy_file = directory_of(example).join("haproxy.cfg");
        let own_file = lab.run_directory().join("haproxy.cfg");
        let text = fs::read_to_string(&haproxy_file).unwrap();
        fs::write(&own_file, without_wildcards(&text)).unwrap();
        let mut haproxy = Command::new("haproxy");
        haproxy.args(["-db", "-f"]).arg(&own_file);
        let log = lab.run_directory().join("haproxy.log");
        let haproxy = lab.balancer().spawn_server(haproxy, &log).unwrap();
        let vip = address::VIP.to_string();
        let mut import = Command::new(binaries::find("lb").unwrap());
        import.arg("import").arg(&haproxy_file);
        import.args(["--interface", NIC, "--address", &vip]);
        let toml = output_of(import).unwrap();
        let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
        assert_valid_configuration(&balancer);
        balancer.start_process().unwrap();
        Some(Self {
            balancer,
            haproxy,
            servers,
            lab,
            example,
            find_node,
        })
    }

    /// Restarts `lb` with the example's own configuration, modified by `change`.
    pub fn restart_with_example(&mut self, change: impl FnOnce(&mut String)) {
        let mut toml = fs::read_to_string(directory_of(self.example).join("lb.toml")).unwrap();
        change(&mut toml);
        assert!(self.balancer.terminate().unwrap().success());
        fs::write(self.balancer.configuration(), toml).unwrap();
        assert_valid_configuration(&self.balancer);
        self.balancer.start_process().unwrap();
    }

    /// Waits until clients of this port reach exactly these nodes through each load balancer.
    pub fn expect_nodes(&self, port: u16, nodes: &[usize]) {
        self.expect_nodes_through(address::BALANCER, port, nodes);
        self.expect_nodes_through(address::VIP, port, nodes);
    }

    /// Waits like [`expect_nodes`](Self::expect_nodes), but for HAProxy ([`address::BALANCER`]) or
    /// `lb` ([`address::VIP`]) only.
    pub fn expect_nodes_through(&self, balancer: Ipv4Addr, port: u16, nodes: &[usize]) {
        let target = SocketAddr::from((balancer, port));
        let expected = BTreeSet::from_iter(nodes.iter().copied());
        let mut found = Ok(BTreeSet::new());
        let is_expected = wait_until(WAIT_TIMEOUT, || {
            found = self.nodes_at(target);
            found.as_ref().is_ok_and(|found| *found == expected)
        });
        assert!(
            is_expected,
            "connections to {target} reach {found:?} instead of {expected:?}\n{}",
            self.logs()
        );
    }

    /// Waits until both load balancers send clients of this port to the same single node, and
    /// returns it.
    pub fn common_node(&self, port: u16) -> usize {
        let nodes_through = |ip: Ipv4Addr| self.nodes_at((ip, port).into());
        let agreed = wait_for(WAIT_TIMEOUT, || {
            let found = nodes_through(address::BALANCER).ok()?;
            let is_same_node = found.len() == 1 && nodes_through(address::VIP).ok()? == found;
            found.first().copied().filter(|_| is_same_node)
        });
        agreed.unwrap_or_else(|| {
            panic!(
                "lb and HAProxy do not select the same single node\n{}",
                self.logs()
            )
        })
    }

    fn nodes_at(&self, target: SocketAddr) -> Result<BTreeSet<usize>> {
        let client = self.lab.client();
        client.enter(|| (0..CONNECTIONS).map(|_| (self.find_node)(target)).collect())
    }

    /// Returns the status and the logs, for error messages.
    pub fn logs(&self) -> String {
        format!(
            "lb status: {:?}\nlb's log:\n{}\nHAProxy's log:\n{}\n{}",
            self.balancer.status(),
            self.balancer.output(),
            self.haproxy.output(),
            self.servers.logs()
        )
    }
}

fn assert_valid_configuration(balancer: &Balancer) {
    let mut check = Command::new(binaries::find("lb").unwrap());
    check
        .args(["check", "--offline", "-f"])
        .arg(balancer.configuration());
    output_of(check).unwrap();
}

/// Returns the output of a command, which must succeed.
fn output_of(mut command: Command) -> Result<String> {
    let output = command.output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {stderr}");
    Ok(String::from_utf8(output.stdout)?)
}
