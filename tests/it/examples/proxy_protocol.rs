//! The PROXY protocol with MariaDB, nginx and HAProxy as servers.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

use lb_tests::balancer::Hook;
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, Process};
use lb_tests::privilege::has_requirements;
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::WAIT_TIMEOUT;
use crate::send_proxy::scenarios::{self, PORT, Protocol, Setup};

/// Runs all scenarios with both address families and both versions. `check` has the keys of a check
/// that the server only passes with a header.
fn check_server(start: impl Fn(&Lab) -> Command, check: &str, protocol: &impl Protocol) {
    for (hook, family, versions) in [
        (Hook::Native, Family::V4, ["v1", "v2"]),
        (Hook::Tc, Family::V6, ["v2", "v1"]),
    ] {
        let lab = scenarios::lab(hook, 2);
        let log = lab.run_directory().join("server.log");
        let server: Process = lab.node(1).spawn_server(start(&lab), &log).unwrap();
        let address = SocketAddr::new(family.node(1), PORT);
        let listens = || wait_until(4 * WAIT_TIMEOUT, || TcpStream::connect(address).is_ok());
        assert!(lab.node(1).enter(listens), "{}", server.output());
        let pool = format!("send_proxy = \"{}\"\n{check}", versions[0]);
        let mut setup = Setup::start(lab, hook, address, &pool);
        setup.open(protocol);
        setup.check_lost_header(protocol);
        setup.reload(|toml| {
            toml.replace(
                &format!("\"{}\"", versions[0]),
                &format!("\"{}\"", versions[1]),
            )
        });
        setup.check_lost_header(protocol);
        setup.check_queue(protocol);
        setup.check_failover(protocol);
        drop(server);
    }
}

/// HTTP with a server that answers with the addresses from the header.
struct Http;

const HTTP_CHECK: &str = "check.type = \"http\"\ncheck.path = \"/\"";

impl Protocol for Http {
    fn client_speaks_first(&self) -> bool {
        true
    }

    fn begin(&self, stream: &mut TcpStream) {
        self.exchange(stream);
    }

    fn exchange(&self, stream: &mut TcpStream) {
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: lab\r\n\r\n")
            .unwrap();
        let mut answer = Vec::new();
        while !answer.ends_with(b"]") {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            answer.extend(byte);
        }
        let (client, vip) = (stream.local_addr().unwrap(), stream.peer_addr().unwrap());
        let expected = format!(
            "[{} {} {} {}]",
            client.ip(),
            client.port(),
            vip.ip(),
            vip.port()
        );
        let answer = String::from_utf8_lossy(&answer);
        assert!(answer.ends_with(&expected), "{expected}: {answer}");
    }
}

fn write_file(lab: &Lab, name: &str, text: &str) -> String {
    let path = lab.run_directory().join(name);
    fs::write(&path, text).unwrap();
    path.display().to_string()
}

#[test]
fn haproxy_gets_the_clients_address() {
    privileged!();
    if !has_requirements(&["haproxy"]) {
        return;
    }
    let configuration = format!(
        "frontend lab
            mode http
            timeout client 5m
            bind :::{PORT} v4v6 accept-proxy
            http-request return status 200 content-type text/plain lf-string \"[%ci %cp %fi %fp]\"\n"
    );
    let start = |lab: &Lab| {
        let mut command = Command::new("haproxy");
        command.args(["-db", "-f", &write_file(lab, "haproxy.cfg", &configuration)]);
        command
    };
    check_server(start, HTTP_CHECK, &Http);
}

#[test]
fn nginx_gets_the_clients_address() {
    privileged!();
    if !has_requirements(&["nginx"]) {
        return;
    }
    let configuration = format!(
        "daemon off;
        master_process off;
        pid nginx.pid;
        events {{}}
        http {{
            access_log off;
            keepalive_timeout 5m;
            client_body_temp_path body;
            fastcgi_temp_path fastcgi;
            proxy_temp_path proxy;
            scgi_temp_path scgi;
            uwsgi_temp_path uwsgi;
            server {{
                listen [::]:{PORT} ipv6only=off proxy_protocol;
                return 200 '[$proxy_protocol_addr $proxy_protocol_port $proxy_protocol_server_addr $proxy_protocol_server_port]';
            }}
        }}"
    );
    let start = |lab: &Lab| {
        let mut command = Command::new("nginx");
        command.arg("-p").arg(lab.run_directory());
        command.args([
            "-e",
            "stderr",
            "-c",
            &write_file(lab, "nginx.conf", &configuration),
        ]);
        command
    };
    check_server(start, HTTP_CHECK, &Http);
}

/// MariaDB's protocol, in which the server speaks first.
struct Mariadb;

impl Mariadb {
    fn send(stream: &mut TcpStream, number: u8, payload: &[u8]) {
        let [a, b, c, _] = (payload.len() as u32).to_le_bytes();
        stream
            .write_all(&[&[a, b, c, number], payload].concat())
            .unwrap();
    }

    fn receive(stream: &mut TcpStream) -> Vec<u8> {
        let mut header = [0; 4];
        stream.read_exact(&mut header).unwrap();
        header[3] = 0;
        let mut payload = vec![0; u32::from_le_bytes(header) as usize];
        stream.read_exact(&mut payload).unwrap();
        assert_ne!(payload[0], 0xff, "{}", payload.escape_ascii());
        payload
    }
}

impl Protocol for Mariadb {
    fn client_speaks_first(&self) -> bool {
        false
    }

    /// Logs in as a user that only exists for the client's address.
    fn begin(&self, stream: &mut TcpStream) {
        /// `CLIENT_MYSQL`, `CLIENT_PROTOCOL_41` and `CLIENT_SECURE_CONNECTION`.
        const CAPABILITIES: u32 = 0x8201;
        const UTF8: u8 = 33;
        Self::receive(stream);
        let login = [
            &CAPABILITIES.to_le_bytes()[..],
            &[0, 0, 0, 1, UTF8],
            &[0; 23],
            b"app\0\0",
        ];
        Self::send(stream, 1, &login.concat());
        assert_eq!(Self::receive(stream)[0], 0);
    }

    fn exchange(&self, stream: &mut TcpStream) {
        let query =
            b"\x03SELECT host FROM information_schema.processlist WHERE id = CONNECTION_ID()";
        Self::send(stream, 0, query);
        let [_count, _column, _, row, _] = [(); 5].map(|()| Self::receive(stream));
        let client = stream.local_addr().unwrap();
        let expected = format!("{}:{}", client.ip(), client.port());
        assert_eq!(String::from_utf8_lossy(&row[1..]), expected);
    }
}

#[test]
fn mariadb_gets_the_clients_address() {
    privileged!();
    if !has_requirements(&["mariadbd", "mariadb-install-db"]) {
        return;
    }
    let start = |lab: &Lab| {
        let data = lab.data_directory().join("mariadb");
        let common = |program| {
            let mut command = Command::new(program);
            command.args(["--no-defaults", "--user=root", "--innodb-log-file-size=4M"]);
            command.arg(format!("--datadir={}", data.display()));
            // The server of another test would remove the temporary tables in /tmp.
            command.env("TMPDIR", lab.data_directory());
            command
        };
        let installed = common("mariadb-install-db")
            .arg("--skip-test-db")
            .output()
            .unwrap();
        assert!(installed.status.success(), "{installed:?}");
        let clients =
            Family::BOTH.map(|family| format!("CREATE USER app@'{}';\n", family.client(1)));
        let users = write_file(
            lab,
            "users.sql",
            &(clients.concat() + "CREATE USER lb@'%';\n"),
        );
        let mut command = common("mariadbd");
        command.arg(format!(
            "--socket={}",
            Path::new(&users).with_extension("sock").display()
        ));
        command.args([format!("--port={PORT}"), format!("--init-file={users}")]);
        command.args([
            "--bind-address=*",
            "--skip-name-resolve",
            "--proxy-protocol-networks=*",
        ]);
        command
    };
    check_server(
        start,
        "check.type = \"mysql\"\nlogin.user = \"lb\"",
        &Mariadb,
    );
}
