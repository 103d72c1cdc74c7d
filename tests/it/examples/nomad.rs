//! The example `examples/nomad`: Nomad with ACLs.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lb_tests::lab::{Lab, address};
use lb_tests::privileged;
use serde_json::json;

use super::Dialect;
use super::dialect::IdleSession;
use super::failover::Example;
use super::rest::Client;
use super::servers::NodeFailure;
use super::systems::{REQUEST_TIMEOUT, install_for_lb, node_named, retry};

/// The administrator's token.
const ADMINISTRATOR: &str = "2b778dd9-f5f1-6f29-b4b4-9a5fa948757a";
const TOKEN_FILE: &str = "nomad.token";
const AGENT: &str = "/v1/agent/self";

struct Nomad;

fn connect(target: SocketAddr, token: &str) -> Result<Client> {
    Client::open(target, None, token, REQUEST_TIMEOUT)
}

/// Creates the token for the checks, and waits until all servers accept it.
fn create_token() -> Result<String> {
    let node = |id| SocketAddr::from((address::node(id), Nomad::PORT));
    let token = retry(Nomad::WAIT_TIMEOUT, || {
        // An earlier attempt may have done this. If not, the next request fails.
        let secret = json!({ "BootstrapSecret": ADMINISTRATOR });
        let _ = connect(node(1), "")?.put("/v1/acl/bootstrap", &secret);
        let mut client = connect(node(1), ADMINISTRATOR)?;
        let policy = json!({ "Name": "lb", "Rules": r#"agent { policy = "read" }"# });
        client.put("/v1/acl/policy/lb", &policy)?;
        let token = json!({ "Type": "client", "Policies": ["lb"] });
        client.put("/v1/acl/token", &token)
    })?;
    let token = token["SecretID"].as_str().context("no token")?;
    for id in 1..=3 {
        retry(Nomad::WAIT_TIMEOUT, || connect(node(id), token)?.get(AGENT))?;
    }
    Ok(token.to_owned())
}

impl Dialect for Nomad {
    const EXAMPLE: &'static str = "nomad";
    const REQUIREMENTS: &'static [&'static str] = &["nomad"];
    const PORT: u16 = 4646;
    const SERVICES: [u16; 2] = [4646, 14646];
    const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

    fn set_up(&self, lab: &Lab, directory: &Path, toml: &mut String) -> Result<()> {
        let token = lab.client().enter(create_token)?;
        install_for_lb(directory, toml, TOKEN_FILE, token)
    }

    fn write(&self, target: SocketAddr, key: &str, value: &str) -> Result<usize> {
        let mut client = connect(target, ADMINISTRATOR)?;
        let variable = json!({ "Items": { "value": value } });
        client.put(&format!("/v1/var/{key}"), &variable)?;
        // A follower accepts writes, too, and forwards them to the leader.
        let agent = client.get(AGENT)?;
        let state = &agent["stats"]["raft"]["state"];
        ensure!(state == "Leader", "the server is a {state}");
        node_named(agent["config"]["NodeName"].as_str())
    }

    fn read(&self, target: SocketAddr, key: &str) -> Result<(usize, Option<String>)> {
        let mut client = connect(target, ADMINISTRATOR)?;
        let variable = client.get(&format!("/v1/var/{key}?stale"))?;
        let node = node_named(client.get(AGENT)?["config"]["NodeName"].as_str())?;
        Ok((node, variable["Items"]["value"].as_str().map(str::to_owned)))
    }

    fn session(&self, target: SocketAddr, limit: Duration) -> Result<IdleSession> {
        let mut client = Client::open(target, None, ADMINISTRATOR, limit)?;
        client.get(AGENT)?;
        Ok(client.into_session())
    }
}

#[test]
fn writes_follow_the_leader_of_nomad() {
    privileged!();
    let Some(mut example) = Example::start(Nomad, |_| {}) else {
        return;
    };
    let term = example.expect_term();
    example.expect_no_lag();
    example.expect_discovery();
    let token_file = example.file_for_lb(TOKEN_FILE);
    let options = ["--token-file", token_file.to_str().unwrap()];
    example.expect_detection("nomad", &options, 3);
    example.fail_primary(NodeFailure::Power);
    example.expect_term_after(term);
    example.finish();
}
