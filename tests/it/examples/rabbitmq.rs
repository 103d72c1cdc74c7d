//! The example `examples/rabbitmq`: clients can use any node of the cluster.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result};
use lb_tests::privileged;

use super::haproxy_comparison::Comparison;
use super::servers::NodeFailure;

const AMQP: u16 = 5672;
const TIMEOUT: Duration = Duration::from_secs(3);

/// Connects to `target` and returns the ID of the node that answers. The ID is in the server
/// properties of the first AMQP frame (`Connection.Start`).
fn connected_node(target: SocketAddr) -> Result<usize> {
    const KEY: &[u8] = b"\x04nodeS\0\0\0\x02n";
    let mut stream = TcpStream::connect_timeout(&target, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"AMQP\0\0\x09\x01")?;
    let mut head = [0; 7];
    stream.read_exact(&mut head)?;
    let length = u32::from_be_bytes([head[3], head[4], head[5], head[6]]);
    let mut frame = Vec::new();
    stream.take(length.into()).read_to_end(&mut frame)?;
    let offset = frame.windows(KEY.len()).position(|part| part == KEY);
    let digit = offset.and_then(|offset| frame.get(offset + KEY.len()));
    let digit = digit.context("the response has no node name")?;
    Ok(usize::from(digit - b'0'))
}

#[test]
fn every_running_rabbitmq_node_gets_connections() {
    privileged!();
    let requirements = ["rabbitmq-server", "user rabbitmq"];
    let Some(mut site) = Comparison::start("rabbitmq", &requirements, 3, connected_node) else {
        return;
    };
    site.expect_nodes(AMQP, &[1, 2, 3]);
    site.restart_with_example(|_| {});
    site.expect_nodes(AMQP, &[1, 2, 3]);
    site.servers
        .fail_node(&site.lab, 1, NodeFailure::Kill)
        .unwrap();
    site.expect_nodes(AMQP, &[2, 3]);
}
