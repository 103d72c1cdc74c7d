//! The life of a client's stream.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::header::{EXPECT, HOST};
use http::{Response, StatusCode};
use tokio::time::{Sleep, sleep_until};

use super::call::{Answer, Call};
use super::channel::Channels;
use super::pipe::{Break, Leftovers, Part, Pipe};
use super::size_of_fields;
use super::upload::Upload;
use crate::message::{OwnError, Summary, grpc};
use crate::request::{Activity, FINISH_TIME, Order, Request, Session, Stage, Stall, forward};
use crate::service::{Holding, Reservation};

/// The most time that a call gets after the GOAWAY of an agent that stops, once a message of its answer has
/// begun. A unary call is then about to end, and a watch would use up any time.
const LAST_MESSAGE_TIME: Duration = Duration::from_millis(500);

/// The memory that a stream takes beside its head: its task, and its state at both connections.
pub(super) const FIXED_COST: usize = 5 << 10;

/// Fewer bytes belong to the fixed cost.
const HOLDING_FLOOR: usize = 1 << 10;

/// The client has reset the stream before its answer began, or its connection has ended.
pub(super) struct Cancelled;

struct Stream<'a> {
    session: &'a Session,
    respond: SendResponse<Part>,
    is_call: bool,
    /// In the budgets of the agent and of the client's connection.
    holdings: [Holding<'a>; 2],
    time_limit: TimeLimit,
}

/// Answers the request of a stream.
pub(super) async fn serve(
    session: &Session,
    connection: &Session,
    channels: &Channels,
    leftovers: &Leftovers,
    request: http::Request<RecvStream>,
    respond: SendResponse<Part>,
) -> Result<(), Cancelled> {
    let (shared, (mut head, body)) = (&session.thread.shared, request.into_parts());
    let mut stream = Stream {
        session,
        respond,
        is_call: grpc::is_call(&head.headers),
        holdings: [&shared.held, &channels.windows.held].map(|it| Holding::new(it, HOLDING_FLOOR)),
        time_limit: TimeLimit::new(FINISH_TIME),
    };
    let request = Request::start(session, &head.method, head.uri.path().as_bytes(), false);
    let reserved = {
        let origin = connection.origin();
        origin.apply(&mut head.headers);
        origin.reserved()
    };
    request.log_fields(fields_of(&head));
    stream.invite_body(&mut head.headers);
    request.is_uploading.set(!body.is_end_stream());
    let upload = || {
        Upload::new(
            body,
            [&shared.copies, &channels.windows.copies].map(Reservation::new),
            reserved,
        )
    };
    let call = Call {
        head_size: head.uri.path_and_query().map_or(0, |it| it.as_str().len())
            + size_of_fields(&head.headers),
        head,
        upload: request.is_uploading.get().then(upload).map(RefCell::new),
        channels,
        kept_size: Cell::new(0),
    };
    let mut memory = Reservation::new(&shared.streams);
    let answer = if call.head.headers.get_all(HOST).iter().nth(1).is_some() {
        Err(OwnError::BAD_REQUEST)
    } else if !memory.grow_to(FIXED_COST + call.head_size) {
        Err(OwnError::NO_MEMORY)
    } else {
        stream.await_answer(&request, &call).await?
    };
    let pipe = match answer {
        Ok(answer) => stream.pass_answer(&request, &call, answer).await?,
        Err(error) => stream.answer_itself(&request, error)?,
    };
    call.with_upload(Upload::detach);
    drop((call, request));
    match pipe {
        Some(pipe) if pipe.unsent() >= HOLDING_FLOOR => stream.flush(pipe).await,
        // The connection accounts for a small rest, also for the error of a stream that has got no memory.
        Some(pipe) => leftovers.add(&pipe),
        None => {}
    }
    Ok(())
}

/// Returns the name and the value of each field, with `:authority` in place of a missing `Host`.
fn fields_of(head: &http::request::Parts) -> impl Iterator<Item = (&[u8], &[u8])> {
    let authority = head.uri.authority().into_iter();
    // The part before an `@` can be a password.
    let host = authority
        .filter(|_| !head.headers.contains_key(HOST))
        .filter_map(|it| Some(("host", it.as_str().rsplit('@').next()?.as_bytes())));
    let fields = head.headers.iter();
    let fields = fields.map(|(name, value)| (name.as_str(), value.as_bytes()));
    host.chain(fields)
        .map(|(name, value)| (name.as_bytes(), value))
}

impl Stream<'_> {
    /// Answers `Expect: 100-continue`. The window limits what the client sends before the request has a server.
    fn invite_body(&mut self, headers: &mut http::HeaderMap) {
        if headers
            .get(EXPECT)
            .is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"100-continue"))
        {
            headers.remove(EXPECT);
            let mut invitation = Response::new(());
            *invitation.status_mut() = StatusCode::CONTINUE;
            let _ = self.respond.send_informational(invitation);
        }
    }

    /// Must be called before the task waits, with the bytes that it holds in each direction, and their progress.
    fn account(&mut self, upload: Option<(usize, u64)>, answer: (usize, u64)) {
        let upload = upload.unwrap_or_default();
        for holding in &mut self.holdings {
            self.session
                .hold(holding, upload.0 + answer.0, upload.1 + answer.1);
        }
    }

    async fn await_answer(
        &mut self,
        request: &Request<'_>,
        mut call: &Call<'_>,
    ) -> Result<Result<Answer, OwnError>, Cancelled> {
        let (shared_call, mut forwarding) = (call, pin!(forward(request, &mut call)));
        poll_fn(|context| {
            // This comes first, so that no server gets a request that is already cancelled.
            if self.respond.poll_reset(context).is_ready() {
                return Poll::Ready(Err(Cancelled));
            }
            self.time_limit.enforce(request, context);
            let answer = forwarding.as_mut().poll(context);
            if answer.is_pending() {
                let upload = shared_call.with_upload(|upload| {
                    upload.drive(context, request);
                    upload.held()
                });
                self.account(upload, (shared_call.kept_size.get(), 0));
            }
            answer.map(Ok)
        })
        .await
    }

    /// Returns the pipe of the body, if there is one.
    fn answer_itself(
        &mut self,
        request: &Request<'_>,
        error: OwnError,
    ) -> Result<Option<Pipe>, Cancelled> {
        let error = request.begin_own_answer(error);
        let response = if self.is_call {
            error.to_grpc_response()
        } else {
            error.to_response()
        };
        let (head, body) = response.into_parts();
        let mut pipe = self.send_head(head, !body.is_empty())?;
        if let Some(pipe) = &mut pipe {
            pipe.send(body, true).or(Err(Cancelled))?;
        }
        Ok(pipe)
    }

    fn send_head(
        &mut self,
        head: http::response::Parts,
        has_body: bool,
    ) -> Result<Option<Pipe>, Cancelled> {
        let stream = self
            .respond
            .send_response(Response::from_parts(head, ()), !has_body);
        let stream = stream.or(Err(Cancelled))?;
        Ok(has_body.then(|| Pipe::new(stream)))
    }

    /// Passes the answer, while the upload goes on. Returns the pipe of the body, if there is one.
    async fn pass_answer(
        &mut self,
        request: &Request<'_>,
        call: &Call<'_>,
        answer: Answer,
    ) -> Result<Option<Pipe>, Cancelled> {
        let Answer {
            head,
            status,
            mut body,
            channel,
        } = answer;
        request.begin_answer(status);
        call.with_upload(Upload::end_attempts);
        let mut download = self.send_head(head, !body.has_nothing())?;
        // A server can send the head long before the result.
        let mut awaits_message = self.is_call;
        let mut awaits_status = self.is_call && status == StatusCode::OK;
        let (mut stall, mut is_early) = (Stall::default(), false);
        let passed = poll_fn(|context| {
            // Each direction goes on while the other one is stalled, or has ended.
            let upload = call.with_upload(|upload| {
                upload.drive(context, request);
                upload.held()
            });
            if let Some(pipe) = &mut download {
                body.gather(context);
                if let Some(Ok(Some(trailers))) = &body.ending
                    && std::mem::take(&mut awaits_status)
                {
                    let value_of = |name| trailers.get(name).map(http::HeaderValue::as_bytes);
                    request.judge_trailers(&Summary::new(status, value_of));
                }
                pipe.drive(context, &mut body, |part| {
                    request.count_received(part.len());
                    if std::mem::take(&mut awaits_message) {
                        self.time_limit = TimeLimit::new(LAST_MESSAGE_TIME);
                    }
                })?;
            }
            if download.as_ref().is_none_or(Pipe::has_ended) {
                match call.with_upload(|it| it.poll_end(context, &mut stall)) {
                    Some(Poll::Pending) => is_early = true,
                    _ => return Poll::Ready(Ok(())),
                }
            }
            let (unsent, progress) = download
                .as_ref()
                .map_or((0, 0), |it| (it.unsent(), it.progress()));
            self.account(upload, (body.size() + unsent, progress));
            self.time_limit.enforce(request, context);
            if self.session.must_stop() {
                return Poll::Ready(Err(Break::Sender(None)));
            }
            request.poll_cut_off(context).map(|()| {
                channel.abandon();
                Err(Break::Sender(None))
            })
        });
        if let (Err(Break::Sender(reset)), Some(pipe)) =
            (passed.await, download.as_mut().filter(|it| !it.has_ended()))
        {
            self.cut(request, pipe, reset);
        }
        if is_early {
            channel.linger();
        }
        Ok(download)
    }

    /// Ends an answer that has begun, so that it does not look complete. `reset` is the server's code.
    fn cut(&self, request: &Request<'_>, pipe: &mut Pipe, reset: Option<Reason>) {
        // After the first, the client could accept the answer. After the second, it could repeat a write.
        let reset = reset.filter(|it| ![Reason::NO_ERROR, Reason::REFUSED_STREAM].contains(it));
        let error = if self.session.must_stop() {
            OwnError::ENDED
        } else {
            OwnError::CUT
        };
        match reset {
            None if self.is_call => drop(pipe.send_trailers(request.explain(error).to_trailers())),
            _ => pipe
                .stream
                .send_reset(reset.unwrap_or(Reason::INTERNAL_ERROR)),
        }
    }

    /// Waits until h2 has written the answer, so that its memory counts until then.
    async fn flush(&mut self, mut pipe: Pipe) {
        self.session.activity.set(Activity::Ending);
        poll_fn(|context| {
            self.account(None, (pipe.unsent(), pipe.progress()));
            if self.session.has_lost_memory() {
                pipe.stream.send_reset(Reason::ENHANCE_YOUR_CALM);
                return Poll::Ready(());
            }
            pipe.poll_flushed(context)
        })
        .await;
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

    fn enforce(&mut self, request: &Request<'_>, context: &mut Context<'_>) {
        if request.session.thread.stage() == Stage::Holding {
            let end = (request.started + FINISH_TIME).min(Instant::now() + self.after_goaway);
            let timer = self
                .timer
                .get_or_insert_with(|| Box::pin(sleep_until(end.into())));
            if timer.as_mut().poll(context).is_ready() {
                request.session.give(Order::Reset);
            }
        }
    }
}
