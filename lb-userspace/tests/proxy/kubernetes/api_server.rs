//! A fake API server of Kubernetes, with TLS. The test answers each request itself.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use lb_checks::credentials::crypto_provider;
use serde_json::{Value, json};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::agent::Agent;
use crate::server::Port;
use crate::{wait_for, with_timeouts};

pub struct ApiServer {
    listener: TcpListener,
    tls: Arc<ServerConfig>,
}

impl ApiServer {
    /// Creates the server, and gives `agent` the files and variables of a pod in the namespace `shop`.
    pub fn new(agent: &mut Agent) -> Self {
        let port = Port::new();
        let host = port.address.ip().to_string();
        let own = rcgen::generate_simple_self_signed([host.clone()]).unwrap();
        agent.write_readable("ca.crt", &own.cert.pem());
        agent.write_readable("token", "first");
        agent.write_readable("namespace", "shop");
        agent.arguments.push("--service-account=.".to_owned());
        agent.variables = vec![
            ("KUBERNETES_SERVICE_HOST", host),
            ("KUBERNETES_SERVICE_PORT", port.address.port().to_string()),
        ];
        let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).unwrap();
        let tls = ServerConfig::builder_with_provider(crypto_provider());
        let tls = tls.with_safe_default_protocol_versions().unwrap();
        let tls = tls
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], key);
        Self {
            listener: port.listen(),
            tls: Arc::new(tls.unwrap()),
        }
    }

    /// Waits for the next request.
    pub fn request(&self) -> Request {
        wait_for("a request to the API", || {
            let (stream, _) = self.listener.accept().ok()?;
            let tls = ServerConnection::new(Arc::clone(&self.tls)).unwrap();
            let mut stream = StreamOwned::new(tls, with_timeouts(stream));
            let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
            let lines: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let head = lines.join("\n");
            // An agent that has ended sends nothing.
            (!head.is_empty()).then_some(Request { head, stream })
        })
    }

    /// Answers a list request with these slices, and accepts the watch that follows.
    pub fn list_and_watch(&self, version: u32, slices: &[Value]) -> Request {
        let list = self.request();
        assert!(!list.head.contains("resourceVersion"), "{}", list.head);
        let metadata = json!({ "resourceVersion": version.to_string() });
        list.answer(200, &json!({ "metadata": metadata, "items": slices }));
        self.watch_from(version)
    }

    /// Accepts a watch, which must begin at `version`.
    pub fn watch_from(&self, version: u32) -> Request {
        let mut watch = self.request();
        let expected = ["&watch=true", &format!("&resourceVersion={version} ")];
        assert!(
            expected.iter().all(|part| watch.head.contains(part)),
            "{}",
            watch.head
        );
        watch.write("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
        watch
    }
}

pub struct Request {
    /// The request line and the headers.
    pub head: String,
    stream: StreamOwned<ServerConnection, TcpStream>,
}

impl Request {
    pub fn answer(mut self, status: u16, body: &Value) {
        let body = body.to_string();
        let length = body.len();
        self.write(&format!(
            "HTTP/1.1 {status} -\r\nContent-Length: {length}\r\n\r\n{body}"
        ));
    }

    /// Sends an event of a watch, in two chunks.
    pub fn send(&mut self, kind: &str, object: &Value) {
        let line = format!("{}\n", json!({ "type": kind, "object": object }));
        for part in <[&str; 2]>::from(line.split_at(line.len() / 2)) {
            self.write(&format!("{:x}\r\n{part}\r\n", part.len()));
        }
    }

    /// Ends a watch, as the API does after its timeout.
    pub fn end(mut self) {
        self.write("0\r\n\r\n");
    }

    fn write(&mut self, text: &str) {
        self.stream.write_all(text.as_bytes()).unwrap();
        self.stream.flush().unwrap();
    }
}
