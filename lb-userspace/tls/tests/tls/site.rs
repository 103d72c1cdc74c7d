//! A directory with a CA and certificates, a service that uses them, and its peers.

use std::io::{Read as _, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use lb_config::{Alpn, Config, FileReference, PortTls, ServerTls, Service, Tls};
use lb_tls::rustls::client::Resumption;
use lb_tls::rustls::{ClientConfig, ClientConnection, Connection, Error, ServerConnection};
use lb_tls::{Failure, KeyPair, Port, Servers, Services, Verifier, client_config};
use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer};
use tempfile::TempDir;

pub struct Site {
    pub directory: TempDir,
    pub config: Config,
    issuer: Issuer<'static, rcgen::KeyPair>,
}

impl Site {
    /// Returns a site with the file `ca`, and with the service `s` without TLS.
    pub fn new() -> Self {
        let text = "[pool.p]
            server = [{ name = 'n1', address = '10.0.0.11:80' }, { name = 'n2', address = '10.0.0.12:80' }]
            [service.s]
            listen = '10.0.0.100:443'
            pool = 'p'
            route = 'any'
            mode = 'http'
            server_port = 8443";
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = ca.self_signed(&key).unwrap();
        let site = Self {
            directory: tempfile::tempdir().unwrap(),
            config: Config::parse(text).unwrap(),
            issuer: Issuer::new(ca, key),
        };
        site.write("ca", &certificate.pem());
        site
    }

    /// Returns a site whose port has these contents in `client_ca_file`.
    pub fn with_clients(cas: &str) -> Self {
        let mut site = Self::new();
        site.issue("port", "localhost");
        site.write("clients", cas);
        site.set_port("port", None, Some("clients"));
        site
    }

    /// Returns why the port refuses a client with this certificate and key, or "" if it admits it.
    pub fn refuse(&self, client: &str) -> String {
        self.write("client", client);
        let services = self.start();
        match connect(&self.client(Some("client")), &port(&services)) {
            Ok(_) => String::new(),
            Err(Failed::Client(error)) => panic!("{error}"),
            Err(Failed::Server(error)) => {
                port(&services).count_failure([10, 0, 0, 9].into(), Failure::Tls(&error));
                services.report().concerns.pop().unwrap().mend
            }
        }
    }

    pub fn file(&self, name: &str) -> FileReference {
        self.directory.path().join(name).as_path().into()
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.file(name).path).unwrap()
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.file(name).path, text).unwrap();
    }

    /// Writes a file with a key and a certificate for `host`, which has no CN.
    pub fn issue(&self, name: &str, host: &str) {
        self.issue_with(name, host, |_| {});
    }

    pub fn issue_with(&self, name: &str, host: &str, edit: impl FnOnce(&mut CertificateParams)) {
        let mut parameters = CertificateParams::new([host.to_owned()]).unwrap();
        parameters.distinguished_name = DistinguishedName::new();
        parameters
            .distinguished_name
            .push(DnType::OrganizationName, name);
        edit(&mut parameters);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = parameters.signed_by(&key, &self.issuer).unwrap();
        self.write(name, &(certificate.pem() + &key.serialize_pem()));
    }

    pub fn service(&mut self) -> &mut Service {
        self.config.services.values_mut().next().unwrap()
    }

    pub fn set_port(&mut self, certificate: &str, key: Option<&str>, client_cas: Option<&str>) {
        self.service().tls = Some(Arc::new(PortTls {
            certificate: self.file(certificate),
            key: key.map(|name| self.file(name)),
            client_ca_file: client_cas.map(|name| self.file(name)),
            client_crl_file: None,
            alpn: vec![Alpn::Http1, Alpn::Http2],
        }));
    }

    /// Returns the settings of a client that trusts the CA.
    pub fn tls(&self, certificate: Option<&str>) -> Tls {
        Tls {
            ca_file: Some(self.file("ca")),
            certificate: certificate.map(|name| self.file(name)),
            ..Tls::default()
        }
    }

    pub fn set_servers(&mut self, tls: Tls, refuses_common_name: bool) {
        self.service().server_tls = Some(Arc::new(ServerTls {
            tls,
            admit_anyone: true,
            refuses_common_name,
            ..ServerTls::default()
        }));
    }

    pub fn start(&self) -> Services {
        Services::read(&self.config).unwrap()
    }

    /// Returns the errors of `lb check`, with `D` for the directory.
    pub fn check(&self) -> String {
        let errors = lb_tls::check_services(&self.config);
        let errors = Vec::from_iter(errors.iter().map(ToString::to_string)).join("\n");
        errors.replace(self.directory.path().to_str().unwrap(), "D")
    }

    /// Returns a client that resumes its sessions.
    pub fn client(&self, certificate: Option<&str>) -> ClientConfig {
        let tls = self.tls(certificate);
        let (verifier, pair) = (
            Verifier::new(&tls).unwrap(),
            KeyPair::of_client(&tls).unwrap(),
        );
        let mut config = client_config(Arc::new(verifier), pair.as_ref()).unwrap();
        config.resumption = Resumption::default();
        config
    }
}

pub fn port(services: &Services) -> Arc<Port> {
    services.get(&"s".into()).unwrap().port.clone().unwrap()
}

pub fn servers(services: &Services) -> Arc<Servers> {
    services.get(&"s".into()).unwrap().servers.clone().unwrap()
}

/// Returns the messages of `lb status`.
pub fn concerns(services: &Services) -> String {
    let concerns = services.report().concerns.into_iter();
    concerns
        .map(|it| format!("{} {}\n", it.what, it.mend))
        .collect()
}

/// The first error of a handshake, with the end that has found it.
#[derive(Debug)]
pub enum Failed {
    Client(Error),
    Server(Error),
}

/// Runs a handshake, and lets the server send data. Returns the client and the server.
pub fn shake_hands(
    client: ClientConnection,
    server: ServerConnection,
) -> Result<[Connection; 2], Failed> {
    let transfer = |from: &mut Connection, to: &mut Connection| {
        let mut bytes = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut bytes).unwrap();
        }
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            to.read_tls(&mut rest).unwrap();
            to.process_new_packets()?;
        }
        Ok(())
    };
    let (mut client, mut server) = (Connection::from(client), Connection::from(server));
    server.writer().write_all(b"!").unwrap();
    for _ in 0..3 {
        transfer(&mut client, &mut server).map_err(Failed::Server)?;
        transfer(&mut server, &mut client).map_err(Failed::Client)?;
    }
    client.reader().read_exact(&mut [0]).unwrap();
    Ok([client, server])
}

/// Connects to the port as a client of `localhost`.
pub fn connect(client: &ClientConfig, port: &Port) -> Result<[Connection; 2], Failed> {
    let name = "localhost".try_into().unwrap();
    let (mut client, mut hello) = (
        ClientConnection::new(Arc::new(client.clone()), name).unwrap(),
        Vec::new(),
    );
    client.write_tls(&mut hello).unwrap();
    let mut server = port.accept(&hello).unwrap();
    server.read_tls(&mut &hello[..]).unwrap();
    server.process_new_packets().map_err(Failed::Server)?;
    shake_hands(client, server)
}

#[track_caller]
pub fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_mins(1);
    while !condition() {
        assert!(Instant::now() < deadline, "timeout: {what}");
        thread::sleep(Duration::from_millis(50));
    }
}
