//! The step in which a client writes and reads on one connection while the leadership is transferred.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lb_lab::http::Connection;
use lb_lab::wait::{interrupted, wait_until};

use super::{REQUESTS, STEP_TIMEOUT, Tour, expect_value, format_counts, tour_value, write_value};

/// A client that keeps its connection, and never repeats a request.
struct Client {
    connection: Connection,
    /// The node that has answered each write.
    writers: Vec<usize>,
    reads_by_node: BTreeMap<usize, usize>,
    slowest: Duration,
}

impl Client {
    /// Writes a new value and reads it, again and again, until `is_done` returns true.
    fn work_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<()> {
        const KEY: &str = "tour-transfer";
        let deadline = Instant::now() + STEP_TIMEOUT;
        while !is_done(self) {
            let (number, started) = (self.writers.len(), Instant::now());
            ensure!(
                started < deadline && !interrupted(),
                "timeout after {number} writes; the reads were answered by {}",
                format_counts(&self.reads_by_node)
            );
            let value = tour_value(number);
            let writer = write_value(&mut self.connection, KEY, &value);
            self.writers
                .push(writer.with_context(|| format!("write {number}"))?);
            self.slowest = self.slowest.max(started.elapsed());
            let reader = expect_value(&mut self.connection, KEY, &value);
            let reader = reader.with_context(|| format!("read {number}"))?;
            *self.reads_by_node.entry(reader).or_default() += 1;
        }
        Ok(())
    }
}

impl Tour {
    /// Checks that no request fails, that the writes follow the leadership, and that the old leader
    /// then gets reads.
    pub(super) fn transfer(&mut self) -> Result<String> {
        let (cluster, http) = (&self.demo.cluster, self.demo.http);
        let old_leader = cluster.wait_for_leader(None, STEP_TIMEOUT)?;
        let mut client = Client {
            connection: self
                .client()
                .enter(|| Connection::open(http, STEP_TIMEOUT))?,
            writers: Vec::new(),
            reads_by_node: BTreeMap::new(),
            slowest: Duration::ZERO,
        };
        client.work_until(|client| client.writers.len() == REQUESTS / 2)?;

        let api = cluster.addresses(old_leader).api;
        let transfer = self.client().background(move || request_transfer(api));
        let worked = client.work_until(|_| transfer.is_finished());
        let is_transferred = transfer.join().unwrap_or(false);
        worked?;
        ensure!(is_transferred, "n{old_leader} has kept the leadership");
        let new_leader = cluster.wait_for_leader(Some(old_leader), STEP_TIMEOUT)?;
        println!(
            "      the leader, n{old_leader}, has transferred the leadership to n{new_leader}"
        );

        // In the transfer, the old leader may have answered a read as the last resort.
        let reads_of_old =
            |client: &Client| client.reads_by_node.get(&old_leader).copied().unwrap_or(0);
        let wanted = reads_of_old(&client) + REQUESTS / 4;
        client.work_until(|client| reads_of_old(client) == wanted)?;
        let count = client.writers.len();
        client.writers.dedup();
        ensure!(
            client.writers == [old_leader, new_leader],
            "the writes went to the nodes {:?}, in this order",
            client.writers
        );
        Ok(format!(
            "{count} writes and {count} reads, none failed; the writes moved to n{new_leader}, and the \
             slowest took {} ms; reads were answered by {}",
            client.slowest.as_millis(),
            format_counts(&client.reads_by_node)
        ))
    }
}

/// Asks the node at `api` to transfer the leadership, which a busy machine can make fail. Returns true
/// once the node does not lead.
fn request_transfer(api: SocketAddrV4) -> bool {
    wait_until(STEP_TIMEOUT, || {
        Connection::open(api, STEP_TIMEOUT)
            .and_then(|mut connection| connection.request("POST", "/transfer", None))
            .is_ok_and(|answer| answer.status == 200 || answer.json()["error"] == "not_leader")
    })
}
