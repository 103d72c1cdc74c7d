//! A client's connection in either version of HTTP: its admission, and its end.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::pin::pin;
use std::rc::Rc;
use std::task::ready;
use std::time::{Duration, Instant};

use lb_common::tables::verdict::Reason;
use lb_common::wire::proxy_header::{self, ParseError};
use tokio::net::TcpStream;
use tokio::time::{timeout, timeout_at};
use tracing::debug;

use super::handshake;
use crate::message::{Explained, OwnError};
use crate::request::{Activity, End, Security, Session};
use crate::service::{Addresses, Client, Tunnel, increment};
use crate::transport::Socket;
use crate::{http1, http2};

/// Time that another balancer has to send its header of the PROXY protocol.
const PROXY_HEADER_TIME: Duration = Duration::from_secs(5);

/// The most that one read for that header takes.
const PROXY_HEADER_READ: usize = 1 << 10;

/// A client that waits for room also looks again after this time, because a reload can make room.
const ROOM_INTERVAL: Duration = Duration::from_millis(500);

/// How long the rest of a request is read after the last answer. A RST could destroy that answer.
const LINGER_TIME: Duration = Duration::from_secs(5);

struct Connection<'a> {
    session: &'a Rc<Session>,
    socket: Socket,
    /// The bytes that were read, and are not forwarded.
    pending: Vec<u8>,
    needs_header: bool,
    is_counted: bool,
}

/// Serves a connection until it ends. Returns it if it is for the next agent.
pub(super) async fn serve(session: &Rc<Session>, client: Client) -> Option<Client> {
    let report = |error: &io::Error| {
        debug!(client = %session.addresses.get().client, %error, "a connection for HTTP has failed");
    };
    let stream = TcpStream::from_std(client.socket.into())
        .inspect_err(report)
        .ok()?;
    let mut connection = Connection {
        session,
        socket: Socket::new(stream),
        pending: client.pending,
        needs_header: client.needs_header,
        is_counted: client.is_counted,
    };
    let end = connection.run().await;
    session.activity.set(Activity::Ending);
    session.idle.close_all();
    connection.finish(end).await.inspect_err(report).ok()?
}

impl Connection<'_> {
    async fn run(&mut self) -> End {
        let session = self.session;
        let admitted = {
            let mut admission = pin!(self.admit());
            poll_fn(|context| {
                ready!(session.poll_permission())?;
                admission.as_mut().poll(context)
            })
            .await
        };
        let _place = match admitted {
            Ok(place) => place,
            Err(end) => return end,
        };
        if session.settings.borrow().tls.port.is_none() {
            session.set_security(Security::Plain);
        } else if let Err(end) =
            Box::pin(handshake::accept(session, &self.socket, &mut self.pending)).await
        {
            return end;
        }
        match http1::serve(session, &self.socket, &mut self.pending).await {
            End::Http2 => {
                Box::pin(http2::serve(
                    session,
                    &self.socket,
                    std::mem::take(&mut self.pending),
                ))
                .await
            }
            end => end,
        }
    }

    /// Returns the connection's place within the limits.
    async fn admit(&mut self) -> Result<Box<dyn Send>, End> {
        let (session, shared) = (self.session, &self.session.thread.shared);
        let reject = |reason, end| {
            shared.balancer.reject(&session.addresses.get(), reason);
            end
        };
        if self.needs_header {
            let read = Box::pin(timeout(PROXY_HEADER_TIME, self.read_proxy_header())).await;
            read.unwrap_or(Err(Reason::Truncated))
                .map_err(|reason| reject(reason, End::Reset))?;
        }
        let mut deadline = None;
        loop {
            let is_counted = std::mem::replace(&mut self.is_counted, true);
            let refusal = match shared.balancer.admit(&session.addresses.get(), is_counted) {
                Ok(place) => return Ok(place),
                Err(refusal) if refusal.reason.can_wait() => refusal,
                Err(refusal) => return Err(reject(refusal.reason, End::Reset)),
            };
            let (settings, now) = (session.settings(), Instant::now());
            settings.state.room.make();
            let deadline = *deadline.get_or_insert(now + settings.rules.queue_timeout);
            if !refusal.can_wait || now >= deadline {
                // An answer would need a handshake, which a full service should not pay for.
                let end = match settings.tls.port {
                    Some(_) => End::Reset,
                    None => End::Reject(OwnError::FULL),
                };
                return Err(reject(refusal.reason, end));
            }
            let next = deadline.min(now + ROOM_INTERVAL);
            let _ = Box::pin(timeout_at(next.into(), shared.room.notified())).await;
        }
    }

    async fn read_proxy_header(&mut self) -> Result<(), Reason> {
        let header = loop {
            match proxy_header::parse(&self.pending) {
                Ok(header) => break header,
                Err(ParseError::Invalid) => return Err(Reason::Malformed),
                Err(ParseError::Incomplete) => {
                    let read = poll_fn(|it| {
                        self.socket
                            .poll_append(it, PROXY_HEADER_READ, &mut self.pending)
                    });
                    if !matches!(read.await, Ok(1..)) {
                        return Err(Reason::Truncated);
                    }
                }
            }
        };
        self.pending = self.pending.split_off(header.length);
        self.needs_header = false;
        if let Some((address, destination)) = header.addresses {
            let source = address.ip().to_canonical();
            let client = SocketAddr::new(source, address.port());
            self.session.addresses.update(|it| Addresses {
                client,
                source,
                destination,
                ..it
            });
        }
        Ok(())
    }

    /// Returns the connection if it is for the next agent. If it is only dropped, the client gets a RST.
    async fn finish(self, end: End) -> io::Result<Option<Client>> {
        let session = self.session;
        match end {
            End::Reset if session.vip.is_some() => session
                .thread
                .shared
                .balancer
                .prepare_reset(self.socket.as_fd()),
            End::Reset | End::Http2 => {}
            End::Close => {
                if self.socket.try_notify_close()?.is_none() {
                    Box::pin(timeout(LINGER_TIME, self.socket.notify_close())).await??;
                }
                self.socket.reset_on_close(false);
            }
            End::Linger => Box::pin(self.linger(&[])).await?,
            End::Reject(error) => {
                let counters = &session.settings().state.counters;
                increment(&counters.requests);
                increment(&counters.unread);
                counters.count_own_error(error);
                counters.count_answer(error.status);
                let answer = Explained {
                    error,
                    may_be_applied: false,
                }
                .to_bytes(None, true);
                Box::pin(self.linger(&answer)).await?;
            }
            End::Keep => return self.into_client().map(Some),
            End::Upgrade(upgraded) => upgraded.lease.relay(Tunnel {
                client: self.into_client()?,
                server: upgraded.server.socket.into_fd()?,
                from_server: upgraded.from_server,
            }),
        }
        Ok(None)
    }

    async fn linger(self, answer: &[u8]) -> io::Result<()> {
        drop(self.pending);
        self.socket.reset_on_close(false);
        let lingering = async {
            self.socket.send_all(answer).await?;
            self.socket.shut_down().await
        };
        timeout(LINGER_TIME, lingering).await?
    }

    fn into_client(self) -> io::Result<Client> {
        Ok(Client {
            socket: self.socket.into_fd()?,
            addresses: self.session.addresses.get(),
            vip: self.session.vip,
            pending: self.pending,
            needs_header: self.needs_header,
            is_counted: self.is_counted,
        })
    }
}
