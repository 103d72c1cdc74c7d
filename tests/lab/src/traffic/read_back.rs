//! A client of `raft-node` that reads from the own data of a node, and so can miss a write.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};

use super::Failure;
use crate::http::{Connection, Response};

const TIMEOUT: Duration = Duration::from_secs(20);

/// The answer to a read.
#[derive(Debug, Clone, Copy)]
pub struct Read {
    /// True if the node lacks the key.
    pub is_stale: bool,
    /// True if the node does not lead.
    pub is_from_follower: bool,
}

/// Keeps its connection, and opens a new one after a failure.
#[derive(Debug)]
pub struct Client {
    address: SocketAddr,
    connection: Option<Connection>,
}

impl Client {
    /// Does not connect, so the first request selects the namespace.
    pub fn new(address: impl Into<SocketAddr>) -> Self {
        Self {
            address: address.into(),
            connection: None,
        }
    }

    /// Creates a key. Use each key once, because a write that has failed can take effect later.
    pub fn write(&mut self, key: &str) -> Result<(), Failure> {
        let body = json!({ "key": key, "value": "v" });
        match self.request("POST", "/kv", Some(&body))?.status {
            200 => Ok(()),
            status => Err(Failure::Status(status)),
        }
    }

    /// Reads a key whose write was acknowledged.
    pub fn read(&mut self, key: &str) -> Result<Read, Failure> {
        let answer = self.request("GET", &format!("/kv/{key}?consistency=eventual"), None)?;
        match answer.status {
            200 | 404 => Ok(Read {
                is_stale: answer.status == 404,
                is_from_follower: answer.header("x-raft-role") != Some("leader"),
            }),
            status => Err(Failure::Status(status)),
        }
    }

    /// Sends any request.
    pub fn request(
        &mut self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response, Failure> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(self.address, TIMEOUT)?,
        };
        let answer = connection.request(method, path, body)?;
        if answer.header("connection") != Some("close") {
            self.connection = Some(connection);
        }
        Ok(answer)
    }
}
