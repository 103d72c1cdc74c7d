//! The life of a client's stream.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::header::EXPECT;
use http::{Request, Response, StatusCode};
use hyper::body::Body as _;
use tokio::time::{Sleep, sleep_until};

use super::attempt::drive_upload;
use super::pipe::Break;
use super::{Pipe, Received};
use crate::answer::{Answer, OwnError};
use crate::session::{Order, Session};
use crate::source::{BodyError, Source};
use crate::worker::Stage;
use crate::{FINISH_TIME, forward, grpc};

/// The most time that a call gets after the GOAWAY of an agent that stops, once a message of its answer has
/// begun. A unary call is then about to end, and a watch would use up any time.
const LAST_MESSAGE_TIME: Duration = Duration::from_millis(500);

/// The client has reset the stream before its answer began, or its connection has ended.
pub(super) struct Cancelled;

/// Answers the request of a stream.
pub(super) async fn serve(
    session: &Rc<Session>,
    mut request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) -> Result<(), Cancelled> {
    let is_call = grpc::is_call(request.headers());
    invite_body(&mut request, &mut respond);
    let mut time_limit = TimeLimit::new(FINISH_TIME);
    let request = request.map(|body| Source::Http2(Received::new(body)));
    let mut forwarding = pin!(forward::serve(session, request));
    let Ok(mut response) = poll_fn(|context| {
        // This comes first, so that no server gets a request that is already cancelled.
        if respond.poll_reset(context).is_ready() {
            return Poll::Ready(Err(Cancelled));
        }
        time_limit.enforce(session, context);
        forwarding.as_mut().poll(context).map(Ok)
    })
    .await?;
    if is_call && let Some(error) = response.extensions_mut().remove::<OwnError>() {
        response = error.to_grpc_response();
    }
    let (head, mut answer) = response.into_parts();
    let has_body = !answer.is_end_stream();
    let stream = respond.send_response(Response::from_parts(head, ()), !has_body);
    let mut upload = answer.upload.take().map(|it| *it);
    let mut download = Pipe::new(answer, stream.map_err(|_| Cancelled)?);
    let mut is_downloading = has_body;
    // A server can send the head long before the result.
    let mut awaits_message = is_call;
    let result = poll_fn(|context| {
        // Each direction goes on while the other one is stalled, or has ended.
        drive_upload(&mut upload, session, context);
        if is_downloading {
            let progress = download.poll(context);
            if download.sent > 0 && std::mem::take(&mut awaits_message) {
                time_limit = TimeLimit::new(LAST_MESSAGE_TIME);
            }
            session.with_lease(|lease| lease.count_bytes([0, std::mem::take(&mut download.sent)]));
            is_downloading = progress?.is_pending();
            if download.is_stalled() {
                download.body.gather(context);
            }
        }
        if !is_downloading && upload.is_none() {
            return Poll::Ready(Ok(()));
        }
        time_limit.enforce(session, context);
        if session.must_stop() {
            return Poll::Ready(Err(Break::Sender("lb has ended the stream".into())));
        }
        session.poll_cut_off(context).map(|()| {
            session.abandon_channel();
            Err(Break::Sender("the server is gone".into()))
        })
    })
    .await;
    if is_downloading && let Err(Break::Sender(cause)) = result {
        let error = if session.must_stop() {
            OwnError::ENDED
        } else {
            OwnError::CUT
        };
        cut(&mut download, &cause, is_call.then_some(error));
    }
    Ok(())
}

/// Answers `Expect: 100-continue`. The window limits what the client sends before the request has a server.
fn invite_body(request: &mut Request<RecvStream>, respond: &mut SendResponse<Bytes>) {
    let expectation = request.headers().get(EXPECT);
    if expectation.is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"100-continue")) {
        request.headers_mut().remove(EXPECT);
        let mut invitation = Response::new(());
        *invitation.status_mut() = StatusCode::CONTINUE;
        let _ = respond.send_informational(invitation);
    }
}

/// Ends an answer that has begun, so that it does not look complete. A call gets `status`.
fn cut(download: &mut Pipe<Answer>, cause: &BodyError, status: Option<OwnError>) {
    let reset = cause.downcast_ref::<h2::Error>().filter(|it| it.is_reset());
    // After the first, the client could accept the answer. After the second, it could repeat a write.
    let may_forward =
        |reason: &Reason| ![Reason::NO_ERROR, Reason::REFUSED_STREAM].contains(reason);
    match (
        reset.and_then(h2::Error::reason).filter(may_forward),
        status,
    ) {
        (None, Some(status)) => drop(download.stream.send_trailers(status.to_trailers())),
        (reason, _) => download
            .stream
            .send_reset(reason.unwrap_or(Reason::INTERNAL_ERROR)),
    }
}

/// Ends a stream that has had its time when the agent stops. Otherwise, it would keep its connection open,
/// and the clients that have reconnected would wait longer for the next agent.
struct TimeLimit {
    /// The most time from the GOAWAY on. It also ends [`FINISH_TIME`] after the request began.
    after_goaway: Duration,
    timer: Option<Pin<Box<Sleep>>>,
}

impl TimeLimit {
    const fn new(after_goaway: Duration) -> Self {
        Self {
            after_goaway,
            timer: None,
        }
    }

    fn enforce(&mut self, session: &Session, context: &mut Context<'_>) {
        if session.worker.stage.get() == Stage::Holding {
            let end = (session.started.get() + FINISH_TIME).min(Instant::now() + self.after_goaway);
            let timer = self
                .timer
                .get_or_insert_with(|| Box::pin(sleep_until(end.into())));
            if timer.as_mut().poll(context).is_ready() {
                session.order.set(Some(Order::Reset));
            }
        }
    }
}
