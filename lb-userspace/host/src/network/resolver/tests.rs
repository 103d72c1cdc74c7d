//! Lookups with a DNS server on the loopback interface and with temporary files.

use std::fs;
use std::net::Ipv4Addr;

use hickory_resolver::proto::op::{Message, ResponseCode};
use hickory_resolver::proto::rr::rdata::{A, AAAA, SRV};
use hickory_resolver::proto::rr::{Name, Record, RecordType};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;

use super::*;

const TTL: u32 = 30;

/// A name with the TTL of Docker's answers.
const CONTAINER: &str = "web.";

/// Records of the DNS server. Other names do not exist.
fn records(name: &str, kind: RecordType) -> Vec<RData> {
    let a = |last| RData::A(A(Ipv4Addr::new(10, 0, 0, last)));
    let srv = |port, target| RData::SRV(SRV::new(0, 0, port, Name::from_ascii(target).unwrap()));
    match (name, kind) {
        ("db.example.", RecordType::A) => vec![a(11), a(12)],
        ("db.example.", RecordType::AAAA) => vec![RData::AAAA(AAAA("fd00::11".parse().unwrap()))],
        ("my_db.example.", RecordType::A) => vec![a(13)],
        ("_kv._tcp.example.", RecordType::SRV) => {
            vec![srv(5432, "db.example."), srv(5433, "my_db.example.")]
        }
        ("_gap._tcp.example.", RecordType::SRV) => {
            vec![srv(1, "broken.example."), srv(2, "my_db.example.")]
        }
        ("v4-only.example.", RecordType::A) => vec![a(14)],
        ("large.example.", RecordType::A) => vec![a(15)],
        // The name `db` in a second search domain, and without any search domain.
        ("db.other.", RecordType::A) => vec![a(16)],
        ("db.", RecordType::A) => vec![a(17)],
        (CONTAINER, RecordType::A) => vec![a(18)],
        ("_gone._tcp.example.", RecordType::SRV) => {
            vec![srv(1, "unknown.example."), srv(2, "my_db.example.")]
        }
        _ => Vec::new(),
    }
}

/// Returns the answer to a query, or `None` if the server drops it.
fn answer(query: &[u8], by_tcp: bool) -> Option<Vec<u8>> {
    let mut message = Message::from_vec(query).unwrap().into_response();
    let query = message.queries[0].clone();
    let name = query.name.to_ascii().to_lowercase();
    if name.starts_with("v4-only") && query.query_type == RecordType::AAAA {
        return None;
    }
    if name.starts_with("large") && !by_tcp {
        message.metadata.truncation = true;
        return Some(message.to_vec().unwrap());
    }
    let found = records(&name, query.query_type);
    if found.is_empty() {
        message.metadata.response_code = match name.starts_with("broken") {
            true => ResponseCode::ServFail,
            false => ResponseCode::NXDomain,
        };
    }
    let ttl = if name == CONTAINER { 600 } else { TTL };
    let record = |data| Record::from_rdata(query.name.clone(), ttl, data);
    message.add_answers(found.into_iter().map(record));
    Some(message.to_vec().unwrap())
}

async fn answer_by_udp(socket: UdpSocket, delay: Duration) {
    let mut bytes = [0; 4096];
    while let Ok((length, client)) = socket.recv_from(&mut bytes).await {
        sleep(delay).await;
        if let Some(answer) = answer(&bytes[..length], false) {
            socket.send_to(&answer, client).await.unwrap();
        }
    }
}

async fn answer_by_tcp(listener: TcpListener) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let length = stream.read_u16().await.unwrap();
        let mut query = vec![0; length.into()];
        stream.read_exact(&mut query).await.unwrap();
        let answer = answer(&query, true).unwrap();
        stream.write_u16(answer.len() as u16).await.unwrap();
        stream.write_all(&answer).await.unwrap();
    }
}

/// Temporary files of a host, and a DNS server that stops when this is dropped.
struct TestHost {
    files: SystemResolver,
    directory: TempDir,
    servers: JoinSet<()>,
}

impl TestHost {
    async fn new() -> Self {
        Self::with_delay(Duration::ZERO).await
    }

    /// Starts a DNS server that waits for `delay` before each answer over UDP.
    async fn with_delay(delay: Duration) -> Self {
        let directory = tempfile::tempdir().unwrap();
        // Another test may use the same port for UDP.
        let (listener, socket, address) = loop {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            match UdpSocket::bind(address).await {
                Ok(socket) => break (listener, socket, address),
                Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse),
            }
        };
        let files = SystemResolver {
            resolv_conf: directory.path().join("resolv.conf"),
            hosts: directory.path().join("hosts"),
            port: address.port(),
        };
        let text = "nameserver 127.0.0.1\nsearch example\n";
        fs::write(&files.resolv_conf, text).unwrap();
        let mut servers = JoinSet::new();
        servers.spawn(answer_by_udp(socket, delay));
        servers.spawn(answer_by_tcp(listener));
        Self {
            files,
            directory,
            servers,
        }
    }

    async fn look_up(&self, host: &str) -> Result<Vec<String>, String> {
        let answer = self.files.look_up(&Host::parse(host).unwrap()).await?;
        let addresses = answer.addresses.iter().map(SocketAddr::to_string);
        let mut addresses: Vec<String> = addresses.collect();
        addresses.sort();
        Ok(addresses)
    }

    /// Returns the addresses that each of these `servers` of a configuration gets.
    async fn resolve_servers(&self, servers: &str) -> Vec<String> {
        let text = format!(
            r#"
            interface = "eth0"
            [pool.kv]
            server = [{servers}]
            [service.s]
            listen = "10.0.0.100:80"
            pool = "kv"
            route = "any"
            "#
        );
        let mut config = Config::parse(&text).unwrap();
        self.files
            .resolve_config(&mut config, &ResolvedHosts::new())
            .await;
        let host_servers = config.pools["kv"].host_servers.iter();
        let addresses = host_servers.map(|host_servers| host_servers.addresses.to_string());
        addresses.collect()
    }
}

#[tokio::test]
async fn a_lookup_returns_all_addresses_and_the_ttl() {
    let test_host = TestHost::new().await;
    let expected = ["10.0.0.11:80", "10.0.0.12:80", "[fd00::11]:80"];
    assert_eq!(test_host.look_up("db.example:80").await.unwrap(), expected);
    assert_eq!(test_host.look_up("db.example.:80").await.unwrap(), expected);
    // With the search domain.
    assert_eq!(test_host.look_up("db:80").await.unwrap(), expected);
    assert_eq!(
        test_host.look_up("my_db:80").await.unwrap(),
        ["10.0.0.13:80"]
    );
    let answer = test_host
        .files
        .look_up(&Host::parse("db:80").unwrap())
        .await;
    let ttl = answer.unwrap().ttl.as_secs_f64().round();
    assert!((1.0..=f64::from(TTL)).contains(&ttl), "{ttl}");
}

#[tokio::test]
async fn srv_records_have_ports() {
    let test_host = TestHost::new().await;
    let expected = [
        "10.0.0.11:5432",
        "10.0.0.12:5432",
        "10.0.0.13:5433",
        "[fd00::11]:5432",
    ];
    assert_eq!(
        test_host.look_up("_kv._tcp.example").await.unwrap(),
        expected
    );
}

#[tokio::test]
async fn a_failed_srv_target_makes_the_answer_incomplete_and_a_missing_one_does_not() {
    let test_host = TestHost::new().await;
    for (name, complete) in [("_gap._tcp.example", false), ("_gone._tcp.example", true)] {
        let answer = test_host.files.look_up(&Host::parse(name).unwrap()).await;
        let answer = answer.unwrap();
        let expected = vec!["10.0.0.13:2".parse().unwrap()];
        assert_eq!((answer.addresses, answer.complete), (expected, complete));
    }
}

#[tokio::test]
async fn the_hosts_file_is_read_first_and_at_every_lookup() {
    let test_host = TestHost::new().await;
    let text = "# db 10.9.9.9\n10.0.0.21 other DB # one\nfd00::21\tdb\n10.0.0.22 db2\n";
    fs::write(&test_host.files.hosts, text).unwrap();
    let expected = ["10.0.0.21:80", "[fd00::21]:80"];
    assert_eq!(test_host.look_up("db:80").await.unwrap(), expected);
    fs::remove_file(&test_host.files.hosts).unwrap();
    assert_eq!(test_host.look_up("db:80").await.unwrap().len(), 3);
}

#[tokio::test]
async fn the_error_says_why_there_is_no_address() {
    let test_host = TestHost::new().await;
    let unknown = test_host.look_up("unknown.example:80").await;
    assert_eq!(unknown, Err("DNS has no such name".to_owned()));
    fs::write(&test_host.files.resolv_conf, "search example\n").unwrap();
    let no_name_server = test_host.look_up("db:80").await.unwrap_err();
    assert!(no_name_server.ends_with("add a line such as \"nameserver 10.0.0.1\""));
    fs::remove_file(&test_host.files.resolv_conf).unwrap();
    let path = test_host.directory.path().join("resolv.conf");
    let missing = test_host.look_up("db:80").await.unwrap_err();
    assert!(
        missing.starts_with(&format!("cannot read {}", path.display())),
        "{missing}"
    );
}

#[tokio::test]
async fn a_new_configuration_gets_the_resolved_addresses() {
    let test_host = TestHost::new().await;
    let servers = r#"{ name = "db", address = "db:80" }, { name = "x", address = "unknown:80" }"#;
    let found = test_host.resolve_servers(servers).await;
    assert_eq!(found, ["10.0.0.11, 10.0.0.12", ""]);
}

#[tokio::test]
async fn a_truncated_answer_is_requested_again_by_tcp() {
    let test_host = TestHost::new().await;
    let found = test_host.look_up("large.example:80").await;
    assert_eq!(found.unwrap(), ["10.0.0.15:80"]);
}

#[tokio::test]
async fn an_unanswered_query_for_ipv6_addresses_does_not_delay_the_ipv4_address() {
    let test_host = TestHost::new().await;
    let host = Host::parse("v4-only.example:80").unwrap();
    let patient = "nameserver 127.0.0.1\noptions timeout:30\n";
    fs::write(&test_host.files.resolv_conf, patient).unwrap();
    let lookup = timeout(Duration::from_secs(20), test_host.files.look_up(&host));
    let answer = lookup
        .await
        .expect("the lookup waits for the timeout")
        .unwrap();
    assert_eq!(answer.addresses, ["10.0.0.14:80".parse().unwrap()]);
    assert!(!answer.complete);
    let text = "nameserver 127.0.0.1\noptions no-aaaa\n";
    fs::write(&test_host.files.resolv_conf, text).unwrap();
    assert!(test_host.files.look_up(&host).await.unwrap().complete);
}

#[tokio::test]
async fn the_first_dns_server_in_the_file_decides() {
    let mut test_host = TestHost::with_delay(Duration::from_millis(100)).await;
    // A second DNS server answers faster, and says that the name does not exist.
    let second_server = ("127.0.0.2", test_host.files.port);
    let second_server = UdpSocket::bind(second_server).await.unwrap();
    test_host.servers.spawn(async move {
        let mut bytes = [0; 4096];
        while let Ok((length, client)) = second_server.recv_from(&mut bytes).await {
            let mut message = Message::from_vec(&bytes[..length]).unwrap().into_response();
            message.metadata.response_code = ResponseCode::NXDomain;
            second_server
                .send_to(&message.to_vec().unwrap(), client)
                .await
                .unwrap();
        }
    });
    // No DNS server listens on 127.0.0.3.
    for (servers, found) in [
        (["127.0.0.1", "127.0.0.2"], true),
        (["127.0.0.3", "127.0.0.1"], true),
        (["127.0.0.2", "127.0.0.1"], false),
    ] {
        let text = servers
            .map(|server| format!("nameserver {server}\n"))
            .concat();
        fs::write(&test_host.files.resolv_conf, text).unwrap();
        let answer = test_host.look_up("my_db.example:80").await;
        assert_eq!(answer.is_ok(), found, "{servers:?}: {answer:?}");
    }
}

#[tokio::test]
async fn search_domains_and_ndots_are_used() {
    let test_host = TestHost::new().await;
    for (settings, expected) in [
        ("search other example", "10.0.0.16:80"),
        ("search example\ndomain other", "10.0.0.16:80"),
        ("search other\noptions ndots:0", "10.0.0.17:80"),
    ] {
        let text = format!("nameserver 127.0.0.1\n{settings}\n");
        fs::write(&test_host.files.resolv_conf, text).unwrap();
        assert_eq!(
            test_host.look_up("db:80").await.unwrap(),
            [expected],
            "{settings}"
        );
    }
}

#[tokio::test]
async fn a_loopback_address_in_the_hosts_file_does_not_hide_the_address_in_dns() {
    let test_host = TestHost::new().await;
    fs::write(&test_host.files.hosts, "127.0.1.1 my_db.example my_db\n").unwrap();
    let found = test_host.look_up("my_db.example:80").await.unwrap();
    assert_eq!(found, ["10.0.0.13:80", "127.0.1.1:80"]);
    let server = r#"{ name = "db", address = "my_db.example:80" }"#;
    assert_eq!(test_host.resolve_servers(server).await, ["10.0.0.13"]);
}

#[tokio::test]
async fn only_the_answers_of_docker_for_containers_expire_at_once() {
    let mut test_host = TestHost::new().await;
    let resolver = test_host.files.clone();
    let look_up = async |name| {
        resolver
            .look_up_addresses(&Host::parse(name).unwrap())
            .await
    };
    assert!(!look_up("web:80").await.unwrap().is_from_docker);
    assert!(!look_up("broken:80").await.unwrap_err().is_answer());

    let docker = UdpSocket::bind(("127.0.0.11", resolver.port))
        .await
        .unwrap();
    test_host
        .servers
        .spawn(answer_by_udp(docker, Duration::ZERO));
    fs::write(
        &resolver.resolv_conf,
        "nameserver 127.0.0.11\nsearch .\noptions ndots:0\n",
    )
    .unwrap();
    let container = look_up("web:80").await.unwrap();
    assert!(container.is_from_docker && container.ttl < Duration::from_secs(1));
    let forwarded = look_up("db.example:80").await.unwrap();
    assert!(!forwarded.is_from_docker && forwarded.ttl > Duration::from_secs(1));
    assert!(look_up("broken:80").await.unwrap_err().is_answer());
    assert!(!look_up("broken.example:80").await.unwrap_err().is_answer());
}
