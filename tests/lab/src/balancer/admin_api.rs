//! Reads from the agent's admin socket. Tests poll the agent, and a new `lb` process for each poll
//! would use more CPU time than the agent itself.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::de::DeserializeOwned;

/// A stopped agent never answers.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the response to `GET /v1/NAME`.
pub(super) fn get<T: DeserializeOwned>(socket: &Path, name: &str) -> Result<T> {
    let request = || {
        let mut stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        // With HTTP/1.0, the body ends with the connection.
        stream.write_all(format!("GET /v1/{name} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response)
    };
    let response = request().with_context(|| format!("the agent does not return its {name}"))?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    let is_ok = head.split(' ').nth(1) == Some("200");
    ensure!(
        is_ok,
        "instead of its {name}, the agent returns {response:?}"
    );
    serde_json::from_str(body).with_context(|| format!("unexpected {name}: {body}"))
}
