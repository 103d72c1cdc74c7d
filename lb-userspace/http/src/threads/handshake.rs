//! The TLS handshake with a client.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use lb_tls::Failure;
use tokio::time::sleep;

use crate::message::{OwnError, TLS_HANDSHAKE, encode_certificate};
use crate::request::{End, Idleness, Security, Session};
use crate::transport::{HANDSHAKE_READ, HandshakeError, Socket, Tls};

/// Time for the handshake, from the admission of the connection.
const HANDSHAKE_TIME: Duration = Duration::from_secs(10);

/// Makes the handshake. `pending` has the bytes that were read, until the handshake takes them.
pub(super) async fn accept(
    session: &Session,
    socket: &Socket,
    pending: &mut Vec<u8>,
) -> Result<(), End> {
    let (mut handshake, mut deadline) = (
        pin!(run(session, socket, pending)),
        pin!(sleep(HANDSHAKE_TIME)),
    );
    let state = Arc::clone(&session.settings().state);
    let _running = state.room.begin_handshake();
    let (mut idleness, mut needs_room) = (Idleness::new(), None);
    poll_fn(|context| {
        std::task::ready!(session.poll_permission())?;
        if let Poll::Ready(result) = handshake.as_mut().poll(context) {
            return Poll::Ready(result);
        }
        if deadline.as_mut().poll(context).is_ready() {
            if let (Security::Handshake, Some(port)) =
                (session.security(), &session.settings().tls.port)
            {
                port.count_failure(session.client(), Failure::TimedOut);
            }
            return Poll::Ready(Err(End::Reset));
        }
        let expiry = idleness.poll_expiry(context, socket, session, &mut needs_room);
        expiry.map(|()| Err(End::Reset))
    })
    .await
}

async fn run(session: &Session, socket: &Socket, pending: &mut Vec<u8>) -> Result<(), End> {
    // Until its first byte, a connection costs little, and the next agent can take it.
    if pending.is_empty() {
        let read = poll_fn(|context| socket.poll_append(context, HANDSHAKE_READ, pending));
        matches!(read.await, Ok(1..)).ok_or(End::Close)?;
    }
    // A reload may have removed the key meanwhile.
    let Some(port) = session.settings().tls.port.clone() else {
        session.set_security(Security::Plain);
        return Ok(());
    };
    if pending[0] != TLS_HANDSHAKE {
        port.count_failure(session.client(), Failure::PlainText);
        return Err(End::Reject(OwnError::NEEDS_TLS));
    }
    session.set_security(Security::Handshake);
    let handshake = async {
        let tls = Tls::new(port.accept(pending).map_err(HandshakeError::Tls)?, None);
        let turns = &session.thread.handshake_turns;
        socket
            .encrypt(tls, std::mem::take(pending), Some(turns))
            .await
    };
    if let Err(error) = handshake.await {
        port.count_failure(session.client(), error.to_failure());
        // A RST could destroy the alert, which tells the client the cause.
        return Err(End::Linger);
    }
    port.count_success();
    let certificate = socket.with_tls(|it| it.peer_certificate().and_then(encode_certificate));
    session.certificate.replace(certificate.flatten());
    session.set_security(Security::Encrypted);
    Ok(())
}
