//! Requests to the API server, with the service account of the agent's pod.
//!
//! Each request has its own connection, and reads the token and the CA certificates again, because
//! the kubelet replaces these files. A watch lasts for minutes, so this costs little.

use std::env;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::{BodyExt as _, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, AUTHORIZATION, HOST, RETRY_AFTER, USER_AGENT};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use lb_checks::credentials::{CredentialSettings, Credentials};
use lb_checks::probe::USER_AGENT_VALUE;
use lb_config::text::printable;
use lb_config::{FileReference, Header, HeaderSource, KubernetesService, Tls};
use lb_host::process::log::with_causes;
use lb_tls::explain_tls_error;
use rustix::net::sockopt;
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio::task::{JoinSet, spawn_blocking};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

/// Where Kubernetes mounts the token, the CA certificates and the namespace in each pod.
pub const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Maximum size of a list, or of one event. 1,000 pods need about 0.4 MiB.
const MESSAGE_MAX: usize = 16 << 20;

/// Maximum number of characters of the API's text in a message.
const QUOTE_MAX: usize = 300;

/// A watch is silent while no pod changes. Keepalives after this time, and at this interval, show
/// that the API server's host has failed, and keep the connection in the tables of a NAT.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_COUNT: u32 = 3;

/// How the agent reaches the API.
#[derive(Clone, Debug, Default)]
pub struct ApiAccess {
    /// The host and the port of the API server. `None` outside of a pod.
    server: Option<(String, u16)>,
    /// The directory with the files `token`, `ca.crt` and `namespace`.
    service_account: PathBuf,
}

/// Why a request has failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The API no longer has the changes since the requested version.
    Expired,
    /// Any other reason, and how long the API wants no further request.
    Other(String, Duration),
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::Other(reason, Duration::ZERO)
    }
}

/// An error of the API, as a response or as an event of a watch.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ApiError {
    code: u16,
    message: String,
}

impl ApiError {
    /// Returns the failure, with the fix if it is known.
    pub(super) fn into_failure(self, retry_after: Duration) -> Failure {
        let fix = match StatusCode::from_u16(self.code) {
            Ok(StatusCode::GONE) => return Failure::Expired,
            Ok(StatusCode::UNAUTHORIZED) => "; it does not accept the token of the service account",
            Ok(StatusCode::FORBIDDEN) => {
                "; give the service account a Role with `list` and `watch` for `endpointslices`"
            }
            _ => "",
        };
        let message: String = self.message.trim().chars().take(QUOTE_MAX).collect();
        let (code, message) = (self.code, printable(&message));
        Failure::Other(
            format!("the API answers {code} ({message}){fix}"),
            retry_after,
        )
    }
}

impl ApiAccess {
    /// Finds the API server in the environment variables that Kubernetes sets in each pod.
    pub fn from_environment(service_account: PathBuf) -> Self {
        let port = env::var("KUBERNETES_SERVICE_PORT").ok();
        let port = port.and_then(|port| port.parse().ok());
        Self {
            server: env::var("KUBERNETES_SERVICE_HOST").ok().zip(port),
            service_account,
        }
    }

    /// Requests the EndpointSlices of `service`. `parameters` is empty or begins with `&`. The
    /// caller has to set a timeout.
    pub(super) async fn request(
        &self,
        service: &KubernetesService,
        parameters: &str,
    ) -> Result<Body, Failure> {
        let (host, port) = self.server.as_ref().ok_or_else(|| {
            "lb does not run in a pod; set KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT to \
             the address of the API"
                .to_owned()
        })?;
        let (directory, namespace) = (self.service_account.clone(), service.namespace.clone());
        let account = spawn_blocking(move || read_account(&directory, namespace)).await;
        let (credentials, namespace) = account.map_err(|error| error.to_string())??;
        let authority = match host.parse() {
            Ok(ip) => SocketAddr::new(ip, *port).to_string(),
            Err(_) => format!("{host}:{port}"),
        };
        let mut request = Request::get(format!(
            "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices\
             ?labelSelector=kubernetes.io%2Fservice-name%3D{}{parameters}",
            service.name
        ));
        request = request
            .header(HOST, &authority)
            .header(ACCEPT, "application/json");
        request = request.header(USER_AGENT, USER_AGENT_VALUE);
        for (name, value) in &credentials.headers {
            request = request.header(name, value);
        }
        let mut connection = JoinSet::new();
        let response = async {
            let stream = TcpStream::connect((host.as_str(), *port)).await?;
            enable_keepalive(&stream)?;
            let tls = TlsConnector::from(credentials.tls.ok_or("no TLS settings")?);
            let stream = tls
                .connect(ServerName::try_from(host.clone())?, stream)
                .await;
            let stream =
                stream.map_err(|error| explain_tls_error(&error).unwrap_or(error.to_string()))?;
            let (mut sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
            connection.spawn(driver);
            Ok(sender
                .send_request(request.body(Empty::<Bytes>::new())?)
                .await?)
        };
        let response: Result<_, Box<dyn std::error::Error + Send + Sync>> = response.await;
        let response = response.map_err(|error| {
            format!(
                "cannot reach the API at {authority}: {}",
                with_causes(&*error)
            )
        })?;
        Body::of(response, connection).await
    }
}

/// Reads the files of the service account. Also returns `namespace`, or else that of the account.
fn read_account(
    directory: &Path,
    namespace: Option<String>,
) -> Result<(Credentials, String), String> {
    let file = |name: &str| FileReference {
        path: directory.join(name),
        offset: 0,
    };
    if !file("token").path.exists() {
        return Err(format!(
            "{} has no token; give the pod a service account, with `automountServiceAccountToken: \
             true`",
            directory.display()
        ));
    }
    let token = Header {
        name: AUTHORIZATION,
        value: HeaderSource::File {
            prefix: "Bearer ".to_owned(),
            file: file("token"),
        },
    };
    let credentials = Credentials::read(&CredentialSettings {
        tls: Some(Tls {
            ca_file: Some(file("ca.crt")),
            ..Tls::default()
        }),
        headers: vec![token],
        ..CredentialSettings::default()
    });
    let path = file("namespace").path;
    let namespace = namespace.map_or_else(|| std::fs::read_to_string(&path), Ok);
    let namespace = namespace.map_err(|error| {
        format!(
            "cannot read {}: {error}; set `kubernetes.namespace`",
            path.display()
        )
    })?;
    Ok((
        credentials.map_err(|error| error.to_string())?,
        namespace.trim().to_owned(),
    ))
}

fn enable_keepalive(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_COUNT)?;
    sockopt::set_socket_keepalive(stream, true)
}

/// The body of a successful response. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct Body {
    incoming: Incoming,
    /// Bytes that were received, and not returned yet.
    buffer: Vec<u8>,
    _connection: JoinSet<hyper::Result<()>>,
}

impl Body {
    async fn of(
        response: Response<Incoming>,
        connection: JoinSet<hyper::Result<()>>,
    ) -> Result<Self, Failure> {
        let (head, incoming) = response.into_parts();
        let body = Self {
            incoming,
            buffer: Vec::new(),
            _connection: connection,
        };
        if head.status == StatusCode::OK {
            return Ok(body);
        }
        // A proxy in front of the API answers with text.
        let text = body.read_all().await?;
        let error = serde_json::from_slice(&text).map(|error: ApiError| error.message);
        let error = ApiError {
            code: head.status.as_u16(),
            message: error.unwrap_or_else(|_| String::from_utf8_lossy(&text).into_owned()),
        };
        let seconds = head.headers.get(RETRY_AFTER);
        let seconds = seconds.and_then(|value| value.to_str().ok()?.parse().ok());
        Err(error.into_failure(Duration::from_secs(seconds.unwrap_or(0))))
    }

    /// Returns the whole body.
    pub(super) async fn read_all(mut self) -> Result<Vec<u8>, String> {
        let to_message =
            |error| format!("the connection to the API failed: {}", with_causes(&error));
        while self.read_more().await.map_err(to_message)? {
            self.check_size()?;
        }
        Ok(self.buffer)
    }

    /// Returns the next line, or `None` at the end. An incomplete last line is dropped. A broken
    /// connection is a normal end, because load balancers in front of the API cut idle connections.
    pub(super) async fn read_line(&mut self) -> Result<Option<Vec<u8>>, String> {
        let mut searched = 0;
        loop {
            if let Some(end) = self.buffer[searched..]
                .iter()
                .position(|&byte| byte == b'\n')
            {
                return Ok(Some(self.buffer.drain(..=searched + end).collect()));
            }
            searched = self.buffer.len();
            self.check_size()?;
            if !self.read_more().await.unwrap_or(false) {
                return Ok(None);
            }
        }
    }

    /// Waits for more bytes. Returns false at the end.
    async fn read_more(&mut self) -> hyper::Result<bool> {
        let frame = self.incoming.frame().await.transpose()?;
        let data = frame.as_ref().and_then(|frame| frame.data_ref());
        self.buffer.extend_from_slice(data.map_or(&[], |data| data));
        Ok(frame.is_some())
    }

    fn check_size(&self) -> Result<(), String> {
        match self.buffer.len() > MESSAGE_MAX {
            true => Err(format!(
                "an answer of the API has more than {} MiB",
                MESSAGE_MAX >> 20
            )),
            false => Ok(()),
        }
    }
}
