//! Servers with a binary protocol: MongoDB, with a `tcp` check.

use super::*;

/// The check sends `{ hello: 1, $db: "admin" }` as an `OP_MSG`.
const MONGODB: &str = r#"
[pool.mongo]
server = [
  { name = "mongo1", address = "10.0.0.11:27017" },
  { name = "mongo2", address = "10.0.0.12:27017" },
  { name = "mongo3", address = "10.0.0.13:27017" },
]

[pool.mongo.check]
type = "tcp"
interval = "500ms"
send = { hex = """
  34000000 01000000 00000000 dd070000  00000000 00
  1f000000  10 68656c6c6f 00 01000000  02 246462 00 06000000 61646d696e 00  00
""" }
# ok: 1.0, which comes after the fields for the role
expect = { hex = "01 6f6b 00 000000000000f03f" }

[pool.mongo.role]
# isWritablePrimary: true
leader = { hex = "08 69735772697461626c655072696d617279 00 01" }
# secondary: true
replica = { hex = "08 7365636f6e64617279 00 01" }
# electionId: the number after 7fffffff
term = { hex = "07 656c656374696f6e4964 00 7fffffff" }

[service.mongo-write]
listen = "10.0.0.100:27017"
pool = "mongo"
route = "leader"
"#;

/// Value of a field in a BSON document.
enum Field {
    Int(i32),
    Text(&'static str),
    Boolean(bool),
    Double(f64),
    /// The ID of an election.
    Election(u64),
}

/// Returns a BSON document.
fn document(fields: &[(&str, Field)]) -> Vec<u8> {
    let mut body = Vec::new();
    for (name, field) in fields {
        let (kind, value) = match field {
            Field::Int(number) => (0x10, number.to_le_bytes().to_vec()),
            Field::Boolean(flag) => (0x08, vec![u8::from(*flag)]),
            Field::Double(number) => (0x01, number.to_le_bytes().to_vec()),
            Field::Election(number) => {
                let id = [&[0x7f, 0xff, 0xff, 0xff], &number.to_be_bytes()[..]].concat();
                (0x07, id)
            }
            Field::Text(text) => {
                let length = text.len() as i32 + 1;
                let text = [text.as_bytes(), b"\0"].concat();
                (0x02, [&length.to_le_bytes()[..], &text].concat())
            }
        };
        body.push(kind);
        body.extend([name.as_bytes(), b"\0", &value].concat());
    }
    let length = body.len() as i32 + 5;
    [&length.to_le_bytes()[..], &body, b"\0"].concat()
}

/// Returns an `OP_MSG` of MongoDB's wire protocol with one document.
fn message(number: i32, response_to: i32, document: &[u8]) -> Vec<u8> {
    const OP_MSG: i32 = 2013;
    let flags_and_kind = [0; 5];
    let length = 16 + flags_and_kind.len() + document.len();
    let header = [length as i32, number, response_to, OP_MSG].map(i32::to_le_bytes);
    [&header.concat()[..], &flags_and_kind, document].concat()
}

#[tokio::test]
async fn mongodb_is_asked_for_its_primary_in_its_own_protocol() {
    let config = Config::parse(MONGODB).unwrap();
    let hello = document(&[("hello", Field::Int(1)), ("$db", Field::Text("admin"))]);
    let hello = message(1, 0, &hello);
    for (primary, secondary, expected) in [
        (true, false, (Role::Leader, Outcome::Answered)),
        (false, true, (Role::Replica, Outcome::Answered)),
        // During startup or recovery.
        (false, false, (Role::Unknown, Outcome::UnexpectedContent)),
    ] {
        let answer = document(&[
            ("isWritablePrimary", Field::Boolean(primary)),
            ("secondary", Field::Boolean(secondary)),
            ("setName", Field::Text("rs0")),
            ("electionId", Field::Election(7)),
            ("maxWireVersion", Field::Int(21)),
            ("ok", Field::Double(1.0)),
        ]);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let request_length = hello.len();
        let server = tokio::spawn(async move {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut request = vec![0; request_length];
            client.read_exact(&mut request).await.unwrap();
            client.write_all(&message(2, 1, &answer)).await.unwrap();
            request
        });
        let mut pool = config.pools["mongo"].clone();
        (pool.servers[0].address, pool.servers[0].check_address) = (address, address);
        let report = check(&pool).await;
        assert_eq!(server.await.unwrap(), hello);
        let role = report.role.unwrap();
        assert_eq!(role.term, Some(7));
        let found = (role.role, report.outcome);
        assert_eq!(found, expected, "{}", report.detail);
    }
}
