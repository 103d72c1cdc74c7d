//! The example `examples/kube-apiserver`: API servers with TLS that report their readiness at
//! `/readyz`.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lb_tests::lab::environment;
use lb_tests::privileged;
use serde_json::Value;

use super::haproxy_comparison::Comparison;

const API: u16 = 6443;
const EXAMPLE: &str = "kube-apiserver";

fn connected_node(target: SocketAddr) -> Result<usize> {
    let mut curl = Command::new("curl");
    environment::isolate(&mut curl);
    curl.args(["--silent", "--show-error", "--insecure", "--max-time", "3"]);
    let output = curl.arg(format!("https://{target}/version")).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "curl: {stderr}");
    let version: Value = serde_json::from_slice(&output.stdout)?;
    let node = version["node"].as_u64().context("no node name")?;
    Ok(node.try_into()?)
}

#[test]
fn only_api_servers_that_are_ready_get_connections() {
    privileged!();
    let requirements = ["nginx", "openssl", "curl"];
    let Some(mut site) = Comparison::start(EXAMPLE, &requirements, 3, connected_node) else {
        return;
    };
    site.expect_nodes(API, &[1, 2, 3]);
    // The server is not ready but continues to answer, as during a shutdown.
    let readyz_file = site.lab.data_directory().join("n1/pages/readyz");
    fs::remove_file(&readyz_file).unwrap();
    site.expect_nodes(API, &[2, 3]);

    // The agent's user cannot enter the copy of the example.
    let run_directory = site.lab.run_directory();
    let authority = run_directory.join("ca.crt");
    fs::copy(run_directory.join(EXAMPLE).join("ca.crt"), &authority).unwrap();
    site.restart_with_example(|toml| {
        let example_path = "/etc/kubernetes/pki/ca.crt";
        assert_eq!(toml.matches(example_path).count(), 1);
        *toml = toml.replace(example_path, authority.to_str().unwrap());
    });
    site.expect_nodes(API, &[2, 3]);
    fs::write(readyz_file, "ok").unwrap();
    site.expect_nodes(API, &[1, 2, 3]);
}
