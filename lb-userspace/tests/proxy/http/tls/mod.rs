//! TLS at the port, and towards the servers.

mod certificates;
mod servers;

use std::net::Shutdown;
use std::thread;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use certificates::{Authority, ClientStream};
use rustix::process::Signal;

use super::*;

const PORT: &str = "tls.certificate = 'DIR/port.pem'\n";
const VERIFIED: &str = "tls.client_ca_file = 'DIR/ca.pem'\n";
const UPGRADE: &str = "GET / HTTP/1.1\r\nupgrade: websocket\r\nconnection: upgrade\r\n\r\n";

/// A cluster with an agent that has the files `ca.pem`, `port.pem` and `own.pem` of one CA.
struct Site<const N: usize> {
    servers: [Server; N],
    agent: Agent,
    authority: Authority,
}

impl<const N: usize> Site<N> {
    /// `DIR` in `keys` stands for the folder of these files.
    fn start(keys: &str) -> Self {
        let servers: [Server; N] =
            std::array::from_fn(|index| Server::new(if index == 0 { LEADER } else { REPLICA }));
        let (agent, authority) = (Agent::new(&servers.each_ref(), ""), Authority::new());
        agent.write_readable("ca.pem", &authority.to_pem());
        for name in ["port.pem", "own.pem"] {
            agent.write_readable(name, &authority.issue().to_pem());
        }
        let mut site = Self {
            servers,
            agent,
            authority,
        };
        site.configure(keys);
        site.agent.run();
        wait_for_leader(&site.agent, Some(0));
        site
    }

    fn configure(&self, keys: &str) {
        let folder = self.agent.path("");
        let keys = keys.replace("DIR/", folder.to_str().unwrap());
        self.agent.configure(&self.servers.each_ref(), &keys);
    }

    fn connect(&self) -> ClientStream {
        self.authority
            .connect(connect(self.agent.address()), None, &[])
    }

    /// Makes a request that succeeds, and returns what the server has got.
    fn pass(&self, mut client: impl Read + Write, request: &str) -> String {
        send(&mut client, request);
        let (_, server, received) = receive(&self.servers);
        send(&server, OK);
        expect_status(client, 200);
        received
    }
}

#[test]
fn large_bodies_pass_unchanged_and_are_repeated() {
    let site = Site::<1>::start(&format!("{TO_LEADER}{PORT}"));
    let (mut client, request) = (site.connect(), large_put(1 << 20));
    let answer = large_put(20 << 20).replace("PUT /kv HTTP/1.1", "HTTP/1.1 200 OK");
    thread::scope(|scope| {
        scope.spawn(|| {
            for answer in [&not_leader(), &answer] {
                let (_, server, received) = receive(&site.servers);
                assert!(received == request);
                send(&server, answer);
            }
        });
        send(&mut client, &request);
        // The sockets fill meanwhile, so records are written in pieces.
        thread::sleep(Duration::from_millis(500));
        assert!(read(&mut client) == answer);
    });
}

#[test]
fn a_client_that_offers_both_versions_gets_the_first_of_the_service() {
    let site = Site::<1>::start(&format!("{TO_LEADER}{PORT}"));
    let agree = |offers: &[&str]| {
        let mut client = site
            .authority
            .connect(connect(site.agent.address()), None, offers);
        client.flush().unwrap();
        String::from_utf8(client.conn.alpn_protocol().unwrap().to_vec()).unwrap()
    };
    assert_eq!(
        [agree(&["h2", "http/1.1"]), agree(&["h2"])],
        ["http/1.1", "h2"]
    );
}

#[test]
fn plain_text_gets_an_error_that_names_https() {
    let site = Site::<1>::start(&format!("{TO_LEADER}{PORT}"));
    assert!(expect_status(&ask(&site.agent, GET), 400).contains("use https://"));
    assert!(site.servers[0].try_accept().is_none());
}

#[test]
fn the_server_only_sees_the_certificate_that_the_client_has_proven() {
    let site = Site::<1>::start(&format!("{TO_LEADER}{PORT}{VERIFIED}forwarded_for = true"));
    let forged = "Client-Cert: forged|client_cert_chain: forged|X-Forwarded-Proto: forged";
    let request = format!(
        "PUT / HTTP/1.1|{forged}|connection: client-cert|transfer-encoding: chunked||0|{forged}||"
    );
    let (own, address) = (site.authority.issue(), site.agent.address());
    let mut client = site.authority.connect(connect(address), Some(&own), &[]);
    send(&mut client, &request.replace('|', "\r\n"));
    let (_, server, head) = receive(&site.servers);
    let fields = format!(
        "x-forwarded-proto: https\r\nclient-cert: :{}:\r\n\r\n",
        BASE64_STANDARD.encode(&own.der)
    );
    assert!(
        head.ends_with(&fields) && !head.contains("forged"),
        "{head}"
    );
    assert_eq!(read_head(&server), "0\r\n\r\n");

    for stranger in [None, Some(&Authority::new().issue())] {
        let mut client = site.authority.connect(connect(address), stranger, &[]);
        let error = client
            .write_all(GET.as_bytes())
            .and_then(|()| try_read(client));
        assert!(error.unwrap_err().to_string().contains("alert"));
    }
    assert!(site.servers[0].try_accept().is_none());
}

#[test]
fn a_reload_only_closes_connections_that_are_less_secure_than_their_service() {
    let site = Site::<1>::start(TO_LEADER);
    let reload = |keys: &str| {
        site.configure(&format!("{TO_LEADER}{keys}"));
        site.agent.lb(&["reload"]);
    };
    let plain = connect(site.agent.address());
    site.pass(&plain, GET);
    reload(PORT);
    crate::expect_end(&plain);

    let (mut anonymous, silent) = (site.connect(), connect(site.agent.address()));
    site.pass(&mut anonymous, GET);
    reload(&format!("{PORT}retries = 1"));
    site.pass(&mut anonymous, GET);
    site.pass(site.authority.connect(silent, None, &[]), GET);
    reload(&format!("{PORT}{VERIFIED}"));
    assert_eq!(anonymous.read(&mut [0]).unwrap(), 0);
}

#[test]
fn only_a_complete_answer_ends_with_close_notify() {
    let site = Site::<1>::start(&format!("{TO_LEADER}{PORT}"));
    for is_cut in [false, true] {
        let mut client = site.connect();
        send(&mut client, "GET / HTTP/1.0\r\n\r\n");
        let (_, server, _) = receive(&site.servers);
        send(&server, "HTTP/1.1 200 OK\r\n\r\nrow");
        try_read_until(&mut client, "row").unwrap();
        rustix::net::sockopt::set_socket_linger(&server, is_cut.then_some(Duration::ZERO)).unwrap();
        drop(server);
        assert_eq!(client.read(&mut [0]).is_err(), is_cut);
    }
}

#[test]
fn an_upgraded_connection_runs_until_both_ends_or_its_leader_is_replaced() {
    let site = Site::<2>::start(&format!("{TO_LEADER}{PORT}"));
    let upgrade = || {
        let mut client = site.connect();
        send(&mut client, &format!("{UPGRADE}early"));
        let (_, server, _) = receive(&site.servers);
        send(
            &server,
            "HTTP/1.1 101 -\r\nupgrade: websocket\r\n\r\ngreeting",
        );
        assert!(
            try_read_until(&mut client, "greeting")
                .unwrap()
                .starts_with("HTTP/1.1 101")
        );
        assert_eq!(try_read_until(&server, "early").unwrap(), "early");
        (client, server)
    };
    let (mut client, mut server) = upgrade();
    thread::sleep(Duration::from_millis(300));
    send(&mut client, "last");
    client.sock.shutdown(Shutdown::Write).unwrap();
    assert_eq!(std::io::read_to_string(&mut server).unwrap(), "last");
    send(&server, "reply");
    drop(server);
    assert_eq!(std::io::read_to_string(client).unwrap(), "reply");

    let (mut client, _server) = upgrade();
    site.servers[0].set_role(REPLICA);
    site.servers[1].set_role(LEADER);
    assert_eq!(
        client.read(&mut [0]).unwrap_err().kind(),
        std::io::ErrorKind::ConnectionReset
    );
}

#[test]
fn silent_handshakes_make_room_before_an_idle_client_does() {
    let site = Site::<1>::start(&format!("{TO_LEADER}{PORT}max_connections = 3"));
    let mut idle = site.connect();
    site.pass(&mut idle, GET);
    thread::sleep(Duration::from_secs(1));
    let silent = [ask(&site.agent, ""), ask(&site.agent, "\x16\x03\x01")];
    site.agent.wait_for_connections(3);
    let start = Instant::now();
    let _clients = silent.each_ref().map(|_| {
        let mut client = site.connect();
        site.pass(&mut client, GET);
        client
    });
    // They would expire after 10 s.
    assert!(start.elapsed() < Duration::from_secs(9));
    site.pass(&mut idle, GET);
}

#[test]
fn at_the_end_of_the_agent_no_request_crosses_the_end_of_its_connection() {
    let mut site = Site::<1>::start(&format!("{TO_LEADER}{PORT}"));
    let (mut busy, mut idle) = (site.connect(), site.connect());
    site.pass(&mut idle, GET);
    site.pass(&mut busy, GET);
    site.agent.signal(Signal::TERM);
    wait_for("the last answer", || {
        send(&mut busy, PUT);
        reply(&site.servers, OK);
        expect_status(&mut busy, 200)
            .contains("connection: close")
            .then_some(())
    });
    for mut client in [busy, idle] {
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
    }
    assert!(site.agent.stop(Signal::TERM).success());
}
