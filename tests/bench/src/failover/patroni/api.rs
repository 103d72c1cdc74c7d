//! Requests to Patroni's API on the three nodes of a lab.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lb_lab::lab::{Lab, address};
use serde_json::{Value, json};

use super::TIMEOUT;
use super::cluster::API_PORT;
use crate::failover::harness::NODES;

const GET_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the primary, if both replicas stream from it and could replace it.
pub fn settled_primary(lab: &Lab) -> Option<usize> {
    let get = |id, path| {
        let body = request(lab, id, &format!("GET {path}"), "", GET_TIMEOUT).ok()?;
        serde_json::from_str::<Value>(&body).ok()
    };
    let count = |list: &Value, state: &str| {
        let entries = list.as_array().into_iter().flatten();
        entries.filter(|entry| entry["state"] == state).count()
    };
    let mut nodes = NODES.into_iter();
    let (primary, answer) = nodes.find_map(|id| Some((id, get(id, "/primary")?)))?;
    let is_ready = |id| {
        id == primary
            || get(id, "/replica").is_some_and(|own| own["timeline"] == answer["timeline"])
    };
    let members = &get(primary, "/cluster")?["members"];
    let is_settled = count(&answer["replication"], "streaming") == NODES.len() - 1
        && count(members, "running") + count(members, "streaming") == NODES.len()
        && NODES.into_iter().all(is_ready);
    is_settled.then_some(primary)
}

/// Returns true if the node `id` holds the lock.
pub(crate) fn is_primary(lab: &Lab, id: usize) -> bool {
    request(lab, id, "GET /primary", "", GET_TIMEOUT).is_ok()
}

/// Sends the request of `patronictl switchover` to the primary `id`.
pub(super) fn switch_over(lab: &Lab, id: usize) -> Result<()> {
    let body = json!({ "leader": format!("n{id}") }).to_string();
    let response = request(lab, id, "POST /switchover", &body, TIMEOUT);
    response.map(drop).context("the switchover has failed")
}

/// Restarts PostgreSQL on the node `id`, as `patronictl restart` does.
pub(crate) fn restart(lab: &Lab, id: usize) -> Result<()> {
    let response = request(lab, id, "POST /restart", "{}", TIMEOUT);
    response.map(drop).context("the restart has failed")
}

/// Returns the body of a response with the status 200. The lab's HTTP client cannot read this body,
/// because Patroni sends no length.
fn request(lab: &Lab, id: usize, line: &str, body: &str, timeout: Duration) -> Result<String> {
    let response = lab.client().enter(|| {
        let api = (address::node(id), API_PORT).into();
        let mut stream = TcpStream::connect_timeout(&api, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        let length = body.len();
        let request = format!("{line} HTTP/1.0\r\ncontent-length: {length}\r\n\r\n{body}");
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        io::Result::Ok(response)
    })?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    ensure!(head.split(' ').nth(1) == Some("200"), "{response}");
    Ok(body.to_owned())
}
