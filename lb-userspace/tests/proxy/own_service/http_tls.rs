//! `--http-certificate` and its companions, for `lb init` and `lb run URL`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};

use lb_tls::crypto_provider;
use lb_tls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use lb_tls::rustls::server::WebPkiClientVerifier;
use lb_tls::rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, StreamOwned,
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use super::*;
use crate::agent::runs_as_nobody;

const TLS_PORT: [&str; 2] = ["--http-certificate=api.pem", "--http-key=api.key"];
const CHECKS: [&str; 2] = ["--cert-file=checks.pem", "--key-file=checks.key"];
const RELAY: [&str; 2] = [
    "--http-client-ca=ca.pem",
    "--http-server-certificate=relay.both",
];

/// A leader with TLS, and an agent for it, whose directory has the certificates.
struct Site {
    agent: Agent,
    roots: Arc<RootCertStore>,
    _node: Port,
    http: Port,
    read_port: Port,
}

impl Site {
    /// The node's certificate has its address, and `node_name`.
    fn new(node_name: &str, verifies_clients: bool) -> Self {
        let node = Port::on([127, 0, 0, 31].into()).unwrap();
        let (mut agent, read_port) = agent_for(format!("raft://{}", node.address));
        let http = Port::new();
        agent.arguments.push("--ca-file=ca.pem".to_owned());
        agent
            .arguments
            .push(format!("--http={}", http.address.port()));

        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority =
            CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
        agent.write_readable("ca.pem", &authority.pem());
        let issue = |file: &str, names: &[&str]| {
            let names = Vec::from_iter(names.iter().map(ToString::to_string));
            let (mut leaf, key) = (
                CertificateParams::new(names).unwrap(),
                KeyPair::generate().unwrap(),
            );
            leaf.distinguished_name.push(DnType::CommonName, file);
            let leaf = leaf.signed_by(&key, &authority).unwrap();
            agent.write_readable(&format!("{file}.pem"), &leaf.pem());
            agent.write_readable(&format!("{file}.key"), &key.serialize_pem());
            agent.write_readable(
                &format!("{file}.both"),
                &(leaf.pem() + &key.serialize_pem()),
            );
            (CertificateDer::from(leaf), PrivateKeyDer::from(key))
        };
        issue("api", &["localhost", "api.example"]);
        issue("checks", &["checks"]);
        issue("relay", &["relay"]);
        let (certificate, key) = issue("node", &["127.0.0.31", node_name]);

        let mut roots = RootCertStore::empty();
        roots.add(authority.der().clone()).unwrap();
        let roots = Arc::new(roots);
        let clients = match verifies_clients {
            true => WebPkiClientVerifier::builder_with_provider(roots.clone(), crypto_provider())
                .build()
                .unwrap(),
            false => WebPkiClientVerifier::no_client_auth(),
        };
        let tls = ServerConfig::builder_with_provider(crypto_provider());
        let tls = tls
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(clients);
        serve(&node, tls.with_single_cert(vec![certificate], key).unwrap());
        Self {
            agent,
            roots,
            _node: node,
            http,
            read_port,
        }
    }

    /// Runs `lb init` with these further options, and returns its file and its report.
    fn init(&self, options: &[&[&str]]) -> (String, String) {
        let mut arguments = vec!["init", self.agent.url.as_ref().unwrap()];
        arguments.extend(self.agent.arguments.iter().map(String::as_str));
        let output = self.agent.output(&[arguments, options.concat()].concat());
        assert_eq!(output.status.success(), !output.stdout.is_empty());
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (text(output.stdout), text(output.stderr))
    }

    #[track_caller]
    fn expect_refusal(&self, options: &[&[&str]], reason: &str) -> String {
        let (file, report) = self.init(options);
        assert!(file.is_empty() && report.contains(reason), "{file}{report}");
        report
    }

    /// Waits until the node answers a request with TLS at the port of `--http`.
    fn expect_answer(&self) {
        let tls = ClientConfig::builder_with_provider(crypto_provider());
        let tls = tls.with_safe_default_protocol_versions().unwrap();
        let tls = Arc::new(
            tls.with_root_certificates(self.roots.clone())
                .with_no_client_auth(),
        );
        let stream = wait_for("the port", || {
            std::net::TcpStream::connect(self.http.address).ok()
        });
        let connection = ClientConnection::new(tls, "api.example".try_into().unwrap()).unwrap();
        let mut stream = StreamOwned::new(connection, crate::with_timeouts(stream));
        stream
            .write_all(b"GET /primary HTTP/1.1\r\nhost: a\r\n\r\n")
            .unwrap();
        let mut start = [0; 12];
        stream.read_exact(&mut start).unwrap();
        assert_eq!(&start, b"HTTP/1.1 200", "{}", self.agent.log());
    }
}

/// Answers `/primary` with status 200, and other paths with 404.
fn serve(port: &Port, tls: ServerConfig) {
    let (listener, tls) = (port.listen(), Arc::new(tls));
    listener.set_nonblocking(false).unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut stream = StreamOwned::new(ServerConnection::new(tls.clone()).unwrap(), stream);
            thread::spawn(move || {
                let mut request = [0; 4096];
                if let Ok(1..) = stream.read(&mut request) {
                    let status = if request.starts_with(b"GET /primary ") {
                        200
                    } else {
                        404
                    };
                    let answer = format!("HTTP/1.0 {status} -\r\ncontent-length: 0\r\n\r\n");
                    let _ = stream.write_all(answer.as_bytes());
                }
                // Closing with unread bytes would reset the connection, and lose an alert.
                let _ = stream.sock.shutdown(std::net::Shutdown::Write);
                let _ = std::io::copy(&mut stream.sock, &mut std::io::sink());
            });
        }
    });
}

#[test]
fn the_file_has_absolute_paths_and_the_report_a_command_and_the_names_of_the_server() {
    let site = Site::new("n1.example", false);
    let (file, report) = site.init(&[&TLS_PORT]);
    let services = Config::parse(&file).expect(&report).services;
    let (port, servers) = (&services["http"].tls, &services["http"].server_tls);
    let (port, servers) = (port.as_ref().unwrap(), &servers.as_ref().unwrap().tls);
    assert_eq!(port.certificate.path, site.agent.path("api.pem"));
    assert_eq!(port.key.as_ref().unwrap().path, site.agent.path("api.key"));
    assert_eq!(
        servers.ca_file.as_ref().unwrap().path,
        site.agent.path("ca.pem")
    );
    assert!(file.contains("\nserver_tls = true\n"), "{file}");
    let command = format!(
        "curl --cacert CA.pem https://api.example:{}/",
        site.http.address.port()
    );
    for part in [
        &command,
        "is for 127.0.0.31, n1.example.",
        "reject this one at 127.0.0.1.",
    ] {
        assert!(report.contains(part), "{part}\n{report}");
    }

    let (file, report) = Site::new("127.0.0.1", false).init(&[]);
    let http = &Config::parse(&file).expect(&report).services["http"];
    assert!(http.tls.is_none() && http.server_tls.is_some(), "{file}");
    assert!(
        !report.contains("reject") && !report.contains("https://"),
        "{report}"
    );
}

#[test]
fn servers_that_verify_clients_need_a_certificate_that_is_not_that_of_the_checks() {
    let mut site = Site::new("n1", true);
    site.expect_refusal(&[&TLS_PORT], "give one with --cert-file FILE");
    let report = site.expect_refusal(&[&CHECKS, &TLS_PORT], "--http-server-certificate FILE");
    assert!(
        report.contains("--http-client-ca FILE") && !report.contains("--http-certificate"),
        "{report}"
    );
    site.expect_refusal(&[&CHECKS, &TLS_PORT, &RELAY[1..]], "--http-client-ca");
    let shared = [RELAY[0], "--http-server-certificate=checks.both"];
    site.expect_refusal(&[&CHECKS, &TLS_PORT, &shared], "the same key");

    let (file, report) = site.init(&[&CHECKS, &TLS_PORT, &RELAY]);
    let http = &Config::parse(&file).expect(&report).services["http"];
    let own = http.server_tls.as_ref().unwrap().tls.certificate.as_ref();
    assert_eq!(own.unwrap().path, site.agent.path("relay.both"));
    assert!(!file.contains("verify = true"), "{file}");
    assert!(http.tls.as_ref().unwrap().client_ca_file.is_some());
    assert!(report.contains("--cert CLIENT.pem"), "{report}");
    assert!(
        report.contains("revoked certificates no longer applies"),
        "{report}"
    );

    site.agent.arguments.extend(CHECKS.map(str::to_owned));
    site.agent.spawn();
    let is_refused = || site.agent.log().contains("--http-server-certificate FILE");
    wait_for("the error", || is_refused().then_some(()));
}

#[test]
fn a_ca_for_clients_leaves_no_port_without_a_certificate() {
    let names = |site: &Site, options: &[&[&str]]| {
        let (file, report) = site.init(options);
        let services = Config::parse(&file).expect(&report).services;
        let is_alone = services.len() == 1;
        assert_eq!(report.contains("Only the port of --http is open"), is_alone);
        assert_eq!(report.contains("At the ports"), !is_alone, "{report}");
        Vec::from_iter(services.keys().map(ToString::to_string)).join(" ")
    };
    let all_options = [&CHECKS[..], &TLS_PORT, &RELAY];
    assert_eq!(
        names(&Site::new("n1", true), &all_options),
        "http read write"
    );
    let mut site = Site::new("n1", false);
    assert_eq!(names(&site, &[&TLS_PORT]), "http read write");
    assert_eq!(names(&site, &[&TLS_PORT, &RELAY[..1]]), "http");
    // A certificate for the servers does not show that they demand one.
    assert_eq!(names(&site, &all_options), "http");

    let options = [TLS_PORT[0], TLS_PORT[1], RELAY[0]];
    site.agent.arguments.extend(options.map(str::to_owned));
    site.agent.spawn();
    let connect = std::net::TcpStream::connect::<std::net::SocketAddr>;
    wait_for("the port", || connect(site.http.address).ok());
    assert!(connect(site.read_port.address).is_err());
}

#[test]
fn an_error_about_a_file_names_the_option() {
    let site = Site::new("n1", false);
    site.expect_refusal(&[&TLS_PORT[..1]], "no private key; add --http-key FILE");
    site.expect_refusal(&[&[TLS_PORT[0], "--http-key=node.key"]], "lb: --http-key: ");
    site.expect_refusal(
        &[&["--http-certificate=none.pem"]],
        "none.pem does not exist",
    );
    let relay = [RELAY[0], "--http-server-certificate=relay.pem"];
    site.expect_refusal(&[&TLS_PORT, &relay], "append the key");

    let plain = Cluster::start(only_primary).url("");
    let arguments = [&["init", &plain, "--http=8443"], &TLS_PORT[..], &RELAY].concat();
    let error = site.agent.output(&arguments).stderr;
    assert!(
        String::from_utf8(error)
            .unwrap()
            .contains("remove --http-server-certificate")
    );
}

#[test]
fn a_url_gets_tls_at_both_ends() {
    let mut site = Site::new("n1", false);
    site.agent
        .arguments
        .push("--http-certificate=api.both".to_owned());
    site.agent.spawn();
    site.expect_answer();
}

#[test]
fn a_key_of_root_needs_the_group_of_the_agent() {
    if !runs_as_nobody() {
        return crate::skip("root");
    }
    let mut site = Site::new("n1", false);
    let key = site.agent.path("api.key");
    fs::set_permissions(&key, Permissions::from_mode(0o640)).unwrap();
    // The user of `lb init` need not be that of the agent.
    let (file, report) = site.init(&[&TLS_PORT]);
    assert!(!file.is_empty(), "{report}");
    site.agent
        .write_file(&format!("web.listen = 'none'\n{file}"));
    (site.agent.url, site.agent.arguments) = (None, Vec::new());
    let log = site.agent.run_and_fail();
    assert!(
        log.contains("api.key cannot be read") && log.contains("0640"),
        "{log}"
    );

    let group = fs::metadata(site.agent.path("")).unwrap().gid();
    chown(&key, Some(0), Some(group)).unwrap();
    site.agent.spawn();
    site.expect_answer();
}
