//! The setup of most tests: three fake nodes with `lb` in front of them.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use lb_tests::balancer::{Balancer, Configuration, Hook, READ_SERVICE, Status, WRITE_SERVICE};
use lb_tests::binaries;
use lb_tests::fake::{FakeNode, ReportedRole, echo};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, NIC, Namespace, Spec};
use lb_tests::traffic::Failure;
use rustix::net::{self, SocketFlags, SocketType, sockopt};

/// Longest wait for any one event.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A lab with `lb` and three fake nodes. Node 1 is the leader and echoes what clients send. Nodes 2
/// and 3 are replicas and return their ID.
pub struct Site {
    /// Declared before the lab, so that it is dropped first.
    pub balancer: Balancer,
    /// The nodes, starting with node 1.
    pub nodes: Vec<FakeNode>,
    pub lab: Lab,
    family: Family,
}

/// Returns the description of a lab with three nodes for `hook`.
pub fn spec_for(hook: Hook) -> Spec {
    hook.adapt_spec(Spec::for_test(3))
}

impl Site {
    /// Settings of the health checks, with which the servers stay UP even if their threads have to
    /// wait for a CPU.
    pub const CHECK: &str = r#"interval = "250ms", timeout = "250ms", rise = 1, fall = 10"#;

    /// Starts a site with native XDP. `change` modifies the configuration.
    pub fn start(change: impl FnOnce(&mut Configuration)) -> Self {
        Self::with(&spec_for(Hook::Native), Hook::Native, change)
    }

    /// Starts a site in the lab described by `spec`.
    pub fn with(spec: &Spec, hook: Hook, change: impl FnOnce(&mut Configuration)) -> Self {
        Self::with_leader(spec, hook, change, echo)
    }

    /// Same as [`with`](Self::with), but `serve` handles the connections to the leader.
    pub fn with_leader(
        spec: &Spec,
        hook: Hook,
        change: impl FnOnce(&mut Configuration),
        serve: impl Fn(TcpStream) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self::build(spec, Family::V4, hook, change, serve)
    }

    /// Same as [`with`](Self::with), over IPv4 or IPv6.
    pub fn in_family(
        family: Family,
        spec: &Spec,
        hook: Hook,
        change: impl FnOnce(&mut Configuration),
    ) -> Self {
        Self::build(spec, family, hook, change, echo)
    }

    /// Same as [`in_family`](Self::in_family), with native XDP. `serve` handles the connections to
    /// the leader.
    pub fn in_family_with_leader(
        family: Family,
        change: impl FnOnce(&mut Configuration),
        serve: impl Fn(TcpStream) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self::build(&spec_for(Hook::Native), family, Hook::Native, change, serve)
    }

    fn build(
        spec: &Spec,
        family: Family,
        hook: Hook,
        change: impl FnOnce(&mut Configuration),
        serve: impl Fn(TcpStream) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        let lab = Lab::new(spec).unwrap();
        let (at, role) = (lab.node_address(family, 1), ReportedRole::leader(1));
        let mut nodes = vec![FakeNode::start_with_api(lab.node(1), 1, at, role, serve).unwrap()];
        for id in [2, 3] {
            let (at, role) = (lab.node_address(family, id), ReportedRole::replica(1));
            nodes.push(FakeNode::start(lab.node(id), id as u64, at, role).unwrap());
        }
        let mut configuration = Configuration::for_family(&lab, family);
        configuration.hook = hook;
        configuration.check = Self::CHECK.to_owned();
        change(&mut configuration);
        let mut site = Self {
            balancer: Balancer::start(&lab, &configuration).unwrap(),
            nodes,
            lab,
            family,
        };
        site.wait_for_all_targets();
        site
    }

    /// Waits until both services have all their targets. Until a replica is found and has a route,
    /// the leader is the target of the read service.
    pub fn wait_for_all_targets(&mut self) {
        let has_all_targets = |status: &Status| {
            status.targets(WRITE_SERVICE) == ["n1"] && status.targets(READ_SERVICE) == ["n2", "n3"]
        };
        self.balancer
            .wait_for_status("waiting for all targets", WAIT_TIMEOUT, has_all_targets)
            .unwrap();
    }

    pub fn client(&self) -> &Namespace {
        self.lab.client()
    }

    /// Opens a connection to the write service from the client port `port`.
    pub fn connect_from(&self, port: u16) -> Result<Echo, Failure> {
        let from = SocketAddr::new(self.family.unspecified(), port);
        self.client()
            .enter(|| Echo::connect(from, self.family.write()))
    }

    /// Opens a connection to the write service from any port.
    pub fn connect(&self) -> Result<Echo, Failure> {
        self.connect_from(0)
    }

    /// Runs an `lb` command and returns its output as text.
    pub fn lb_output(&self, arguments: &[&str]) -> String {
        let output = Command::new(binaries::find("lb").unwrap())
            .args(arguments)
            .arg("--socket")
            .arg(self.balancer.socket())
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{stderr}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs `ip` or `ethtool` with the balancer's NIC as its last argument, and returns the output.
    pub fn nic(&self, program: &str, arguments: &[&str]) -> String {
        nic(&self.lab, program, arguments)
    }
}

/// Runs `program` in the balancer's namespace, with the name of the NIC as its last argument.
/// Returns the output.
pub fn nic(lab: &Lab, program: &str, arguments: &[&str]) -> String {
    let mut command = Command::new(program);
    command.args(arguments).arg(NIC);
    let output = lab.balancer().enter(move || command.output()).unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A connection to an echo server.
#[derive(Debug)]
pub struct Echo(TcpStream);

impl Echo {
    /// Connects from the calling thread's namespace. If the address or port in `from` is 0, the
    /// kernel selects one.
    pub fn connect(from: SocketAddr, target: SocketAddr) -> Result<Self, Failure> {
        let connect = || -> io::Result<TcpStream> {
            let family = Family::of(target.ip()).address_family();
            // Child processes must not inherit the socket, because they would keep the connection
            // open.
            let cloexec = SocketFlags::CLOEXEC;
            let socket = net::socket_with(family, SocketType::STREAM, cloexec, None)?;
            sockopt::set_socket_reuseaddr(&socket, true)?;
            // For a blocking socket, this is also the timeout of `connect()`.
            sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(WAIT_TIMEOUT / 4))?;
            net::bind(&socket, &from)?;
            net::connect(&socket, &target)?;
            let stream = TcpStream::from(socket);
            stream.set_read_timeout(Some(WAIT_TIMEOUT / 4))?;
            stream.set_nodelay(true)?;
            Ok(stream)
        };
        Ok(Self(connect()?))
    }

    /// Sends a byte and waits until it comes back.
    pub fn ping(&mut self) -> Result<(), Failure> {
        self.0.write_all(b"x")?;
        self.0.read_exact(&mut [0])?;
        Ok(())
    }

    /// Returns the client's address and port, in the format of `lb flows`.
    pub fn client(&self) -> String {
        self.0.local_addr().unwrap().to_string()
    }

    /// Ends the connection with a RST.
    pub fn abort(self) {
        sockopt::set_socket_linger(&self.0, Some(Duration::ZERO)).unwrap();
    }

    pub fn stream(&self) -> &TcpStream {
        &self.0
    }
}
