//! Tests that a reset reaches both ends of an idle connection through firewalls and a NAT, in
//! all modes.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use lb_tests::balancer::{Balancer, Hook, ServerEntry};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::{FakeNode, ReportedRole, Server, echo};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, Namespace, ip};
use lb_tests::privileged;
use lb_tests::wait::wait_until;
use serde_json::{Value, json};

use crate::fixture::{WAIT_TIMEOUT, patient_configuration, strict_lab};

/// The command that resets all connections of the server.
const MAINTENANCE: [&str; 4] = ["set", "kv/n1", "state", "maint"];

#[test]
fn both_idle_ends_are_reset_in_nat_mode() {
    check_mode("nat");
}

#[test]
fn a_stop_resets_both_idle_ends() {
    check_stop("nat", Family::V4);
}

fn check_stop(mode: &str, family: Family) {
    privileged!();
    let lab = strict_lab(Hook::Tc);
    let mut service = EchoService::start(&lab, family, mode, None);
    let client = connect(lab.nat_client(), family);
    service.balancer.terminate().unwrap();
    service.expect_reset(client, "SIGTERM");

    service.balancer.start_process().unwrap();
    service.balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    let client = connect(lab.nat_client(), family);
    service.balancer.kill().unwrap();
    service.balancer.detach().unwrap();
    service.expect_reset(client, "lb detach");
}

fn check_mode(mode: &str) {
    privileged!();
    for family in Family::BOTH {
        let lab = strict_lab(Hook::Tc);
        let _program = (mode == "ipip").then(|| lab.attach_decapsulation(1).unwrap());
        let service = EchoService::start(&lab, family, mode, None);
        // The agent resets single connections and all connections of a server in different ways.
        let address = family.nat().to_string();
        for command in [&["reset", &address][..], &MAINTENANCE] {
            service.check_reset(connect(lab.nat_client(), family), command);
            service.wait_until_removed();
        }
        assert_eq!(service.unconfirmed(), json!({ "clients": 0, "servers": 0 }));
    }
}

/// Checks that idle connections are reset if `released`, an older `lb`, has opened them.
pub fn check_resets_after_upgrade(released: &Path) {
    for family in Family::BOTH {
        let lab = strict_lab(Hook::Tc);
        let mut service = EchoService::start(&lab, family, "nat", Some(released.to_owned()));
        let [mut used, idle] = [lab.client(), lab.nat_client()].map(|host| connect(host, family));
        service.balancer.kill().unwrap();
        service.balancer.set_program(None);
        service.balancer.start_process().unwrap();
        service.balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
        exchange_data(&mut used);
        service.check_reset(idle, &["reset", &family.nat().to_string()]);
        service.check_reset(used, &MAINTENANCE);
    }
}

#[test]
fn a_client_that_does_not_confirm_its_reset_is_counted() {
    privileged!();
    let lab = strict_lab(Hook::Tc);
    let service = EchoService::start(&lab, Family::V4, "nat", None);
    let _client = connect(lab.client(), Family::V4);
    ip::batch(lab.client().name(), &["link set eth0 down".into()]).unwrap();
    service.balancer.lb(&MAINTENANCE).unwrap();
    service.wait_until_removed();
    let expected = json!({ "clients": 1, "servers": 0 });
    let is_counted = wait_until(WAIT_TIMEOUT, || service.unconfirmed() == expected);
    assert!(is_counted, "{}", service.unconfirmed());
}

pub(super) fn connect(client: &Namespace, family: Family) -> TcpStream {
    let stream = client.enter(|| TcpStream::connect_timeout(&family.read(), WAIT_TIMEOUT));
    let mut stream = stream.unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    exchange_data(&mut stream);
    stream
}

/// Sends and receives so much data that earlier sequence numbers are no longer valid.
pub(super) fn exchange_data(stream: &mut TcpStream) {
    let mut data = [0; 1 << 14];
    for _ in 0..64 {
        stream.write_all(&data).unwrap();
        stream.read_exact(&mut data).unwrap();
    }
}

/// `lb` with one echo server.
pub(super) struct EchoService {
    pub(super) balancer: Balancer,
    /// The errors of the server's connections that have had data.
    pub(super) errors: mpsc::Receiver<io::ErrorKind>,
    _servers: (FakeNode, Option<Server>),
}

impl EchoService {
    fn start(lab: &Lab, family: Family, mode: &str, program: Option<PathBuf>) -> Self {
        Self::start_with(lab, family, mode, "", program)
    }

    /// `top` has further keys for the top of the configuration file.
    pub(super) fn start_with(
        lab: &Lab,
        family: Family,
        mode: &str,
        top: &str,
        program: Option<PathBuf>,
    ) -> Self {
        let (sender, errors) = mpsc::channel();
        let serve = move |stream: TcpStream| {
            // Health checks send no data.
            if stream.peek(&mut [0])? > 0
                && let Err(error) = echo(stream)
            {
                let _ = sender.send(error.kind());
            }
            Ok(())
        };
        let (host, address) = match mode {
            "local" => (lab.balancer(), family.balancer()),
            _ => (lab.node(1), lab.node_address(family, 1)),
        };
        let on_vip = matches!(mode, "dsr" | "ipip").then(|| {
            lab.add_vips_to_loopback(1).unwrap();
            Server::start(host, family.read(), serve.clone()).unwrap()
        });
        let node = FakeNode::start_with_api(host, 1, address, ReportedRole::leader(1), serve);
        let mut configuration = patient_configuration(lab, family);
        configuration.hook = Hook::Tc;
        configuration.top += top;
        configuration.servers = vec![ServerEntry::new("n1", SocketAddr::new(address, API_PORT))];
        configuration.read_route = "any";
        configuration.read_service = format!("mode = \"{mode}\"");
        let mut balancer = Balancer::with_configuration(lab, &configuration.to_toml()).unwrap();
        balancer.set_program(program);
        balancer.start_process().unwrap();
        balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
        Self {
            balancer,
            errors,
            _servers: (node.unwrap(), on_vip),
        }
    }

    /// Runs `lb COMMAND`, and checks that this resets both ends of the idle connection `client`.
    fn check_reset(&self, client: TcpStream, command: &[&str]) {
        let what = format!("{:?} {command:?}", client.local_addr());
        self.balancer.lb(command).unwrap();
        self.expect_reset(client, &what);
    }

    fn expect_reset(&self, mut client: TcpStream, what: &str) {
        let error = client.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset, "{what}");
        let error = self.errors.recv_timeout(WAIT_TIMEOUT);
        assert_eq!(error, Ok(io::ErrorKind::ConnectionReset), "{what}");
    }

    pub(super) fn wait_until_removed(&self) {
        let is_empty = || self.balancer.flows().unwrap().total == 0;
        assert!(wait_until(WAIT_TIMEOUT, is_empty));
    }

    fn unconfirmed(&self) -> Value {
        self.balancer.query::<Value>("stats").unwrap()["unconfirmed_resets"].take()
    }
}

mod variants {
    use super::*;

    #[test]
    fn a_stop_resets_both_idle_ends_in_other_modes() {
        check_stop("local", Family::V6);
        check_stop("dsr", Family::V4);
    }

    #[test]
    fn both_idle_ends_are_reset_in_local_mode() {
        check_mode("local");
    }

    #[test]
    fn both_idle_ends_are_reset_in_dsr_mode() {
        check_mode("dsr");
    }

    #[test]
    fn both_idle_ends_are_reset_in_ipip_mode() {
        check_mode("ipip");
    }
}
