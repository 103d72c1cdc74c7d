//! `--http` of `lb init` and `lb run URL`.

use std::io::{BufRead as _, BufReader};
use std::sync::mpsc::{self, Receiver};

use lb_checks::credentials::crypto_provider;
use lb_config::{Mode, Route};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;

const OFFER: &str = "add --http PORT";
const NOT_FOUND: &[u8] = b"HTTP/1.0 404 -\r\ncontent-length: 0\r\n\r\n";

/// Returns the arguments for a node whose checks go to the leader of `cluster`, and whose clients go to
/// the port of `clients`.
fn with_client_port(cluster: &Cluster, clients: &Port) -> [String; 2] {
    [
        format!("raft://{}", clients.address),
        format!("--check-port={}", cluster.all[0].port()),
    ]
}

/// Returns a port on the host of the first node.
fn client_port(cluster: &Cluster) -> Port {
    Port::on(cluster.all[0].ip()).unwrap()
}

/// Lets `serve` handle each connection to `port`.
fn listen(port: &Port, serve: impl Fn(TcpStream) + Send + 'static) {
    let listener = port.listen();
    listener.set_nonblocking(false).unwrap();
    thread::spawn(move || listener.incoming().flatten().for_each(serve));
}

/// Answers the first bytes of each connection with `answer`. Returns these bytes.
fn answer_with(port: &Port, answer: &'static [u8]) -> Receiver<String> {
    let (sender, requests) = mpsc::channel();
    listen(port, move |mut stream| {
        let mut request = [0; 4096];
        if let Ok(length @ 1..) = stream.read(&mut request) {
            let _ = sender.send(String::from_utf8_lossy(&request[..length]).to_lowercase());
            let _ = stream.write_all(answer);
        }
    });
    requests
}

/// Serves HTTPS, and sends `to_plain_text` to a client without TLS.
fn serve_tls(port: &Port, to_plain_text: &'static [u8]) {
    let own = rcgen::generate_simple_self_signed(["node".to_owned()]).unwrap();
    let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
    let tls = ServerConfig::builder_with_provider(crypto_provider());
    let tls = tls.with_safe_default_protocol_versions().unwrap();
    let tls = tls.with_no_client_auth();
    let tls = Arc::new(
        tls.with_single_cert(vec![own.cert.der().clone()], key)
            .unwrap(),
    );
    listen(port, move |mut stream| {
        let mut request = [0; 4096];
        if stream.peek(&mut request).is_ok() && request.starts_with(b"GET") {
            let _ = stream.read(&mut request);
            let _ = stream.write_all(to_plain_text);
            return;
        }
        let mut stream = StreamOwned::new(ServerConnection::new(tls.clone()).unwrap(), stream);
        if stream.read(&mut request).is_ok() {
            let _ = stream.write_all(NOT_FOUND);
        }
    });
}

/// Runs `lb init`, and returns its file and its report.
pub fn run_init(cluster: &[String], options: &[&str]) -> (String, String) {
    let mut arguments = vec!["init"];
    arguments.extend(cluster.iter().map(String::as_str));
    let output = Agent::new(&[], "").output(&[&arguments, options].concat());
    assert_eq!(output.status.success(), !output.stdout.is_empty());
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (text(output.stdout), text(output.stderr))
}

#[track_caller]
pub(super) fn expect_refusal(cluster: &[String], options: &[&str], reason: &str) {
    let (file, report) = run_init(cluster, options);
    assert!(file.is_empty() && report.contains(reason), "{file}{report}");
}

/// Returns an agent for this URL with `--http`, the port of that option, and that of the reads.
pub(super) fn agent_with_http(url: &str) -> (Agent, Port, Port) {
    let ((mut agent, read_port), http) = (agent_for(url.to_owned()), Port::new());
    let option = format!("--http={}", http.address.port());
    agent.arguments.push(option);
    (agent, http, read_port)
}

/// Returns the node that answers a request on an open connection.
pub(super) fn ask_node(connection: &mut BufReader<TcpStream>, method: &str) -> usize {
    let request = format!("{method} /id HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n");
    connection.get_mut().write_all(request.as_bytes()).unwrap();
    // The node sends no length, so its answer arrives as a chunk of one byte.
    let lines = connection.lines().map(Result::unwrap);
    let mut lines = lines.skip_while(|line| !line.is_empty());
    let body = Vec::from_iter(lines.by_ref().skip(1).take(4));
    assert_eq!([&body[0], &body[2]], ["1", "0"], "{body:?}");
    body[1].parse().unwrap()
}

#[test]
fn the_service_has_the_routes_the_address_and_the_clients_of_the_two_others() {
    let url = [Cluster::start(many_pages).url("")];
    for (reads, route) in [("followers", Some(Route::ReplicasFirst)), ("leader", None)] {
        let options = ["--http=8080", "--allow=127.0.0.8/30", "--reads", reads];
        let (file, report) = run_init(&url, &options);
        assert!(!report.contains(OFFER), "{report}");
        let services = Config::parse(&file).unwrap().services;
        let http = &services["http"];
        assert_eq!(http.listen.to_string(), "127.0.0.1:8080");
        assert_eq!(
            (http.mode, http.route, http.reads),
            (Mode::Http, Route::Leader, route)
        );
        assert_eq!(http.rules, services["write"].rules);
        assert_eq!(http.rules.prefixes.len(), 1);
    }
    let (file, report) = run_init(&url, &[]);
    assert!(
        report.contains(OFFER) && !file.contains("http\""),
        "{file}{report}"
    );
}

#[test]
fn followers_get_no_requests_unless_the_operator_asks_for_that() {
    let url = [Cluster::start(many_pages).url("")];
    let (file, report) = run_init(&url, &["--http=8080"]);
    let services = Config::parse(&file).unwrap().services;
    assert_eq!(services["http"].reads, None);
    assert_eq!(services["read"].route, Route::ReplicasFirst);
    assert!(report.contains("add --reads followers"), "{report}");
}

#[test]
fn a_url_gets_a_port_that_routes_each_request_of_a_connection() {
    let cluster = Cluster::start(many_pages);
    let (mut agent, http, read_port) = agent_with_http(&cluster.url(""));
    agent.arguments.push("--reads=followers".to_owned());
    agent.spawn();
    expect_readers(&agent, &read_port, &cluster, &[1, 2]);
    let mut connection = BufReader::new(connect(http.address));
    for (leader, readers) in [(0, [1, 2]), (1, [0, 2])] {
        cluster.claims.store(1 << leader, SeqCst);
        expect_leader(&agent, cluster.all[leader]);
        expect_readers(&agent, &read_port, &cluster, &readers);
        assert_eq!(ask_node(&mut connection, "POST"), leader);
        let nodes = BTreeSet::from_iter((0..6).map(|_| ask_node(&mut connection, "GET")));
        assert_eq!(nodes, readers.into());
    }
}

#[test]
fn a_port_that_is_taken_is_refused() {
    let cluster = Cluster::start(only_primary);
    for (port, owner) in [
        ("5000", "the write service"),
        ("5001", "the read service"),
        ("8404", "the web page"),
    ] {
        expect_refusal(&[cluster.url("")], &["--http", port], owner);
    }
    let (file, _) = run_init(&[cluster.url("")], &["--http=5000", "--listen-port=6000"]);
    assert_eq!(Config::parse(&file).unwrap().services.len(), 3);

    let local = Port::new();
    let with_local = [format!("{},{}", cluster.url(""), local.address)];
    let port = local.address.port().to_string();
    expect_refusal(&with_local, &["--http", &port], "a server on this host");

    let (mut agent, http, _read_port) = agent_with_http(&cluster.url(""));
    let _other_program = http.listen();
    let log = agent.run_and_fail();
    assert!(log.contains("for a URL, with --http"), "{log}");
}

#[test]
fn a_separate_port_for_clients_gets_one_request_without_the_login() {
    let cluster = Cluster::start(only_primary);
    let clients = client_port(&cluster);
    let requests = answer_with(&clients, NOT_FOUND);
    let [url, check_port] = with_client_port(&cluster, &clients);
    let (_, report) = run_init(&[url.replace("//", "//lb:sesame@"), check_port], &[]);
    assert!(report.contains(OFFER), "{report}");
    let requests = Vec::from_iter(requests.try_iter());
    assert!(
        matches!(&requests[..], [only] if !only.contains("authorization")),
        "{requests:?}"
    );
}

#[test]
fn a_separate_port_for_clients_with_tls_gets_server_tls() {
    let cluster = Cluster::start(only_primary);
    for to_plain_text in [&b""[..], b"HTTP/1.0 400 -\r\n\r\n"] {
        let clients = client_port(&cluster);
        serve_tls(&clients, to_plain_text);
        let (file, report) = run_init(&with_client_port(&cluster, &clients), &["--http=8080"]);
        let services = Config::parse(&file).expect(&report).services;
        assert!(services["http"].server_tls.is_some(), "{file}");
        assert!(report.contains("with the CAs of this host"), "{report}");
    }
}

#[test]
fn servers_with_another_protocol_are_refused() {
    let (cluster, reason) = (Cluster::start(only_primary), "do not speak HTTP");
    let clients = client_port(&cluster);
    answer_with(&clients, b"-ERR unknown command\r\n");
    let arguments = with_client_port(&cluster, &clients);
    expect_refusal(&arguments, &["--http=8080"], reason);
    let (file, report) = run_init(&arguments, &[]);
    assert!(!file.is_empty() && !report.contains(OFFER), "{report}");

    let (mut agent, _http, _read_port) = agent_with_http(&arguments[0]);
    agent.arguments.push(arguments[1].clone());
    agent.spawn();
    wait_for("the error", || agent.log().contains(reason).then_some(()));
    assert!(!agent.log().contains("listens on"), "{}", agent.log());

    let (redis, _) = crate::init::redis("role:master\r\n");
    expect_refusal(
        &[format!("redis://{redis}")],
        &["--http=8080"],
        "they run Redis",
    );
}

#[test]
fn a_closed_port_for_clients_gives_no_file_but_a_url_starts() {
    let cluster = Cluster::start(only_primary);
    let clients = client_port(&cluster);
    let arguments = with_client_port(&cluster, &clients);
    expect_refusal(&arguments, &["--http=8080"], "cannot see whether");

    let (mut agent, http, _read_port) = agent_with_http(&arguments[0]);
    agent.arguments.push(arguments[1].clone());
    agent.spawn();
    wait_for("the port", || TcpStream::connect(http.address).ok());
    wait_for("the warning", || {
        agent.log().contains("cannot see whether").then_some(())
    });
}

#[test]
fn only_the_http_port_closes_if_a_late_cluster_has_another_protocol() {
    let (checks, clients) = (Port::new(), Port::new());
    let (mut agent, http, read_port) = agent_with_http(&format!("raft-node://{}", clients.address));
    agent
        .arguments
        .push(format!("--check-port={}", checks.address.port()));
    agent.spawn();
    wait_for("the port", || TcpStream::connect(http.address).ok());

    answer_with(&clients, b"-ERR unknown command\r\n");
    answer_with(&checks, b"HTTP/1.0 200 -\r\ncontent-length: 0\r\n\r\n");
    wait_for("the error", || {
        agent.log().contains("do not speak HTTP").then_some(())
    });
    wait_for("the end of the port", || {
        TcpStream::connect(http.address).err()
    });
    connect(read_port.address);
}

#[test]
fn a_silent_vault_is_taken_to_have_no_tls() {
    let vault = Port::new();
    let (mut agent, http, _read_port) = agent_with_http(&format!("vault://{}", vault.address));
    agent.spawn();
    wait_for("the port", || TcpStream::connect(http.address).ok());
}

#[test]
fn the_option_is_not_ignored_beside_a_file() {
    let error = Agent::new(&[], "").error(&["run", "none.toml", "--http=8080"]);
    assert!(error.contains("--http needs a URL"), "{error}");
}
