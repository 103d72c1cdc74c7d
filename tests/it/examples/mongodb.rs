//! The example `examples/mongodb`: a replica set whose clients must log in.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use aws_lc_rs::{digest, hmac, pbkdf2};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bson::spec::BinarySubtype;
use bson::{Binary, Document, doc};
use lb_tests::lab::{Lab, address};
use lb_tests::privileged;

use super::Dialect;
use super::dialect::IdleSession;
use super::failover::Example;
use super::servers::NodeFailure;
use super::systems::{REQUEST_TIMEOUT, idle_session, retry};

const USER: &str = "app";
const PASSWORD: &str = "change-me";

struct MongoDb;

impl Dialect for MongoDb {
    const EXAMPLE: &'static str = "mongodb";
    const REQUIREMENTS: &'static [&'static str] = &["mongod"];
    const PORT: u16 = 27017;
    const SERVICES: [u16; 2] = [27017, 27018];
    const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

    fn set_up(&self, lab: &Lab, _directory: &Path, _toml: &mut String) -> Result<()> {
        // Until there is a user, clients on a member's own host need no login.
        let run_on_node = |id, command: &Document| {
            let target = (Ipv4Addr::LOCALHOST, Self::PORT).into();
            let run = || Client::open(target, Self::WAIT_TIMEOUT)?.run(command.clone());
            lab.node(id).enter(run)
        };
        let members = (1..=3).map(|id| doc! { "_id": id as i32, "host": member(id) });
        let initiate = doc! { "replSetInitiate": {
            "_id": "rs0",
            "members": members.collect::<Vec<_>>(),
            "settings": {
                "electionTimeoutMillis": 5000,
                "heartbeatIntervalMillis": 500,
                // By default, a new primary waits one more election timeout for the failed primary.
                "catchUpTimeoutMillis": 1000,
            },
        } };
        retry(Self::WAIT_TIMEOUT, || run_on_node(1, &initiate))?;
        let create = doc! { "createUser": USER, "pwd": PASSWORD, "roles": ["root"] };
        let mut nodes = (1..=3).cycle();
        retry(Self::WAIT_TIMEOUT, || {
            run_on_node(nodes.next().expect("a cycle has no end"), &create)
        })?;
        Ok(())
    }

    fn write(&self, target: SocketAddr, key: &str, value: &str) -> Result<usize> {
        let mut client = Client::log_in(target, REQUEST_TIMEOUT)?;
        let update = doc! { "q": { "_id": key }, "u": { "value": value }, "upsert": true };
        let answer = client.run(doc! { "update": "pairs", "updates": [update], "$db": "test" })?;
        let is_written = answer.get_i32("n")? == 1 && !answer.contains_key("writeConcernError");
        ensure!(is_written, "{answer}");
        client.node()
    }

    fn read(&self, target: SocketAddr, key: &str) -> Result<(usize, Option<String>)> {
        let mut client = Client::log_in(target, REQUEST_TIMEOUT)?;
        let answer = client.run(doc! {
            "find": "pairs",
            "filter": { "_id": key },
            "$db": "test",
            "$readPreference": { "mode": "nearest" },
        })?;
        let found = answer.get_document("cursor")?.get_array("firstBatch")?;
        let pair = found.first().and_then(|pair| pair.as_document());
        let value = pair.and_then(|pair| pair.get_str("value").ok());
        Ok((client.node()?, value.map(str::to_owned)))
    }

    fn session(&self, target: SocketAddr, limit: Duration) -> Result<IdleSession> {
        Ok(idle_session(Client::log_in(target, limit)?.0))
    }
}

/// Returns the name of a node in the replica set.
fn member(id: usize) -> String {
    format!("{}:{}", address::node(id), MongoDb::PORT)
}

/// A minimal MongoDB client.
struct Client(TcpStream);

impl Client {
    fn open(target: SocketAddr, timeout: Duration) -> Result<Self> {
        let stream = TcpStream::connect_timeout(&target, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(Self(stream))
    }

    /// Connects and logs in with SCRAM-SHA-256 (RFC 7677).
    fn log_in(target: SocketAddr, timeout: Duration) -> Result<Self> {
        let payload = |text: String| Binary {
            subtype: BinarySubtype::Generic,
            bytes: text.into_bytes(),
        };
        let mut client = Self::open(target, timeout)?;
        let first = format!("n={USER},r=a-nonce-for-tests");
        let answer = client.run(doc! {
            "saslStart": 1,
            "mechanism": "SCRAM-SHA-256",
            "options": { "skipEmptyExchange": true },
            "payload": payload(format!("n,,{first}")),
        })?;
        let challenge = str::from_utf8(answer.get_binary_generic("payload")?)?;
        client.run(doc! {
            "saslContinue": 1,
            "conversationId": answer.get_i32("conversationId")?,
            "payload": payload(scram_response(&first, challenge)?),
        })?;
        Ok(client)
    }

    /// Runs a command, by default in the database `admin`.
    fn run(&mut self, mut command: Document) -> Result<Document> {
        const OP_MSG: u32 = 2013;
        /// The message header, the flags and the kind of the section.
        const HEADER_LENGTH: usize = 21;
        if !command.contains_key("$db") {
            command.insert("$db", "admin");
        }
        let body = command.to_vec()?;
        let length = u32::try_from(HEADER_LENGTH + body.len())?;
        let header = [length, 1, 0, OP_MSG, 0].map(u32::to_le_bytes).concat();
        self.0.write_all(&[header, vec![0], body].concat())?;
        self.0.read_exact(&mut [0; HEADER_LENGTH])?;
        let answer = Document::from_reader(&mut self.0)?;
        ensure!(answer.get_f64("ok")? > 0.0, "{answer}");
        Ok(answer)
    }

    fn node(&mut self) -> Result<usize> {
        let hello = self.run(doc! { "hello": 1 })?;
        let name = hello.get_str("me")?;
        let node = (1..=3).find(|&id| member(id) == name);
        node.with_context(|| format!("unknown member {name}"))
    }
}

/// Returns the client's final message of SCRAM.
fn scram_response(first: &str, challenge: &str) -> Result<String> {
    let field = |name| {
        let found = challenge.split(',').find_map(|it| it.strip_prefix(name));
        found.with_context(|| format!("no {name} in {challenge}"))
    };
    let sign = |key: &[u8], text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
    };
    let mut salted_password = [0; digest::SHA256_OUTPUT_LEN];
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        field("i=")?.parse()?,
        &BASE64_STANDARD.decode(field("s=")?)?,
        PASSWORD.as_bytes(),
        &mut salted_password,
    );
    let client_key = sign(&salted_password, "Client Key");
    let stored_key = digest::digest(&digest::SHA256, client_key.as_ref());
    let last = format!("c=biws,r={}", field("r=")?);
    let signature = sign(stored_key.as_ref(), &format!("{first},{challenge},{last}"));
    let pairs = client_key.as_ref().iter().zip(signature.as_ref());
    let proof: Vec<u8> = pairs.map(|(key, signature)| key ^ signature).collect();
    Ok(format!("{last},p={}", BASE64_STANDARD.encode(proof)))
}

#[test]
fn writes_follow_the_primary_of_mongodb() {
    privileged!();
    let Some(mut example) = Example::start(MongoDb, |_| {}) else {
        return;
    };
    let term = example.expect_term();
    example.expect_no_lag();
    example.expect_discovery();
    example.expect_detection("mongodb", &[], 3);
    example.fail_primary(NodeFailure::Power);
    example.expect_term_after(term);
    example.finish();
}
