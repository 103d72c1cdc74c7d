//! The example `examples/consul`: Consul with TLS and ACLs.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lb_tests::lab::{Lab, address};
use lb_tests::privileged;
use serde_json::json;

use super::Dialect;
use super::dialect::IdleSession;
use super::failover::Example;
use super::rest::{Client, Tls};
use super::servers::NodeFailure;
use super::systems::{REQUEST_TIMEOUT, install_for_lb, node_named, retry, run_readme_command};

/// The administrator's token in `consul.hcl`.
const ADMINISTRATOR: &str = "change-me";
const CA_FILE: &str = "consul-agent-ca.pem";
const TOKEN_FILE: &str = "consul.token";
const AGENT: &str = "/v1/agent/self";

#[derive(Default)]
struct Consul(OnceLock<Tls>);

impl Consul {
    fn connect(&self, target: SocketAddr, token: &str) -> Result<Client> {
        Client::open(target, self.0.get(), token, REQUEST_TIMEOUT)
    }

    /// Creates the token for the checks, and waits until all servers accept it.
    fn create_token(&self) -> Result<String> {
        let node = |id| SocketAddr::from((address::node(id), Self::PORT));
        let token = retry(Self::WAIT_TIMEOUT, || {
            let mut client = self.connect(node(1), ADMINISTRATOR)?;
            // The policy may exist from an earlier attempt. If not, the next request fails.
            let policy = json!({ "Name": "lb", "Rules": r#"agent_prefix "" { policy = "read" }"# });
            let _ = client.put("/v1/acl/policy", &policy);
            client.put("/v1/acl/token", &json!({ "Policies": [{ "Name": "lb" }] }))
        })?;
        let token = token["SecretID"].as_str().context("no token")?;
        for id in 1..=3 {
            retry(Self::WAIT_TIMEOUT, || {
                self.connect(node(id), token)?.get(AGENT)
            })?;
        }
        Ok(token.to_owned())
    }
}

impl Dialect for Consul {
    const EXAMPLE: &'static str = "consul";
    const REQUIREMENTS: &'static [&'static str] = &["consul"];
    const PORT: u16 = 8501;
    const SERVICES: [u16; 2] = [8501, 18501];
    const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

    fn prepare(&self, directory: &Path, toml: &mut String) -> Result<()> {
        run_readme_command(Self::EXAMPLE, "consul tls ca create", directory)?;
        run_readme_command(Self::EXAMPLE, "consul tls cert create", directory)?;
        let tls = Tls::new(&directory.join(CA_FILE), "server.dc1.consul")?;
        self.0.get_or_init(|| tls);
        install_for_lb(directory, toml, CA_FILE, fs::read(directory.join(CA_FILE))?)
    }

    fn set_up(&self, lab: &Lab, directory: &Path, toml: &mut String) -> Result<()> {
        let token = lab.client().enter(|| self.create_token())?;
        install_for_lb(directory, toml, TOKEN_FILE, token)
    }

    fn write(&self, target: SocketAddr, key: &str, value: &str) -> Result<usize> {
        let mut client = self.connect(target, ADMINISTRATOR)?;
        client.put(&format!("/v1/kv/{key}"), &json!(value))?;
        // A follower accepts writes, too, and forwards them to the leader.
        let agent = client.get(AGENT)?;
        let state = &agent["Stats"]["raft"]["state"];
        ensure!(state == "Leader", "the server is a {state}");
        node_named(agent["Config"]["NodeName"].as_str())
    }

    fn read(&self, target: SocketAddr, key: &str) -> Result<(usize, Option<String>)> {
        let mut client = self.connect(target, ADMINISTRATOR)?;
        let value = client.get(&format!("/v1/kv/{key}?raw&stale"))?;
        let node = node_named(client.get(AGENT)?["Config"]["NodeName"].as_str())?;
        Ok((node, value.as_str().map(str::to_owned)))
    }

    fn session(&self, target: SocketAddr, limit: Duration) -> Result<IdleSession> {
        let mut client = Client::open(target, self.0.get(), ADMINISTRATOR, limit)?;
        client.get(AGENT)?;
        Ok(client.into_session())
    }
}

#[test]
fn writes_follow_the_leader_of_consul() {
    privileged!();
    let Some(mut example) = Example::start(Consul::default(), |_| {}) else {
        return;
    };
    let term = example.expect_term();
    example.expect_no_lag();
    example.expect_discovery();
    let (ca_file, token_file) = (
        example.file_for_lb(CA_FILE),
        example.file_for_lb(TOKEN_FILE),
    );
    let options = [
        "--ca-file",
        ca_file.to_str().unwrap(),
        "--token-file",
        token_file.to_str().unwrap(),
        "--server-name",
        "server.dc1.consul",
    ];
    example.expect_detection("consul", &options, 3);
    example.fail_primary(NodeFailure::Power);
    example.expect_term_after(term);

    let token = fs::read_to_string(&token_file).unwrap();
    let wrong_token = "9ffeb43e-031d-df89-6ffe-611468e8c3f5";
    fs::write(token_file, wrong_token).unwrap();
    example.expect_in_status("L7AUTH");
    example.expect_in_status("ACL not found");
    let status = example.balancer.lb(&["status", "--json"]).unwrap();
    // A rejected token does not show that the leader has failed.
    example.write_until_success(Duration::ZERO);
    // The log is only complete after the agent has ended.
    assert!(example.balancer.terminate().unwrap().success());
    let output = example.balancer.output() + &status;
    let shows_token = output.contains(&token) || output.contains(wrong_token);
    assert!(!shows_token, "{output}");
}
