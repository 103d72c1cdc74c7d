//! Three hosts that each have a balancer and a server. The test decides which of them has the VIP.

use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::slice;

use lb_tests::balancer::{
    Balancer, Configuration, Hook, READ_SERVICE, ServerEntry, Status, WRITE_SERVICE,
};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::{FakeNode, ReportedRole, Server};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, NIC, Namespace, ReversePathFilter, Spec};

use super::replication::{move_vip, open_connections, write_key};
use crate::fixture::{WAIT_TIMEOUT, ip, patient_configuration};

pub const HOSTS: usize = 3;
/// The port on which the servers answer a [`Session`].
pub const SESSION_PORT: u16 = 9000;
/// The length of the answer to `bulk`.
const BULK_LENGTH: usize = 1 << 20;

pub struct Hosts {
    // The fields are dropped in this order, so the lab must be last.
    pub balancers: Vec<Balancer>,
    pub nodes: Vec<FakeNode>,
    pub servers: Vec<Option<Server>>,
    pub lab: Lab,
    pub family: Family,
    /// The host with the VIP.
    active: Option<usize>,
}

impl Hosts {
    /// Starts the hosts. The first has the leader, and none has the VIP.
    pub fn start(hook: Hook, family: Family, delivery: &str) -> Self {
        Self::start_with(hook, family, delivery, |_| {})
    }

    pub fn start_with(
        hook: Hook,
        family: Family,
        delivery: &str,
        change: impl FnOnce(&mut Configuration),
    ) -> Self {
        let spec = Spec::for_test(1).balancers(HOSTS).checksums_verified();
        let lab = Lab::new(&hook.adapt_spec(spec)).unwrap();
        let addresses: Vec<IpAddr> = (1..=HOSTS).map(|n| family.nth_balancer(n)).collect();
        let (mut nodes, mut servers) = (Vec::new(), Vec::new());
        for (index, (host, &address)) in lab.balancers().iter().zip(&addresses).enumerate() {
            // The default of the RHEL family.
            host.set_reverse_path_filter(ReversePathFilter::Strict)
                .unwrap();
            let role = match index {
                0 => ReportedRole::leader(1),
                _ => ReportedRole::replica(1),
            };
            nodes.push(FakeNode::start(host, index as u64, address, role).unwrap());
            let server = Server::start(host, (address, SESSION_PORT), move |stream| {
                serve(index, &stream)
            });
            servers.push(server.ok());
        }
        let key = write_key(&lab, "peers.key", "0123456789abcdef");
        let quoted: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        let entry = |(index, &address)| ServerEntry::new(format!("h{index}"), (address, API_PORT));
        let service = format!("server_port = {SESSION_PORT}\n");
        let mut configuration = Configuration {
            hook,
            servers: addresses.iter().enumerate().map(entry).collect(),
            top: format!(
                "vips = \"external\"\npeers = {{ balancers = {quoted:?}, key_file = {key:?}, \
                 delivery = {delivery:?} }}"
            ),
            check: r#"interval = "250ms", timeout = "1s", rise = 1, fall = 3"#.to_owned(),
            read_route: "any",
            read_service: format!("{service}algorithm = \"round-robin\"\n"),
            write_service: service,
            ..patient_configuration(&lab, family)
        };
        change(&mut configuration);
        let mut balancers = Balancer::on_each(&lab, &configuration.to_toml()).unwrap();
        for balancer in &mut balancers {
            balancer.start_process().unwrap();
        }
        let mut hosts = Self {
            balancers,
            nodes,
            servers,
            lab,
            family,
            active: None,
        };
        (0..HOSTS).for_each(|index| hosts.wait_until_connected(index));
        hosts
    }

    pub fn wait_for(&mut self, index: usize, what: &str, condition: impl Fn(&Status) -> bool) {
        let status = self.balancers[index].wait_for_status(what, 2 * WAIT_TIMEOUT, condition);
        status.unwrap();
    }

    pub fn wait_until_connected(&mut self, index: usize) {
        self.wait_for(index, "all servers and peers", |status| {
            status.targets(READ_SERVICE).len() == HOSTS
                && status.targets(WRITE_SERVICE).len() == 1
                && status
                    .peers
                    .iter()
                    .all(|peer| peer.connected && peer.synced)
        });
    }

    /// Waits until each of these balancers has `count` open connections.
    pub fn wait_for_connections(&mut self, indexes: &[usize], count: usize) {
        for &index in indexes {
            let what = format!("{count} connections on host {index}");
            self.wait_for(index, &what, |status| {
                open_connections(status) == count as u64
            });
        }
    }

    pub fn host(&self, index: usize) -> &Namespace {
        &self.lab.balancers()[index]
    }

    /// Adds the VIP to a host, or with `verb` "delete", removes it.
    pub fn change_address(&self, index: usize, verb: &str) {
        let (vip, length) = (self.family.vip(), self.family.host_prefix_length());
        let options = if vip.is_ipv6() && verb == "add" {
            " nodad preferred_lft 0"
        } else {
            ""
        };
        ip(
            self.host(index),
            &format!("address {verb} {vip}/{length} dev {NIC}{options}"),
        );
    }

    /// Makes `host` send its packets for the VIP to the balancer `index`.
    pub fn point(&self, host: &Namespace, index: usize) {
        move_vip(&self.lab, slice::from_ref(host), self.family, index);
    }

    /// Moves the VIP, as keepalived does.
    pub fn move_vip(&mut self, index: usize) {
        if let Some(previous) = self.active.replace(index) {
            self.change_address(previous, "delete");
        }
        self.change_address(index, "add");
        let others = [self.lab.client(), self.lab.nat()];
        for host in self.lab.balancers().iter().chain(others) {
            self.point(host, index);
        }
    }

    pub fn power_off(&mut self, index: usize) {
        self.lab.unplug_balancer(index + 1).unwrap();
        self.balancers[index].kill().unwrap();
    }

    /// Opens a session with each server.
    pub fn open_to_each(&self, client: &Namespace) -> Vec<Session> {
        let open = |_| Session::open(client, self.family.read());
        let mut sessions: Vec<Session> = (0..HOSTS).map(open).collect();
        sessions.sort_by_key(|session| session.server);
        let servers: Vec<usize> = sessions.iter().map(|session| session.server).collect();
        assert_eq!(servers, [0, 1, 2]);
        sessions
    }
}

/// Answers the commands of a [`Session`]. Any other line is repeated.
fn serve(index: usize, mut stream: &TcpStream) -> io::Result<()> {
    let client = stream.peer_addr()?.ip();
    for line in BufReader::new(stream).lines() {
        match line?.trim_end() {
            "who" => stream.write_all(format!("{index} {client}\n").as_bytes())?,
            "bulk" => stream.write_all(&vec![b'x'; BULK_LENGTH])?,
            "close" => break,
            other => stream.write_all(format!("{other}\n").as_bytes())?,
        }
    }
    Ok(())
}

/// A connection of a client.
#[derive(Debug)]
pub struct Session {
    stream: BufReader<TcpStream>,
    /// The index of the server's host.
    pub server: usize,
    /// The client's address as the server sees it.
    pub seen_as: IpAddr,
    /// The line that the server has received before the client's first line.
    pub header: Option<String>,
}

impl Session {
    pub fn open(client: &Namespace, service: SocketAddr) -> Self {
        let stream = client.enter(|| TcpStream::connect_timeout(&service, 2 * WAIT_TIMEOUT));
        Self::over(stream.unwrap())
    }

    pub fn over(stream: TcpStream) -> Self {
        stream.set_read_timeout(Some(3 * WAIT_TIMEOUT)).unwrap();
        let mut stream = BufReader::new(stream);
        let mut answer = ask(&mut stream, "who\n").unwrap();
        let header = answer.starts_with("PROXY").then(|| {
            let next = ask(&mut stream, "").unwrap();
            std::mem::replace(&mut answer, next)
        });
        let (server, seen_as) = answer.split_once(' ').unwrap();
        Self {
            stream,
            server: server.parse().unwrap(),
            seen_as: seen_as.parse().unwrap(),
            header,
        }
    }

    #[track_caller]
    pub fn assert_works(&mut self) {
        self.send_ping();
        self.expect_ping();
    }

    #[track_caller]
    pub fn send_ping(&self) {
        let sent = self.stream.get_ref().write_all(b"ping\n");
        assert!(sent.is_ok(), "{sent:?}: {self:?}");
    }

    #[track_caller]
    pub fn expect_ping(&mut self) {
        let answer = ask(&mut self.stream, "");
        assert_eq!(answer.as_deref().ok(), Some("ping"), "{answer:?}: {self:?}");
    }

    pub fn download(&mut self) {
        self.stream.get_ref().write_all(b"bulk\n").unwrap();
        self.stream.read_exact(&mut vec![0; BULK_LENGTH]).unwrap();
    }

    /// Lets the server close the connection first.
    pub fn close_from_server(mut self) {
        assert_eq!(ask(&mut self.stream, "close\n").unwrap(), "");
    }

    /// Waits for a reset, without sending anything.
    #[track_caller]
    pub fn assert_reset(mut self) {
        let error = ask(&mut self.stream, "").map_err(|error| error.kind());
        assert_eq!(error, Err(ErrorKind::ConnectionReset), "{self:?}");
    }
}

fn ask(stream: &mut BufReader<TcpStream>, text: &str) -> io::Result<String> {
    stream.get_ref().write_all(text.as_bytes())?;
    let mut line = String::new();
    stream.read_line(&mut line)?;
    Ok(line.trim_end().to_owned())
}
