//! The life of a client's connection: reads each head, and watches the client while its request runs.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use tokio::sync::futures::OwnedNotified;
use tokio::task::unconstrained;
use tokio::time::{Sleep, sleep};

use super::client::Client;
use super::{consume, exchange, is_worth_parsing};
use crate::message::{HEAD_MAX, OwnError, RequestHead, TLS_HANDSHAKE, count_empty_lines};
use crate::request::{End, HEAD_TIME, Idleness, Order, Request, Session};
use crate::transport::Socket;

/// The most that one read for a head takes. It limits what a request holds while it waits for a server.
const HEAD_READ: usize = 16 << 10;

/// A FIN does not show whether a client has given up, or still reads. If it follows the request within this
/// time, it is taken for the end of the request.
const HALF_CLOSE_TIME: Duration = Duration::from_millis(200);

/// The start of the preface of HTTP/2, up to the first byte that HTTP/1 cannot have.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2";

/// Serves requests until the connection ends. `input` has the bytes that were read, and are not forwarded.
pub(crate) async fn serve(session: &Session, socket: &Socket, input: &mut Vec<u8>) -> End {
    let last_spoken = Cell::new(Instant::now());
    let mut client = Client::new(session, socket, input, &last_spoken);
    let mut idleness = Idleness::new();
    let failure = pin!(unconstrained(socket.watch()));
    let mut watch = Watch {
        socket,
        failure,
        state: Watched::New,
    };
    loop {
        let mut reader = HeadReader::new(&client);
        let head = match poll_fn(|context| reader.poll(context, &mut client, &mut idleness)).await {
            Ok(head) => head,
            Err(end) => return end,
        };
        drop(reader);
        let request = Request::start(session, &head.method, head.target(), head.is_upgrade);
        request.log_fields(head.fields());
        last_spoken.set(request.started);
        request.is_uploading.set(!head.body.is_complete());
        let mut exchange = pin!(exchange::run(&mut client, &request, head));
        let end = poll_fn(|context| {
            // This comes first, so that no server gets a request that its client has given up.
            if !request.is_confirmed() && watch.has_given_up(context, &request, last_spoken.get())
                || session.order() == Some(Order::Reset)
            {
                return Poll::Ready(Some(End::Reset));
            }
            if let Poll::Ready(end) = exchange.as_mut().poll(context) {
                return Poll::Ready(end);
            }
            let is_cut = request.is_answering()
                && (session.must_stop() || request.poll_cut_off(context).is_ready());
            let timeout = session.settings.borrow().idle_timeout;
            let mut is_silent = idleness.poll_silence(context, socket, timeout) >= timeout;
            if is_silent && session.has_deadline.get() {
                idleness.restart(socket, Instant::now());
                is_silent = false;
            }
            // A FIN could make a cut answer look complete.
            if is_cut || is_silent {
                Poll::Ready(Some(End::Reset))
            } else {
                Poll::Pending
            }
        });
        if let Some(end) = end.await {
            return end;
        }
        session.idle_since.set(Instant::now());
    }
}

/// Waits for the next head.
struct HeadReader {
    /// The last bytes of the input that the parser has not seen.
    new: usize,
    /// Runs from the first byte of the head.
    deadline: Option<Pin<Box<Sleep>>>,
    needs_room: Option<Pin<Box<OwnedNotified>>>,
}

impl HeadReader {
    fn new(client: &Client<'_>) -> Self {
        Self {
            new: client.input.len(),
            deadline: None,
            needs_room: None,
        }
    }

    fn poll(
        &mut self,
        context: &mut Context<'_>,
        client: &mut Client<'_>,
        idleness: &mut Idleness,
    ) -> Poll<Result<RequestHead, End>> {
        ready!(client.session.poll_permission())?;
        loop {
            if let Some(head) = self.parse(client)? {
                return Poll::Ready(Ok(head));
            }
            match client.socket.poll_append(context, HEAD_READ, client.input) {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(End::Close)),
                Poll::Ready(Ok(length)) => self.new = length,
                Poll::Ready(Err(_)) => return Poll::Ready(Err(End::Reset)),
                Poll::Pending => break,
            }
        }
        client.account(0);
        if !client.input.is_empty() {
            let deadline = self
                .deadline
                .get_or_insert_with(|| Box::pin(sleep(HEAD_TIME)));
            return deadline
                .as_mut()
                .poll(context)
                .map(|()| Err(End::Reject(OwnError::SLOW_HEAD)));
        }
        self.deadline = None;
        let expiry =
            idleness.poll_expiry(context, client.socket, client.session, &mut self.needs_room);
        expiry.map(|()| Err(End::Close))
    }

    fn parse(&mut self, client: &mut Client<'_>) -> Result<Option<RequestHead>, End> {
        let (input, new) = (&mut *client.input, std::mem::take(&mut self.new));
        if new == 0 || !is_worth_parsing(input, new, HEAD_MAX) {
            return Ok(None);
        }
        // Empty lines are no start of a head, so they start no deadline.
        if let empty @ 1.. = count_empty_lines(input) {
            consume(input, empty);
        }
        let session = client.session;
        match RequestHead::parse(input, &session.origin()) {
            Ok(parsed) => Ok(parsed.map(|(head, length)| {
                consume(input, length);
                head
            })),
            Err(_) if input.starts_with(HTTP2_PREFACE) => Err(End::Http2),
            Err(invalid) => {
                if input.first() == Some(&TLS_HANDSHAKE) && !session.has_tls() {
                    *session.settings().state.tls_client.lock() =
                        Some((session.client(), Instant::now()));
                }
                Err(End::Reject(invalid.into()))
            }
        }
    }
}

/// Finds out that a client reads no answer, without reading from it.
struct Watch<'a, F> {
    socket: &'a Socket,
    /// The result of `watch` on that socket.
    failure: Pin<&'a mut F>,
    state: Watched,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Watched {
    New,
    /// The future has the waker. Looking at the socket's state costs less than polling it.
    Open,
    HalfClosed,
}

impl<F: Future> Watch<'_, F> {
    fn has_given_up(
        &mut self,
        context: &mut Context<'_>,
        request: &Request<'_>,
        last_spoken: Instant,
    ) -> bool {
        let has_ended = self.socket.has_ended();
        if self.state == Watched::Open && !has_ended {
            return false;
        }
        let has_new_fin = has_ended && self.state != Watched::HalfClosed;
        self.state = if has_ended {
            Watched::HalfClosed
        } else {
            Watched::Open
        };
        // A FIN behind a body that is being read is the end of that body.
        let is_reading = request.is_uploading.get() && !request.has_waited();
        self.failure.as_mut().poll(context).is_ready()
            || has_new_fin && !is_reading && last_spoken.elapsed() > HALF_CLOSE_TIME
    }
}
