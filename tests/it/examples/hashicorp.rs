//! The examples `examples/consul` and `examples/vault`. Debian has packages for neither of them.
//! Instead, nginx answers the health checks over TLS with responses taken from Consul 1.7.3 and
//! Vault 2.0.1.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lb_tests::balancer::{Balancer, Status};
use lb_tests::lab::{Lab, Process, Spec, address};
use lb_tests::wait::wait_until;
use lb_tests::{privilege, privileged};

use super::certificates::Certificates;
use super::servers::directory_of;
use crate::fixture::WAIT_TIMEOUT;

const NODES: usize = 3;
const TOKEN: &str = "9ffeb43e-031d-df89-6ffe-611468e8c3f5";

/// The responses of a kind of server to health checks.
struct Kind {
    example: &'static str,
    port: u16,
    /// Path of the health check.
    path: &'static str,
    /// The header that must contain [`TOKEN`], in the notation of nginx's variables.
    token: Option<&'static str>,
    /// The status and body that are sent if the token is missing or wrong, or if the test has set
    /// no response.
    refusal: (u16, &'static str),
}

const CONSUL: Kind = Kind {
    example: "consul",
    port: 8501,
    path: "/v1/agent/self",
    token: Some("x_consul_token"),
    refusal: (403, "ACL not found"),
};

const VAULT: Kind = Kind {
    example: "vault",
    port: 8200,
    path: "/v1/sys/leader",
    token: None,
    refusal: (503, r#"{"errors":["Vault is sealed"]}"#),
};

/// Returns Consul's response, without most of the fields that `lb` does not use.
fn consul(id: usize, state: &str, term: u64) -> String {
    format!(
        r#"{{"Config":{{"Datacenter":"dc1","NodeName":"n{id}","NodeID":"a04d0147-c201-303c-690b-d5c870d2e7ff","Revision":"","Server":true,"Version":"1.7.3"}},"Stats":{{"raft":{{"applied_index":"19","num_peers":"2","state":"{state}","term":"{term}"}}}}}}"#
    )
}

fn vault(is_active: bool) -> String {
    format!(
        r#"{{"ha_enabled":true,"is_self":{is_active},"active_time":"0001-01-01T00:00:00Z","leader_address":"https://10.87.0.11:8200","leader_cluster_address":"https://10.87.0.11:8201","performance_standby":false,"performance_standby_last_remote_wal":0,"raft_committed_index":42,"raft_applied_index":42}}"#
    )
}

/// The simulated servers on the lab's nodes, and `lb` with the example's `lb.toml`.
struct Imitation {
    // The order of the fields is the order in which they are dropped.
    balancer: Balancer,
    nodes: Vec<Process>,
    lab: Lab,
    kind: Kind,
}

impl Imitation {
    fn start(kind: Kind, answers: [Option<String>; NODES]) -> Option<Self> {
        if !privilege::has_requirements(&["nginx", "openssl", "curl"]) {
            return None;
        }
        let lab = Lab::new(&Spec::for_test(NODES)).unwrap();
        let run_directory = lab.run_directory();
        let certificates = Certificates::make(run_directory, "server.dc1.consul").unwrap();
        let token = run_directory.join("consul.token");
        fs::write(&token, format!("{TOKEN}\n")).unwrap();
        let mut toml = fs::read_to_string(directory_of(kind.example).join("lb.toml")).unwrap();
        for (example_path, test_path) in [
            ("/etc/lb/consul-agent-ca.pem", &certificates.authority),
            ("/etc/lb/vault-ca.pem", &certificates.authority),
            ("/etc/lb/consul.token", &token),
        ] {
            toml = toml.replace(example_path, test_path.to_str().unwrap());
        }
        assert!(!toml.contains("/etc/"), "{toml}");
        let balancer = Balancer::with_configuration(&lab, &toml).unwrap();
        let mut imitation = Self {
            balancer,
            nodes: Vec::new(),
            lab,
            kind,
        };
        for (id, answer) in (1..).zip(answers) {
            let node = imitation.start_node(id, &certificates).unwrap();
            imitation.nodes.push(node);
            imitation.set_response(id, answer);
        }
        imitation.balancer.start_process().unwrap();
        Some(imitation)
    }

    fn start_node(&self, id: usize, certificates: &Certificates) -> Result<Process> {
        let Kind {
            port,
            path,
            token,
            refusal: (status, body),
            ..
        } = self.kind;
        let answer = match token {
            Some(token) => {
                format!("map $http_{token} $answer {{ {TOKEN} /answer; default /none; }}")
            }
            None => "map $host $answer { default /answer; }".to_owned(),
        };
        let (certificate, key) = (&certificates.certificate, &certificates.key);
        let configuration = format!(
            "daemon off;
             master_process off;
             pid nginx.pid;
             error_log stderr;
             events {{}}
             http {{
                access_log off;
                {answer}
                server {{
                    listen {port} ssl;
                    ssl_certificate {certificate};
                    ssl_certificate_key {key};
                    root .;
                    location = {path} {{ try_files $answer @refused; }}
                    location @refused {{ return {status} '{body}'; }}
                    location = /node {{ return 200 {id}; }}
                }}
             }}",
            certificate = certificate.display(),
            key = key.display(),
        );
        let directory = self.directory(id);
        fs::create_dir_all(&directory)?;
        fs::write(directory.join("nginx.conf"), configuration)?;
        let mut command = Command::new("nginx");
        command.arg("-p").arg(&directory).args(["-c", "nginx.conf"]);
        let log = self.lab.run_directory().join(format!("n{id}.log"));
        self.lab.node(id).spawn(command, &log)
    }

    fn directory(&self, id: usize) -> PathBuf {
        self.lab.data_directory().join(format!("n{id}"))
    }

    /// Sets the response of a node. With `None`, the node sends [`Kind::refusal`].
    fn set_response(&self, id: usize, answer: Option<String>) {
        let (file, new) = (
            self.directory(id).join("answer"),
            self.directory(id).join("new"),
        );
        match answer {
            Some(answer) => fs::write(&new, answer)
                .and_then(|()| fs::rename(new, file))
                .unwrap(),
            None => fs::remove_file(file).unwrap_or_default(),
        }
    }

    /// Waits until exactly these nodes are the targets of `service`, and checks that a client of
    /// `port` reaches one of them.
    fn expect_nodes(&mut self, service: &str, port: u16, nodes: &[usize]) {
        let names: Vec<String> = nodes.iter().map(|id| format!("n{id}")).collect();
        let has_targets = |status: &Status| {
            let mut targets = status.targets(service);
            targets.sort_unstable();
            targets == names
        };
        let result = self
            .balancer
            .wait_for_status(service, WAIT_TIMEOUT, has_targets);
        result.unwrap();
        let target = SocketAddr::from((address::VIP, port));
        let node = self.lab.client().enter(|| connected_node(target)).unwrap();
        assert!(nodes.contains(&node), "{service} is answered by n{node}");
    }

    /// Waits until the output of `lb status` contains `words`.
    fn expect_status(&self, words: &str) {
        let shown = wait_until(WAIT_TIMEOUT, || {
            let status = self.balancer.lb(&["status"]).unwrap();
            status.contains(words)
        });
        assert!(shown, "{:?}", self.balancer.lb(&["status"]));
    }
}

fn connected_node(target: SocketAddr) -> Result<usize> {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--insecure", "--max-time", "3"]);
    let output = curl.arg(format!("https://{target}/node")).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "curl: {stderr}");
    let node = str::from_utf8(&output.stdout)?;
    node.parse()
        .with_context(|| format!("unknown node {node:?}"))
}

#[test]
fn writes_follow_the_leader_of_consul() {
    privileged!();
    let answers = [("Leader", 1), ("Follower", 2), ("Follower", 3)];
    let answers = answers.map(|(state, id)| Some(consul(id, state, 2)));
    let Some(mut imitation) = Imitation::start(CONSUL, answers) else {
        return;
    };
    let (write, read) = (CONSUL.port, 18501);
    imitation.expect_nodes("write", write, &[1]);
    imitation.expect_nodes("read", read, &[2, 3]);

    imitation.nodes[0].kill().unwrap();
    imitation.set_response(2, Some(consul(2, "Candidate", 3)));
    imitation.expect_status(r#"/Stats/raft/state is "Candidate""#);
    imitation.set_response(2, Some(consul(2, "Leader", 4)));
    imitation.set_response(3, Some(consul(3, "Follower", 4)));
    imitation.expect_nodes("write", write, &[2]);
    imitation.expect_nodes("read", read, &[3]);

    let wrong_token = "9ffeb43e-031d-df89-6ffe-another";
    fs::write(
        imitation.lab.run_directory().join("consul.token"),
        wrong_token,
    )
    .unwrap();
    imitation.expect_status("403 Forbidden at /v1/agent/self");
    imitation.expect_status("see `headers` of its check");
    let output =
        imitation.balancer.output() + &imitation.balancer.lb(&["status", "--json"]).unwrap();
    assert!(
        output.contains("ACL not found") && !output.contains("9ffeb43e"),
        "{output}"
    );
}

#[test]
fn clients_of_vault_follow_the_active_node() {
    privileged!();
    let answers = [Some(vault(true)), Some(vault(false)), None];
    let Some(mut imitation) = Imitation::start(VAULT, answers) else {
        return;
    };
    imitation.expect_nodes("vault", VAULT.port, &[1]);
    imitation.expect_status("Vault is sealed");
    imitation.set_response(1, None);
    imitation.set_response(3, Some(vault(true)));
    imitation.expect_nodes("vault", VAULT.port, &[3]);
}
