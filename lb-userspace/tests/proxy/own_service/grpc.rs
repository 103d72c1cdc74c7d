//! A Raft service that only speaks gRPC.

use std::future::ready;

use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::runtime::Runtime;

use super::*;

const LEADER_SERVICE: &str = "kv.Leader";

/// Three gRPC servers.
struct Nodes {
    all: [SocketAddr; 3],
    /// For the whole server and for [`LEADER_SERVICE`]: a bit for each node that is SERVING.
    serving: Arc<[AtomicUsize; 2]>,
    _runtime: Runtime,
}

impl Nodes {
    fn start(serving: [usize; 2]) -> Self {
        let (runtime, serving) = (
            Runtime::new().unwrap(),
            Arc::new(serving.map(AtomicUsize::new)),
        );
        let all = [0, 1, 2].map(|id| {
            let listener = tokio::net::TcpListener::bind(format!("127.0.0.3{}:0", id + 1));
            let listener = runtime.block_on(listener).unwrap();
            let address = listener.local_addr().unwrap();
            runtime.spawn(serve(listener, id, serving.clone()));
            address
        });
        Self {
            all,
            serving,
            _runtime: runtime,
        }
    }

    fn url(&self) -> String {
        format!("raft://{}", self.all.map(|it| it.to_string()).join(","))
    }

    /// Runs `lb init`, and returns its file and its report.
    fn init(&self, options: &[&str]) -> (String, String) {
        let output = Agent::new(&[], "").output(&[&["init", &self.url()], options].concat());
        assert_eq!(output.status.success(), !output.stdout.is_empty());
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (text(output.stdout), text(output.stderr))
    }
}

async fn serve(listener: tokio::net::TcpListener, id: usize, serving: Arc<[AtomicUsize; 2]>) {
    while let Ok((stream, _)) = listener.accept().await {
        let serving = serving.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let serving = serving.clone();
            async move {
                let request = request.collect().await.unwrap_or_default().to_bytes();
                let name = request.get(7..).unwrap_or_default();
                let index = ["", LEADER_SERVICE]
                    .iter()
                    .position(|it| it.as_bytes() == name);
                let status = index.map(|index| 2 - ((serving[index].load(SeqCst) >> id) & 1) as u8);
                let message = status.map(|status| vec![0, 0, 0, 0, 2, 8, status]);
                let mut trailers = HeaderMap::new();
                trailers.insert("grpc-status", if status.is_some() { 0 } else { 5 }.into());
                let body = Full::new(Bytes::from(message.unwrap_or_default()));
                Response::builder().body(body.with_trailers(ready(Some(Ok(trailers)))))
            }
        });
        let builder = http2::Builder::new(TokioExecutor::new());
        tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
    }
}

#[test]
fn init_writes_the_rule_for_grpc_and_prints_its_assumption() {
    let nodes = Nodes::start([0b010, 0]);
    let (file, report) = nodes.init(&[]);
    let role = Config::parse(&file).unwrap().pools["db"]
        .role
        .clone()
        .unwrap();
    assert!(role.uses_grpc() && !role.has_follower_status(), "{file}");
    for text in [
        "whole server is only SERVING on the leader",
        "--reads followers",
        "--http",
    ] {
        assert!(report.contains(text), "{report}");
    }

    let (file, report) = nodes.init(&["--reads=followers", "--http=8080"]);
    assert!(report.contains("all calls are writes"), "{report}");
    let config = Config::parse(&file.replace("# read_paths", "read_paths")).unwrap();
    assert!(
        config.pools["db"]
            .role
            .as_ref()
            .unwrap()
            .has_follower_status()
    );
    assert!(config.to_string().contains("/pkg.Service/Get"), "{file}");
}

#[test]
fn fresh_reads_without_a_position_show_the_metadata() {
    let (file, report) = Nodes::start([0b010, 0]).init(&["--http=8080", "--fresh-reads"]);
    assert!(
        file.is_empty() && report.contains("x-raft-last-applied: 1234"),
        "{report}"
    );
}

#[test]
fn plain_health_of_grpc_is_no_role() {
    let nodes = Nodes::start([0b111, 0b100]);
    for (options, reason) in [
        (&[][..], "shows their health, but no leader"),
        (&["--grpc-service=other"], "has no status for this service"),
    ] {
        let (file, report) = nodes.init(options);
        assert!(file.is_empty() && report.contains(reason), "{report}");
    }
    let (file, _) = nodes.init(&["--grpc-service", LEADER_SERVICE]);
    assert!(
        file.contains("leader = { service = \"kv.Leader\" }"),
        "{file}"
    );

    let (mut agent, _port) = agent_for(nodes.url());
    assert!(agent.run_and_fail().contains("--grpc-service"));
    agent
        .arguments
        .push(format!("--grpc-service={LEADER_SERVICE}"));
    agent.run();
    expect_leader(&agent, nodes.all[2]);
    agent.wait_for_status("a check of the followers", |status| {
        status.pools[0].servers.iter().all(|it| it.check.is_some())
    });
    assert!(agent.lb(&["status"]).contains("NOT_SERVING"));
}

#[test]
fn a_url_waits_for_the_first_election_and_follows_the_grpc_leader() {
    let nodes = Nodes::start([0, 0]);
    let (mut agent, _port) = agent_for(nodes.url());
    agent.arguments.push("--reads=followers".to_owned());
    agent.spawn();
    wait_for("the start", || {
        agent
            .log()
            .contains("lb waits until one node is SERVING")
            .then_some(())
    });
    for leader in [1, 0, 2] {
        nodes.serving[0].store(1 << leader, SeqCst);
        expect_leader(&agent, nodes.all[leader]);
        agent.wait_for_status("reads at the followers", |status| {
            status
                .services
                .iter()
                .any(|service| service.targets.len() == 2)
        });
    }
}

#[test]
fn an_http_check_of_a_grpc_port_is_explained() {
    let nodes = Nodes::start([0b001, 0]);
    let mut agent = Agent::new(&[], "");
    let error = agent.error(&["init", &format!("{}/status", nodes.url())]);
    assert!(error.contains("only speaks gRPC over HTTP/2"), "{error}");

    agent.configure_pool(&format!("system = 'raft'\nserver = '{}'", nodes.all[0]));
    agent.spawn();
    wait_for("the advice", || {
        let status = agent.output(&["status"]).stdout;
        String::from_utf8_lossy(&status)
            .contains("`type = \"grpc\"`")
            .then_some(())
    });
}
