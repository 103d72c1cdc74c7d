//! `e2e --grpc`: the speed of gRPC calls in the mode `http`, beside HAProxy with `proto h2`.

mod client;
pub(super) mod relay;
pub(super) mod server;

use std::io;

use anyhow::Result;
use bytes::{BufMut as _, Bytes};
use h2::RecvStream;
use tokio::runtime::{Builder, Runtime};

use self::client::{Calls, Client};
use super::http::{compare, cpu};
use super::server::{LARGE_BODY, SMALL_BODY};
use super::{Metric, gigabits};
use crate::Effort;
use crate::options::Build;
use crate::peers::Way;
use crate::report::Row;

/// The name of this benchmark in its rows and files.
pub const NAME: &str = "e2e-grpc";
/// The method that answers with a small message.
const SMALL: &str = "/bench.Bench/Small";
/// The method that answers with a stream of [`LARGE_BODY`] bytes.
const LARGE: &str = "/bench.Bench/Large";
const CONTENT_TYPE: &str = "application/grpc";
/// The window of each stream and connection. Client and server must not limit a large stream.
const WINDOW: u32 = 4 << 20;

/// What the client sends, and the rows for it.
fn loads() -> [(Calls, Vec<Metric>); 5] {
    let unary = |connections, streams| Calls {
        connections,
        streams,
        method: SMALL,
        request: messages(SMALL_BODY),
        response_length: SMALL_BODY,
    };
    let download = Calls {
        method: LARGE,
        response_length: LARGE_BODY,
        ..unary(1, 1)
    };
    let upload = Calls {
        request: messages(LARGE_BODY),
        ..unary(1, 1)
    };
    [
        (unary(1, 1), vec![("CPU, 1 stream", "us", cpu)]),
        (unary(1, 32), vec![("CPU, 32 streams", "us", cpu)]),
        (unary(32, 1), vec![("CPU, 32 connections", "us", cpu)]),
        (
            download,
            vec![
                ("download", "Gbit/s", gigabits),
                ("CPU, download", "us", cpu),
            ],
        ),
        (
            upload,
            vec![("upload", "Gbit/s", gigabits), ("CPU, upload", "us", cpu)],
        ),
    ]
}

/// Measures all loads, with `lb` also in each of `builds`.
pub fn run(effort: Effort, builds: &[Build]) -> Result<Vec<Row>> {
    compare(NAME, effort, (&Way::GRPC, builds), &loads(), Client::new)
}

/// Returns `length` bytes of gRPC messages, each with at most 64 KiB including its prefix.
fn messages(length: usize) -> Bytes {
    const PREFIX: usize = 5;
    let mut bytes = Vec::with_capacity(length);
    while bytes.len() < length {
        let content = (length - bytes.len()).min(1 << 16) - PREFIX;
        bytes.put_u8(0);
        bytes.put_u32(content as u32);
        bytes.put_bytes(b'm', content);
    }
    bytes.into()
}

/// Reads all data of a stream, and returns its length.
async fn read_to_end(stream: &mut RecvStream) -> Result<usize, h2::Error> {
    let mut length = 0;
    while let Some(data) = stream.data().await.transpose()? {
        length += data.len();
        stream.flow_control().release_capacity(data.len())?;
    }
    Ok(length)
}

/// Returns a runtime without threads of its own, so that its tasks stay on the caller's core.
fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
    use std::time::Duration;

    use super::super::client::Source as _;
    use super::super::server::{Protocol, Server};
    use super::*;

    #[test]
    fn each_stream_completes_a_call_and_only_a_complete_answer_counts() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let _server = Server::with_listener(listener, Protocol::Grpc).unwrap();
        let count = |calls| {
            let client = Client::new(SocketAddrV4::new(Ipv4Addr::LOCALHOST, port), calls);
            let counts = client.unwrap().run(Duration::ZERO).unwrap();
            (counts.answered as usize, counts.failed as usize)
        };
        for (mut calls, _) in loads() {
            let streams = calls.connections * calls.streams;
            assert_eq!(count(calls.clone()), (streams, 0));
            calls.response_length += 1;
            assert_eq!(count(calls), (0, streams));
        }
    }
}
