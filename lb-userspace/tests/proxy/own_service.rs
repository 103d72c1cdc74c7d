//! The page "Your own Raft service": its contract, and its settings for other answers.

mod fresh_option;
mod grpc;
pub mod http_option;
mod http_tls;

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::thread;

use lb_api::{PoolStatus, Role, ServerState, ServerStatus};
use lb_config::{CheckKind, Config, Extractor, RoleCheck};
use rustix::process::Signal;
use serde_json::{Value as Json, json};

use crate::agent::Agent;
use crate::server::Port;
use crate::{connect, wait_for};

const PAGE: &str = include_str!("../../../docs/reference/raft-services.md");

/// What a node knows when it answers.
struct Node {
    id: usize,
    leads: bool,
    leader: usize,
    all: [SocketAddr; 3],
    /// The request, in lower case.
    request: String,
}

/// Three web servers.
struct Cluster {
    all: [SocketAddr; 3],
    /// A bit for each node that claims to lead. The highest one was elected last.
    claims: Arc<AtomicUsize>,
    /// A bit for each node that reports a position.
    positions: Arc<AtomicUsize>,
    other_protocols: Arc<AtomicUsize>,
}

impl Cluster {
    fn start(answer: fn(&Node, &str) -> (u16, Json)) -> Self {
        let listeners = ["127.0.0.31", "127.0.0.32", "127.0.0.33"]
            .map(|ip| TcpListener::bind((ip, 0)).unwrap());
        let all = listeners.each_ref().map(|it| it.local_addr().unwrap());
        let [claims, positions, other_protocols] =
            [1, 0, 0].map(|value| Arc::new(AtomicUsize::new(value)));
        for (id, listener) in listeners.into_iter().enumerate() {
            let (claims, other_protocols) = (claims.clone(), other_protocols.clone());
            let positions = positions.clone();
            let serve = move |mut stream: TcpStream| {
                let mut request = [0; 4096];
                let length = stream.read(&mut request).unwrap_or(0);
                let request = String::from_utf8_lossy(&request[..length]);
                let Some(path) = request
                    .split(' ')
                    .nth(1)
                    .filter(|_| request.contains(" HTTP/"))
                else {
                    other_protocols.fetch_add(length, SeqCst);
                    return;
                };
                let claims = claims.load(SeqCst);
                let (leads, leader) = (claims & (1 << id) != 0, claims.ilog2() as usize);
                let leader = if leads { id } else { leader };
                let (status, body) = answer(
                    &Node {
                        id,
                        leads,
                        leader,
                        all,
                        request: request.to_lowercase(),
                    },
                    path,
                );
                let header = match positions.load(SeqCst) & (1 << id) {
                    0 => "",
                    _ => "X-Raft-Last-Applied: 7\r\n",
                };
                let answer = format!("HTTP/1.0 {status} -\r\n{header}\r\n{body}");
                let _ = stream.write_all(answer.as_bytes());
            };
            // A fresh read keeps its connection silent until a question on another one is answered.
            thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    let serve = serve.clone();
                    thread::spawn(move || serve(stream));
                }
            });
        }
        Self {
            all,
            claims,
            positions,
            other_protocols,
        }
    }

    fn hosts(&self) -> String {
        self.all.map(|it| it.to_string()).join(",")
    }

    fn url(&self, path: &str) -> String {
        format!("raft://{}{path}", self.hosts())
    }

    /// Starts an agent whose pool has these keys and the first `named` nodes.
    fn agent(&self, named: usize, keys: &str) -> Agent {
        let (mut agent, all) = (Agent::new(&[], ""), self.all.map(|it| it.to_string()));
        agent.configure_pool(&format!(
            "server = {:?}\ncheck.timeout = '60s'\n{keys}",
            &all[..named]
        ));
        agent.run();
        agent
    }

    /// Checks that the writes leave a leader that is cut off, and return when it is elected again.
    fn expect_failovers(&self, agent: &Agent) {
        for (claims, leader) in [(0b001, 0), (0b011, 1), (0b010, 1), (0b001, 0)] {
            self.claims.store(claims, SeqCst);
            agent.wait_for_status("the leader, and later checks of all nodes", |status| {
                let pool = &status.pools[0];
                let is_right = |(id, address): (usize, &SocketAddr)| {
                    let role = if claims & (1 << id) == 0 {
                        Role::Replica
                    } else {
                        Role::Leader
                    };
                    pool.servers.iter().any(|it| {
                        (it.address, it.state, it.role) == (*address, ServerState::Up, role)
                            && (pool.leader.as_ref() == Some(&it.name)) == (id == leader)
                            && is_checked_since_election(pool, it)
                    })
                };
                self.all.iter().enumerate().all(is_right)
            });
        }
    }
}

fn is_checked_since_election(pool: &PoolStatus, server: &ServerStatus) -> bool {
    let check = server.check.as_ref();
    check.is_some_and(|check| Some(check.ago_ms + check.took_ms + 10) < pool.leader_since_ms)
}

fn only_primary(node: &Node, path: &str) -> (u16, Json) {
    match path {
        "/primary" => (if node.leads { 200 } else { 503 }, Json::Null),
        _ => (404, Json::Null),
    }
}

fn init(arguments: &[&str]) -> lb_config::Pool {
    let file = Agent::new(&[], "").lb(&[&["init"], arguments].concat());
    Config::parse(&file).unwrap().pools.remove("db").unwrap()
}

fn addresses(pool: &lb_config::Pool) -> Vec<(SocketAddr, SocketAddr)> {
    pool.servers
        .iter()
        .map(|it| (it.address, it.check_address))
        .collect()
}

/// Returns the keys of the pool below a heading of the page, without its servers.
fn settings(heading: &str) -> String {
    let (_, rest) = PAGE.split_once(heading).unwrap();
    let lines = rest.split("```").nth(1).unwrap().lines().skip(2);
    Vec::from_iter(lines.filter(|line| !line.starts_with("server")))
        .join("\n")
        .replace("pool.kv", "pool.p")
}

#[test]
fn the_leaders_path_is_enough() {
    for keys in ["system = 'raft'", "system = 'raft'\nrole.replica = false"] {
        let cluster = Cluster::start(only_primary);
        let agent = cluster.agent(3, keys);
        cluster.expect_failovers(&agent);
        assert!(agent.lb(&["status"]).contains("X-Raft-Term"));
    }
}

#[test]
fn the_paths_are_recognized_without_requests_that_would_time_out() {
    let cluster = Cluster::start(only_primary);
    for claims in [0b001, 0b100] {
        cluster.claims.store(claims, SeqCst);
        let pool = init(&[&cluster.hosts()]);
        assert_eq!(addresses(&pool), cluster.all.map(|it| (it, it)));
        assert_eq!(pool.role.unwrap().evidence, lb_config::Evidence::Raft);
    }
    assert_eq!(cluster.other_protocols.load(SeqCst), 0);
}

#[test]
fn an_ordinary_web_server_is_no_raft_service() {
    for (cluster, cause) in [
        (
            Cluster::start(|_, _| (200, Json::Null)),
            "at any other path",
        ),
        (Cluster::start(|_, _| (404, Json::Null)), "404"),
    ] {
        let error = Agent::new(&[], "").error(&["init", &cluster.url("")]);
        assert!(
            error.contains(cause) && !error.contains("does not answer"),
            "{error}"
        );
        let error = Agent::new(&[], "").error(&["init", &cluster.hosts()]);
        assert!(error.contains("--check-port"), "{error}");
    }
}

#[test]
fn no_given_port_is_replaced() {
    let cluster = Cluster::start(only_primary);
    for system in ["raft", "d-engine", "raft-node"] {
        let pool = init(&[&format!("{system}://{}", cluster.hosts())]);
        assert_eq!(addresses(&pool), cluster.all.map(|it| (it, it)), "{system}");
    }
    let ports = cluster.all.map(|it| it.port().to_string()).join(",");
    let pool = init(&[
        "raft://127.0.0.31:7,127.0.0.32:7,127.0.0.33:7",
        "--check-port",
        &ports,
    ]);
    assert_eq!(
        addresses(&pool),
        cluster.all.map(|it| ((it.ip(), 7).into(), it))
    );
}

#[test]
fn a_member_list_is_followed_unless_it_would_replace_a_given_port() {
    let cluster = Cluster::start(|node, path| match path {
        "/members" => (
            200,
            json!({ "members": node.all.map(|api| json!({ "api": api })) }),
        ),
        _ => only_primary(node, path),
    });
    let pool = init(&[&format!("raft://{}", cluster.all[1])]);
    assert!(pool.discover.is_some() && pool.servers.len() == 3);
    let other = Cluster::start(only_primary).all[2];
    let pool = init(&[&format!("raft://{},{other}", cluster.all[1])]);
    assert!(pool.discover.is_none() && addresses(&pool).contains(&(other, other)));
}

#[test]
fn the_settings_for_openraft_find_members_and_terms() {
    let cluster = Cluster::start(|node, _| {
        let [a, b, c] = node
            .all
            .map(|addr| json!({ "raft_addr": "127.0.0.1:1", "data": addr }));
        let metrics = json!({
            "id": node.id, "current_leader": node.leader, "current_term": node.leader + 5,
            "state": if node.leads { "Leader" } else { "Follower" },
            "membership_config": { "membership": { "nodes": { "0": a, "1": b, "2": c } } },
        });
        (200, json!({ "Ok": metrics }))
    });
    let agent = cluster.agent(1, &settings("### openraft"));
    for (claims, term) in [(0b001, 5), (0b101, 7)] {
        cluster.claims.store(claims, SeqCst);
        agent.wait_for_status("the members and the term", |status| {
            let pool = &status.pools[0];
            (pool.servers.len(), pool.term, &pool.note) == (3, Some(term), &None)
        });
    }
}

#[test]
fn init_writes_a_rule_that_follows_elections() {
    let by_status = Cluster::start(|node, path| match path {
        "/state" => only_primary(node, "/primary"),
        _ => (500, Json::Null),
    });
    let by_flag =
        Cluster::start(|node, _| (200, json!({ "IsLeader": node.leads.then_some(true) })));
    let by_name = Cluster::start(|node, _| {
        let [me, leader] = [node.id, node.leader].map(|id| json!({ "id": format!("node\n{id}") }));
        (200, json!({ "me": me, "leader": leader }))
    });
    for cluster in [by_status, by_flag, by_name] {
        let file = Agent::new(&[], "").lb(&["init", &cluster.url("/state")]);
        assert!(
            file.contains(&format!("#   {}: status 200", cluster.all[0])),
            "{file}"
        );
        let file: toml::Table = file.parse().unwrap();
        let keys = format!("system = 'raft'\nrole = {}", file["pool"]["db"]["role"]);
        cluster.expect_failovers(&cluster.agent(3, &keys));
    }
}

#[test]
fn init_accepts_any_status_of_followers_and_keeps_their_path() {
    let cluster = Cluster::start(|node, path| match path[1..].parse() {
        Ok(status) if !node.leads => (status, Json::Null),
        _ => (200, Json::Null),
    });
    cluster.claims.store(0b100, SeqCst);
    for path in ["/307", "/400", "/403", "/404", "/429", "/500", "/503"] {
        let pool = init(&[&cluster.url(path)]);
        assert_eq!(pool.servers.len(), 3);
        assert_eq!(
            pool.role.unwrap().source,
            RoleCheck::from_paths(path, "/replica").source
        );
    }
}

#[test]
fn init_lists_unclear_fields_without_secrets() {
    let cluster = Cluster::start(|node, _| {
        let [short, long] = ["hunter".repeat(node.id), format!("hunter-{}", node.id)];
        (
            200,
            json!({ "mode": u8::from(node.leads), "password": short, "\u{1b}x": long }),
        )
    });
    let url = cluster
        .url("/state?key=hunter")
        .replace("//", "//lb:sesame@");
    let output = Agent::new(&[], "").output(&["init", &url]);
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && output.stdout.is_empty());
    assert!(error.contains("/mode: 1, 0, 0"), "{error}");
    for hidden in ["hunter", "sesame", "\u{1b}"] {
        assert!(!error.contains(hidden), "{error}");
    }
    let (_, file) = error.split_once("this file:").unwrap();
    Config::parse(&file.replace('…', "x")).unwrap();
}

/// Returns an agent for a URL, and the port for its reads, which must stay reserved.
pub fn agent_for(url: String) -> (Agent, Port) {
    loop {
        let mut agent = Agent::new(&[], "");
        let port = agent.address().port();
        if let Some(read_port) = Port::at((agent.address().ip(), port.saturating_add(1)).into()) {
            agent.arguments = vec![format!("--listen-port={port}")];
            agent.url = Some(url);
            return (agent, read_port);
        }
    }
}

/// Waits until the agent knows three servers, and sends the writes to `leader`.
fn expect_leader(agent: &Agent, leader: SocketAddr) {
    wait_for("the admin socket", || {
        agent.output(&["status"]).status.success().then_some(())
    });
    agent.wait_for_status("the members and the leader", |status| {
        let pool = &status.pools[0];
        let mut servers = pool.servers.iter();
        servers.len() == 3
            && servers.any(|it| it.address == leader && pool.leader.as_ref() == Some(&it.name))
    });
}

#[test]
fn the_path_of_a_url_is_that_of_the_leader() {
    let cluster = Cluster::start(|node, path| match path {
        "/isLeader" => only_primary(node, "/primary"),
        "/status" => (200, json!({ "is_leader": node.leads })),
        _ => (404, Json::Null),
    });
    let (mut agent, _port) = agent_for(cluster.url("/status"));
    assert!(agent.run_and_fail().contains("lb init"));

    cluster.claims.store(0b011, SeqCst);
    agent.url = Some(cluster.url("/isLeader"));
    agent.run();
    cluster.claims.store(0b010, SeqCst);
    expect_leader(&agent, cluster.all[1]);
}

#[test]
fn a_url_finds_a_late_list_and_keeps_its_members_without_the_named_node() {
    // While node 1 leads, node 0 has no leader. While node 2 leads, node 0 is broken.
    let cluster = Cluster::start(|node, path| match (node.id, node.leader, path) {
        (0, 1, _) => (503, Json::Null),
        (0, 2, _) => (500, Json::Null),
        (_, _, "/members") => (
            200,
            json!({ "members": node.all.map(|api| json!({ "api": api })) }),
        ),
        _ => only_primary(node, path),
    });
    cluster.claims.store(0b010, SeqCst);
    let (mut agent, _port) = agent_for(format!("raft://{}", cluster.all[0]));
    agent.spawn();
    wait_for("the start", || {
        agent.log().contains("only one server").then_some(())
    });
    cluster.claims.store(0b001, SeqCst);
    expect_leader(&agent, cluster.all[0]);
    // Only a server that has been seen to follow is trusted as the next leader.
    wait_for("the followers", || {
        let record = std::fs::read_to_string(agent.path("lb/clusters.json")).ok()?;
        (record.matches("\"is_member\": true").count() == 3).then_some(())
    });
    for leader in [1, 2] {
        agent.stop(Signal::TERM);
        cluster.claims.store(1 << leader, SeqCst);
        agent.spawn();
        expect_leader(&agent, cluster.all[leader]);
    }
}

/// Returns the node that answers a new connection to `service`.
fn node_behind(service: SocketAddr) -> Option<usize> {
    let (mut stream, mut answer) = (connect(service), String::new());
    stream.write_all(b"GET /id HTTP/1.0\r\n\r\n").ok()?;
    stream.read_to_string(&mut answer).ok()?;
    answer.rsplit('\n').next()?.parse().ok()
}

fn expect_readers(agent: &Agent, read_port: &Port, cluster: &Cluster, readers: &[usize]) {
    wait_for("the admin socket", || {
        agent.output(&["status"]).status.success().then_some(())
    });
    let expected = BTreeSet::from_iter(readers.iter().map(|&id| cluster.all[id]));
    agent.wait_for_status("the readers", |status| {
        let service = status
            .services
            .iter()
            .find(|service| service.name.as_str() == "read");
        let targets = service.into_iter().flat_map(|service| &service.targets);
        BTreeSet::from_iter(targets.map(|target| target.address)) == expected
    });
    let reader = wait_for("a read", || node_behind(read_port.address));
    assert!(readers.contains(&reader), "{reader}");
}

/// Returns the note about the reads in `lb status`, on one line.
fn read_note(agent: &Agent) -> String {
    let status = agent.lb(&["status"]);
    let start = ["note: Followers of", "note: A follower of"]
        .iter()
        .find_map(|start| status.find(start));
    let rest = &status[start.unwrap_or(status.len())..];
    let note = rest.split("SERVER").next().unwrap();
    Vec::from_iter(note.split_whitespace()).join(" ")
}

/// Returns an agent whose `lb.toml` is from `lb init`, and the port for its reads.
fn agent_with_file(arguments: &[&str]) -> (Agent, Port) {
    let (mut agent, read_port) = agent_for(String::new());
    let listen_port = agent.arguments.remove(0);
    agent.url = None;
    let file = agent.lb(&[&["init", &listen_port], arguments].concat());
    let file = file.replace("127.0.0.1:", &format!("{}:", read_port.address.ip()));
    agent.write_file(&format!("web.listen = 'none'\n{file}"));
    (agent, read_port)
}

/// Has a page of each kind. Any node knows the leader.
fn many_pages(node: &Node, path: &str) -> (u16, Json) {
    match path {
        "/id" => (200, node.id.into()),
        "/active" => (if node.leads { 200 } else { 429 }, Json::Null),
        "/flag" => (200, json!({ "is_leader": node.leads })),
        "/names" => (200, json!({ "id": node.id, "leader": node.leader })),
        "/v1/leader" => (200, format!("{}:8300", node.all[node.leader].ip()).into()),
        _ => only_primary(node, path),
    }
}

#[test]
fn the_file_of_init_spreads_the_reads_before_and_after_an_election() {
    for (path, hides_cut_off) in [
        ("", true),
        ("/active", true),
        ("/flag", true),
        ("/names", false),
        ("/v1/leader", false),
    ] {
        let cluster = Cluster::start(many_pages);
        let (mut agent, read_port) = agent_with_file(&[&cluster.url(path)]);
        let file = std::fs::read_to_string(agent.path("lb.toml")).unwrap();
        assert_eq!(file.contains("is cut off"), hides_cut_off, "{file}");
        agent.spawn();
        expect_readers(&agent, &read_port, &cluster, &[1, 2]);
        cluster.claims.store(0b010, SeqCst);
        expect_readers(&agent, &read_port, &cluster, &[0, 2]);
        expect_leader(&agent, cluster.all[1]);
        assert_eq!(
            read_note(&agent).contains("/replica"),
            hides_cut_off,
            "{path}"
        );
        // Without terms, only a check between two elections shows their order.
        agent.wait_for_status("checks after the election", |status| {
            let pool = &status.pools[0];
            (pool.servers.iter()).all(|server| is_checked_since_election(pool, server))
        });
        // The leader is replaced, but goes on claiming its role.
        cluster.claims.store(0b110, SeqCst);
        expect_leader(&agent, cluster.all[2]);
        expect_readers(&agent, &read_port, &cluster, &[0]);
    }
}

#[test]
fn a_url_only_spreads_the_reads_with_the_option() {
    for (path, status) in [("", 503), ("/active", 429)] {
        let cluster = Cluster::start(many_pages);
        let (mut agent, read_port) = agent_for(cluster.url(path));
        agent.spawn();
        let advice = format!("`role.follower_status = {status}` to the pool; if it has the table");
        wait_for("the log", || agent.log().contains(&advice).then_some(()));
        expect_readers(&agent, &read_port, &cluster, &[0]);
        let note = read_note(&agent);
        assert!(note.contains(&advice), "{note}");
        assert!(note.contains("`--reads followers`"), "{note}");
        assert_eq!(agent.log().matches(&advice).count(), 1);

        agent.stop(Signal::TERM);
        agent.arguments.push("--reads=followers".to_owned());
        agent.spawn();
        expect_readers(&agent, &read_port, &cluster, &[1, 2]);
        assert!(!agent.log().contains(&advice), "{}", agent.log());
    }
}

#[test]
fn a_path_for_replicas_decides_although_the_reads_are_spread() {
    let cluster = Cluster::start(|node, path| match path {
        "/replica" => (if node.id == 2 { 200 } else { 503 }, Json::Null),
        _ => many_pages(node, path),
    });
    let (mut agent, read_port) = agent_for(cluster.url(""));
    agent.arguments.push("--reads=followers".to_owned());
    agent.spawn();
    expect_readers(&agent, &read_port, &cluster, &[2]);
    assert_eq!(read_note(&agent), "");
}

#[test]
fn the_leader_alone_gets_the_reads_if_the_operator_says_so() {
    let cluster = Cluster::start(many_pages);
    let (mut agent, read_port) = agent_with_file(&[&cluster.url("/names"), "--reads=leader"]);
    agent.run();
    expect_readers(&agent, &read_port, &cluster, &[0]);
    assert_eq!(read_note(&agent), "");
}

#[test]
fn a_key_is_sent_in_the_header_that_the_page_asks_for() {
    let cluster = Cluster::start(|node, path| {
        if node.request.contains("\nx-kv-api-key: sesame\r") {
            return many_pages(node, path);
        }
        (
            401,
            json!({ "message": "a valid `x-kv-api-key` header must be sent" }),
        )
    });
    let (url, owner) = (cluster.url("/flag"), Agent::new(&[], ""));
    let error = owner.error(&["init", &url]);
    assert!(
        error.contains("--token-file FILE --token-header x-kv-api-key"),
        "{error}"
    );

    owner.write_readable("key", "sesame\n");
    let key = format!("--token-file={}", owner.path("key").display());
    let error = owner.error(&["init", &url, &key]);
    assert!(error.contains("--token-header x-kv-api-key"), "{error}");
    let error = owner.error(&["init", &url, &key, "--token-header=x-other"]);
    assert!(error.contains("rejects"), "{error}");
    let (mut agent, _port) = agent_with_file(&[&url, &key, "--token-header=x-kv-api-key"]);
    let file = std::fs::read_to_string(agent.path("lb.toml")).unwrap();
    assert!(!file.contains("sesame"), "{file}");
    agent.run();
    expect_leader(&agent, cluster.all[0]);
}

#[test]
fn a_status_is_no_rule_while_the_followers_show_that_they_load() {
    let by_path = Cluster::start(|node, path| match path {
        "/state" | "/health" => only_primary(node, "/primary"),
        _ => (404, Json::Null),
    });
    let by_body = Cluster::start(|node, _| {
        (
            only_primary(node, "/primary").0,
            json!({ "ready": node.leads }),
        )
    });
    for cluster in [by_path, by_body] {
        let error = Agent::new(&[], "").error(&["init", &cluster.url("/state")]);
        assert!(error.contains("not ready"), "{error}");
    }
}

#[test]
fn readiness_is_offered_as_a_comment_and_a_shared_id_is_set() {
    let cluster = Cluster::start(|node, path| match path {
        "/status" => {
            let state = if node.leads { "Leader" } else { "Follower" };
            let page =
                json!({ "state": state, "clusterName": "kv", "raft": { "clusterUuid": "c7" } });
            (200, page)
        }
        "/ready" => (if node.leads { 200 } else { 503 }, Json::Null),
        "/health" => (200, Json::Null),
        _ => (404, Json::Null),
    });
    let file = Agent::new(&[], "").lb(&["init", &cluster.url("/status")]);
    let pool = |file: &str| Config::parse(file).unwrap().pools.remove("db").unwrap();
    assert_eq!(pool(&file).check.kind, CheckKind::http_get(None));
    let check = CheckKind::http_get(Some("/health".to_owned()));
    assert_eq!(pool(&file.replace("# check.", "check.")).check.kind, check);
    let id = Extractor::Pointer("/raft/clusterUuid".to_owned());
    assert_eq!(pool(&file).identity.unwrap().cluster, Some(id));
}

#[test]
fn the_leader_of_another_cluster_gets_no_writes() {
    let cluster = Cluster::start(|node, path| {
        let (id, term) = if node.id == 2 && node.leads {
            ("other", 9)
        } else {
            ("ours", 5)
        };
        (
            only_primary(node, path).0,
            json!({ "cluster_id": id, "term": term }),
        )
    });
    let agent = cluster.agent(3, "system = 'raft'");
    agent.wait_for_status("a leader", |status| status.pools[0].leader.is_some());
    cluster.claims.store(0b101, SeqCst);
    agent.wait_for_status("the refusal of the stranger", |status| {
        let pool = &status.pools[0];
        pool.servers[2].state == ServerState::Down
            && pool.leader.as_ref() == Some(&pool.servers[0].name)
    });
}

#[test]
fn a_field_that_differs_on_each_node_is_no_identity() {
    let cluster = Cluster::start(|node, path| {
        let page = json!({ "cluster_id": node.id, "is_leader": node.leads });
        (
            if path == "/status" {
                200
            } else {
                only_primary(node, path).0
            },
            page,
        )
    });
    for path in ["", "/status"] {
        let pool = init(&[&cluster.url(path)]);
        assert_eq!(
            (pool.servers.len(), pool.identity.unwrap().cluster),
            (3, None)
        );
    }
    // Without the key, the writes still follow an election.
    let (mut agent, all) = (Agent::new(&[], ""), cluster.all.map(|it| it.to_string()));
    agent.configure_pool(&format!("system = 'raft'\nserver = {all:?}"));
    agent.spawn();
    wait_for("the agent", || {
        agent.output(&["state"]).status.success().then_some(())
    });
    for leader in [0, 1, 2, 0] {
        cluster.claims.store(1 << leader, SeqCst);
        agent.wait_for_status("the leader", |status| {
            status.pools[0].leader.as_ref() == Some(&status.pools[0].servers[leader].name)
        });
    }
    cluster.claims.store(0b111, SeqCst);
    let error = Agent::new(&[], "").error(&["init", &cluster.url("")]);
    assert!(error.contains("another cluster"), "{error}");
}
