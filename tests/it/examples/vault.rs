//! The example `examples/vault`: Vault with TLS and integrated storage.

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
use super::failover::{Example, READ};
use super::rest::{Client, Tls};
use super::servers::NodeFailure;
use super::systems::{REQUEST_TIMEOUT, install_for_lb, node_named, retry, run_readme_command};

const CERTIFICATE: &str = "vault.crt";
/// The node that gets this request answers it. A standby node forwards most other requests.
const HEALTH: &str = "/v1/sys/health?standbyok=true";
const AUTOPILOT: &str = "/v1/sys/storage/raft/autopilot";

#[derive(Default)]
struct Vault {
    tls: OnceLock<Tls>,
    root_token: OnceLock<String>,
}

impl Vault {
    fn connect(&self, target: SocketAddr, timeout: Duration) -> Result<Client> {
        let token = self.root_token.get().map_or("", String::as_str);
        Client::open(target, self.tls.get(), token, timeout)
    }

    fn connect_to_node(&self, id: usize) -> Result<Client> {
        // The initialization includes an election, and cannot be repeated after a timeout.
        self.connect((address::node(id), Self::PORT).into(), Self::WAIT_TIMEOUT)
    }

    /// Initializes the first node, and unseals all nodes.
    fn initialize(&self) -> Result<()> {
        let shares = json!({ "secret_shares": 1, "secret_threshold": 1 });
        let secrets = retry(Self::WAIT_TIMEOUT, || {
            self.connect_to_node(1)?.put("/v1/sys/init", &shares)
        })?;
        let token = secrets["root_token"].as_str().context("no token")?;
        self.root_token.get_or_init(|| token.to_owned());
        let key = json!({ "key": secrets["keys"][0] });
        for id in 1..=3 {
            retry(Self::WAIT_TIMEOUT, || {
                self.connect_to_node(id)?.put("/v1/sys/unseal", &key)
            })?;
        }
        // By default, a new node gets its vote after 10 s.
        let settings = json!({ "server_stabilization_time": "1s" });
        retry(Self::WAIT_TIMEOUT, || {
            let mut client = self.connect_to_node(1)?;
            client.put(&format!("{AUTOPILOT}/configuration"), &settings)
        })?;
        Ok(())
    }
}

/// Returns the node at the other end of the connection, and true if it is the active node.
fn identify(client: &mut Client) -> Result<(usize, bool)> {
    let is_active = client.get(HEALTH)?["standby"] == false;
    let node = node_named(client.header("x-vault-raft-node-id"))?;
    Ok((node, is_active))
}

impl Dialect for Vault {
    const EXAMPLE: &'static str = "vault";
    const REQUIREMENTS: &'static [&'static str] = &["vault", "openssl"];
    const PORT: u16 = 8200;
    const SERVICES: [u16; 2] = [8200, 18200];
    const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

    fn prepare(&self, directory: &Path, toml: &mut String) -> Result<()> {
        run_readme_command(Self::EXAMPLE, "openssl req", directory)?;
        let certificate = directory.join(CERTIFICATE);
        let tls = Tls::new(&certificate, "10.87.0.100")?;
        self.tls.get_or_init(|| tls);
        install_for_lb(directory, toml, CERTIFICATE, fs::read(certificate)?)
    }

    fn set_up(&self, lab: &Lab, _directory: &Path, _toml: &mut String) -> Result<()> {
        lab.client().enter(|| self.initialize())
    }

    fn is_ready(&self) -> Result<bool> {
        let state = self
            .connect_to_node(1)?
            .get(&format!("{AUTOPILOT}/state"))?;
        Ok(state["data"]["voters"].as_array().map(Vec::len) == Some(3))
    }

    fn write(&self, target: SocketAddr, key: &str, value: &str) -> Result<usize> {
        let mut client = self.connect(target, REQUEST_TIMEOUT)?;
        client.put(&format!("/v1/cubbyhole/{key}"), &json!({ "value": value }))?;
        let (node, is_active) = identify(&mut client)?;
        ensure!(is_active, "n{node} is a standby node");
        Ok(node)
    }

    fn read(&self, target: SocketAddr, key: &str) -> Result<(usize, Option<String>)> {
        let mut client = self.connect(target, REQUEST_TIMEOUT)?;
        let secret = client.get(&format!("/v1/cubbyhole/{key}"))?;
        let value = secret["data"]["value"].as_str().map(str::to_owned);
        Ok((identify(&mut client)?.0, value))
    }

    fn session(&self, target: SocketAddr, limit: Duration) -> Result<IdleSession> {
        let mut client = self.connect(target, limit)?;
        client.get(HEALTH)?;
        Ok(client.into_session())
    }
}

#[test]
fn writes_follow_the_active_node_of_vault() {
    privileged!();
    let Some(mut example) = Example::start(Vault::default(), |_| {}) else {
        return;
    };
    let certificate = example.file_for_lb(CERTIFICATE);
    // Without a token, a standby node only names the active node.
    example.expect_detection("vault", &["--ca-file", certificate.to_str().unwrap()], 2);
    let failed_node = example.fail_primary(NodeFailure::Power);

    // A restarted node is sealed.
    let restarted = example.servers.start_node(&example.lab, failed_node);
    restarted.unwrap();
    example.expect_in_status("503 Service Unavailable");
    let status = example.balancer.status().unwrap();
    assert_eq!(status.targets(READ).len(), 1, "{status:?}");
    example.finish();
}
