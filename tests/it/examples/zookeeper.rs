//! The example `examples/zookeeper`.

use std::io::{Read, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lb_tests::lab::address;
use lb_tests::privileged;

use super::Dialect;
use super::dialect::IdleSession;
use super::failover::Example;
use super::servers::NodeFailure;
use super::systems::{REQUEST_TIMEOUT, idle_session};

// Operations and errors of ZooKeeper's protocol.
const CREATE: i32 = 1;
const GET_DATA: i32 = 4;
const NODE_EXISTS: i32 = -110;
const ALL_PERMISSIONS: i32 = 31;

struct ZooKeeper;

impl Dialect for ZooKeeper {
    const EXAMPLE: &'static str = "zookeeper";
    const REQUIREMENTS: &'static [&'static str] = &["java", "/usr/share/java/zookeeper.jar"];
    const PORT: u16 = 2181;
    const SERVICES: [u16; 2] = [2181, 2182];
    const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

    fn write(&self, target: SocketAddr, key: &str, value: &str) -> Result<usize> {
        let mut client = Client::open(target, REQUEST_TIMEOUT)?;
        let (path, flags) = (text(&format!("/{key}")), int(0));
        let acl = [int(1), int(ALL_PERMISSIONS), text("world"), text("anyone")].concat();
        let (error, _) = client.request(CREATE, &[path, text(value), acl, flags])?;
        // An attempt that has failed for the client can have created the znode.
        ensure!([0, NODE_EXISTS].contains(&error), "error {error}");
        // A follower accepts writes, too, and forwards them to the leader.
        let mut server = connect(
            (address::node(client.node), Self::PORT).into(),
            REQUEST_TIMEOUT,
        )?;
        server.write_all(b"srvr")?;
        let mut state = String::new();
        server.read_to_string(&mut state)?;
        ensure!(state.contains("Mode: leader"), "{state}");
        Ok(client.node)
    }

    fn read(&self, target: SocketAddr, key: &str) -> Result<(usize, Option<String>)> {
        let mut client = Client::open(target, REQUEST_TIMEOUT)?;
        let without_watch = vec![0];
        let (error, answer) =
            client.request(GET_DATA, &[text(&format!("/{key}")), without_watch])?;
        ensure!(error == 0, "error {error}");
        let value = String::from_utf8(read_buffer(&mut answer.as_slice())?)?;
        Ok((client.node, Some(value)))
    }

    fn session(&self, target: SocketAddr, limit: Duration) -> Result<IdleSession> {
        Ok(idle_session(Client::open(target, limit)?.stream))
    }
}

/// A minimal ZooKeeper client.
struct Client {
    stream: TcpStream,
    node: usize,
}

impl Client {
    /// Opens a session.
    fn open(target: SocketAddr, timeout: Duration) -> Result<Self> {
        let mut stream = connect(target, timeout)?;
        let (version, last_zxid, session, password) = (int(0), vec![0; 8], vec![0; 8], text(""));
        let timeout = int(timeout.as_millis().try_into()?);
        let request = [version, last_zxid, timeout, session, password];
        stream.write_all(&buffer(&request.concat()))?;
        // The session ID follows the version and the timeout, and starts with the server's ID.
        let node = read_buffer(&mut stream)?.get(8).copied();
        let node = node.context("no session ID")?.into();
        Ok(Self { stream, node })
    }

    /// Returns the error code and the body of the response.
    fn request(&mut self, operation: i32, fields: &[Vec<u8>]) -> Result<(i32, Vec<u8>)> {
        let request = [int(1), int(operation), fields.concat()];
        self.stream.write_all(&buffer(&request.concat()))?;
        let answer = read_buffer(&mut self.stream)?;
        // The error code follows the request's ID and the zxid.
        let rest = answer.get(12..).and_then(<[u8]>::split_first_chunk);
        let (error, body) = rest.context("the response is too short")?;
        Ok((i32::from_be_bytes(*error), body.to_vec()))
    }
}

fn connect(target: SocketAddr, timeout: Duration) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&target, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    Ok(stream)
}

fn int(number: i32) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

fn text(text: &str) -> Vec<u8> {
    buffer(text.as_bytes())
}

/// Returns the bytes with their length before them.
fn buffer(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

fn read_buffer(input: &mut impl Read) -> Result<Vec<u8>> {
    let mut length = [0; 4];
    input.read_exact(&mut length)?;
    let mut bytes = vec![0; u32::from_be_bytes(length).try_into()?];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[test]
fn writes_follow_the_leader_of_zookeeper() {
    privileged!();
    let Some(mut example) = Example::start(ZooKeeper, |_| {}) else {
        return;
    };
    let term = example.expect_term();
    example.expect_detection("zookeeper", &[], 3);
    example.fail_primary(NodeFailure::Power);
    example.expect_term_after(term);
    example.finish();
}
