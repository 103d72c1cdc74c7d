//! The certificates of a service and of the web port in `lb check`, the start, a reload and a renewal.

use std::fs::{self, Permissions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use lb_api::Status;
use lb_config::Tls;
use lb_tls::rustls::{ClientConnection, StreamOwned};
use lb_tls::{Verifier, client_config};

use crate::agent::{Agent, runs_as_nobody};
use crate::server::{LEADER, Port, Server};
use crate::{connect, wait_for};

/// Writes a key and a certificate that expires at the start of `year`. Returns that time in seconds.
fn issue(agent: &Agent, name: &str, year: i32) -> u64 {
    let mut parameters = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    parameters.not_after = rcgen::date_time_ymd(year, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = parameters.self_signed(&key).unwrap();
    agent.write_readable(name, &(certificate.pem() + &key.serialize_pem()));
    parameters.not_after.unix_timestamp().try_into().unwrap()
}

fn create_agent(server: &Server) -> Agent {
    let agent = Agent::new(&[server], "");
    let file = agent.path("port.pem");
    agent.configure(
        &[server],
        &format!("mode = 'http'\nroute = 'leader'\ntls.certificate = {file:?}"),
    );
    agent
}

fn read_expiry(agent: &Agent) -> u64 {
    agent.query::<Status>("status").tls.certificates[0]
        .expiry
        .expires_unix_ms
        / 1000
}

#[test]
fn a_wrong_file_fails_the_check_the_start_and_a_reload() {
    let server = Server::new(LEADER);
    let mut agent = create_agent(&server);
    let check = ["check", "-f", "lb.toml"];
    // The file may exist on another host.
    assert!(agent.output(&check).status.success());
    assert!(agent.run_and_fail().contains("port.pem does not exist"));
    agent.write_readable("port.pem", "");
    assert!(
        agent
            .error(&check)
            .contains("port.pem contains no certificate")
    );
    if runs_as_nobody() {
        issue(&agent, "port.pem", 3000);
        fs::set_permissions(agent.path("port.pem"), Permissions::from_mode(0o600)).unwrap();
        assert!(
            agent
                .run_and_fail()
                .contains("set the file's group to lb and its mode to 0640")
        );
    }

    let first = issue(&agent, "port.pem", 3000);
    agent.run();
    issue(&agent, "port.pem", 2020);
    assert!(
        agent
            .error(&["reload"])
            .contains("port.pem has a certificate that expired on 2020-01-01")
    );
    wait_for("the warning", || {
        let status = agent.lb(&["status"]);
        status
            .contains("The previous tls.certificate of s is still in use")
            .then_some(())
    });
    assert_eq!(read_expiry(&agent), first);

    let second = issue(&agent, "port.pem", 3001);
    agent.lb(&["reload"]);
    assert_eq!(read_expiry(&agent), second);
}

#[test]
fn the_web_port_renews_its_certificate_and_reports_all_expiries() {
    let (server, web) = (Server::new(LEADER), Port::new());
    let mut agent = create_agent(&server);
    let keys = format!(
        "listen = '{}', certificate = {:?}",
        web.address,
        agent.path("web.pem")
    );
    let file = fs::read_to_string(agent.path("lb.toml")).unwrap();
    agent.write_file(&file.replace("listen = \"none\"", &keys));
    let of_port = issue(&agent, "port.pem", 3000);
    issue(&agent, "web.pem", 2020);
    agent.run();
    wait_for("the warning", || {
        agent
            .lb(&["status"])
            .contains("web.pem expired on 2020-01-01")
            .then_some(())
    });

    let of_web = issue(&agent, "web.pem", 3001);
    let ca_file = Some(agent.path("web.pem").as_path().into());
    let verifier = Verifier::new(&Tls {
        ca_file,
        ..Tls::default()
    })
    .unwrap();
    let config = Arc::new(client_config(Arc::new(verifier), None).unwrap());
    let metrics = wait_for("the new certificate", || {
        let client = ClientConnection::new(Arc::clone(&config), "localhost".try_into().unwrap());
        let (mut stream, mut text) = (
            StreamOwned::new(client.unwrap(), connect(web.address)),
            String::new(),
        );
        stream
            .write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n")
            .ok()?;
        let _ = stream.read_to_string(&mut text);
        text.contains(&format!("key=\"web.certificate\"}} {of_web}\n"))
            .then_some(text)
    });
    for line in [
        &format!(
            "lb_certificate_expiry_timestamp_seconds{{service=\"s\",key=\"tls.certificate\"}} {of_port}\n"
        ),
        "lb_service_handshake_failures_total{service=\"s\",cause=\"untrusted\"} 0\n",
    ] {
        assert!(metrics.contains(line), "{line}{metrics}");
    }
    assert!(!agent.lb(&["status"]).contains("expired"));
}
