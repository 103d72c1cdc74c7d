//! The connections of the clients: HTTP/1.1 for this program's API, HTTP/2 for etcd's. They stay
//! open for the whole run.

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::{http1, http2};
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

use crate::config::raw::{Api, Endpoint};

/// Number of clients that share an HTTP/2 connection.
const CLIENTS_PER_CONNECTION: usize = 8;

/// Opens connections to one endpoint.
pub struct Connector {
    authority: String,
    api: Api,
    /// The newest HTTP/2 connection, and how many more clients may use it.
    shared: Option<(http2::SendRequest<Full<Bytes>>, usize)>,
}

/// The connection of one client.
pub enum Connection {
    /// A connection that only this client uses, and the `Host` header.
    Http1(http1::SendRequest<Full<Bytes>>, HeaderValue),
    /// A shared connection, and the authority of the endpoint.
    Http2(http2::SendRequest<Full<Bytes>>, String),
}

impl Connector {
    /// Creates a connector. It connects on demand.
    pub fn new(endpoint: &Endpoint, api: Api) -> Self {
        Self {
            authority: endpoint.authority().to_owned(),
            api,
            shared: None,
        }
    }

    /// Returns a connection for one more client.
    pub async fn connect(&mut self) -> anyhow::Result<Connection> {
        match self.api {
            Api::Kv => {
                let (sender, connection) = http1::handshake(self.open_stream().await?).await?;
                tokio::spawn(connection);
                let host = HeaderValue::from_str(&self.authority);
                // The authority was parsed from a URI, so it is a valid header value.
                Ok(Connection::Http1(
                    sender,
                    host.unwrap_or(HeaderValue::from_static("")),
                ))
            }
            Api::Etcd => {
                if let Some((sender, clients_left)) = &mut self.shared
                    && *clients_left > 0
                {
                    *clients_left -= 1;
                    return Ok(Connection::Http2(sender.clone(), self.authority.clone()));
                }
                let stream = self.open_stream().await?;
                let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
                tokio::spawn(connection);
                self.shared = Some((sender.clone(), CLIENTS_PER_CONNECTION - 1));
                Ok(Connection::Http2(sender, self.authority.clone()))
            }
        }
    }

    async fn open_stream(&self) -> anyhow::Result<TokioIo<TcpStream>> {
        let stream = TcpStream::connect(&self.authority).await;
        let stream = stream.context("cannot connect")?;
        stream.set_nodelay(true)?;
        Ok(TokioIo::new(stream))
    }
}

impl Connection {
    /// Sends a request and reads the whole answer.
    pub async fn send(&mut self, mut request: Request<Full<Bytes>>) -> anyhow::Result<()> {
        let response = match self {
            Self::Http1(sender, host) => {
                request.headers_mut().insert(HOST, host.clone());
                sender.ready().await?;
                sender.send_request(request).await?
            }
            Self::Http2(sender, authority) => {
                let path = request.uri().path().to_owned();
                let uri = Uri::builder().scheme("http").authority(authority.as_str());
                // Both parts were parsed before, so this cannot fail.
                *request.uri_mut() = uri.path_and_query(path).build().unwrap_or_default();
                sender.ready().await?;
                sender.send_request(request).await?
            }
        };
        let status = response.status();
        let is_grpc = matches!(self, Self::Http2(..));
        let body = response.into_body().collect().await?;
        let grpc_status = body
            .trailers()
            .and_then(|trailers| trailers.get("grpc-status"))
            .map(|status| String::from_utf8_lossy(status.as_bytes()).into_owned());
        if status != StatusCode::OK {
            let body = body.to_bytes();
            bail!("answered {status} {}", String::from_utf8_lossy(&body));
        }
        let grpc_status = grpc_status.as_deref().unwrap_or("missing");
        ensure!(
            !is_grpc || grpc_status == "0",
            "answered gRPC status {grpc_status}"
        );
        Ok(())
    }
}
