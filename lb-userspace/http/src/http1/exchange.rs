//! One request of a client: its attempts, and then its answer.

use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use http::StatusCode;
use lb_config::Alpn;

use super::answer::{Answer, Cut, keep_idle};
use super::client::Client;
use super::upload::Upload;
use super::{consume, is_worth_parsing, tunnel};
use crate::decision::{Failure, Kind, Reuse};
use crate::message::{ANSWER_HEAD_MAX, AnswerHead, OwnError, RequestHead};
use crate::request::{Attempt, End, Outcome, Request, Sender, Stall, Upgraded, forward};
use crate::service::Reservation;
use crate::transport::{ServerSocket, Socket};

/// The most that one read for the head of an answer takes. The body in it is copied once more than its rest.
const FIRST_READ: usize = 64 << 10;

struct Exchange<'a, 'b> {
    client: &'b mut Client<'a>,
    request: &'b Request<'a>,
    upload: Upload<'a>,
    /// The memory of the answer that is kept in case the repeat finds no server.
    kept_size: usize,
}

/// Why an attempt has got no head.
enum NoHead {
    Server(Failure),
    /// The client has sent an invalid body or only a part, or its connection has failed.
    Client,
}

/// Answers a request. Returns `None` if the connection can take another one.
pub(super) async fn run<'a>(
    client: &mut Client<'a>,
    request: &Request<'a>,
    head: RequestHead,
) -> Option<End> {
    let upload = Upload::new(head, Reservation::new(&client.session.thread.shared.copies));
    let mut exchange = Exchange {
        client,
        request,
        upload,
        kept_size: 0,
    };
    exchange.account(0);
    let mut answer = match forward(request, &mut exchange).await {
        Ok(answer) => answer,
        Err(error) => return Box::pin(exchange.answer_itself(error)).await,
    };
    request.begin_answer(answer.head.summary.status);
    if answer.head.is_switch {
        return Some(
            Box::pin(exchange.upgrade(answer))
                .await
                .unwrap_or(End::Reset),
        );
    }
    // Clients stop their upload if the answer says that the connection ends.
    let takes_body = answer.head.status.is_success() && exchange.upload.is_expected();
    exchange.upload.end_attempts();
    exchange.kept_size = 0;
    answer.head.closes_client |= exchange.is_last(takes_body);
    if answer.begin(exchange.client).is_err() {
        return Some(End::Reset);
    }
    let mut stall = Stall::default();
    let passed = poll_fn(|context| {
        let progress = exchange.poll_answer(context, &mut answer, &mut stall);
        exchange.account(answer.size());
        progress
    });
    match passed.await {
        Ok(()) => {
            (answer.head.closes_client || request.is_uploading.get()).then(|| exchange.close())
        }
        Err(Cut) => Some(End::Reset),
    }
}

impl Sender for Exchange<'_, '_> {
    type Answer = Answer;

    async fn send(&mut self, attempt: &Attempt<'_>) -> Outcome<Answer> {
        let (request, session) = (self.request, self.request.session);
        if self.upload.head.logs_in {
            session.login.set(Some(attempt.server));
        }
        let limit = request.settings.server_limits.get(&attempt.server).copied();
        let (mut server, handshake) = match self.take_idle(attempt, limit.is_some()) {
            Some(server) => (server, None),
            None => {
                let open = async || {
                    let place = limit.map(|it| session.thread.limited.reserve(attempt.server, it));
                    let mut server = attempt.open_socket(Alpn::Http1).await?;
                    server.place = place;
                    Ok(server)
                };
                match Box::pin(attempt.connect(open)).await {
                    Ok((server, time)) => (server, Some(time)),
                    Err(outcome) => return outcome,
                }
            }
        };
        if !attempt.begin(server.source, handshake) {
            return Failure::Unsent.into();
        }
        if attempt.needs_proof()
            && let Err(outcome) = Box::pin(attempt.prove()).await
        {
            if let Outcome::Doubted(_) = outcome {
                if self.is_private() {
                    server.restrict(Reuse::SameClient);
                }
                keep_idle(server, session);
            }
            return outcome;
        }
        self.upload.restart();
        let (mut input, mut timer) = (Vec::new(), None);
        let head = poll_fn(|context| {
            let head = self.poll_head(context, &server.socket, &mut input);
            if head.is_ready() {
                return head;
            }
            self.account(input.capacity());
            let failure = attempt.poll_patience(context, &mut timer, self.upload.is_repeatable());
            failure.map(|failure| Err(NoHead::Server(failure)))
        });
        let head = match head.await {
            Ok(head) => head,
            Err(NoHead::Client) => return Outcome::Ended(OwnError::BAD_REQUEST),
            Err(_) if server.socket.with_tls(|it| it.is_refused()) == Some(true) => {
                request.count_as_unsent();
                return match self.upload.is_repeatable() {
                    true => Failure::Unsent.into(),
                    false => Outcome::Ended(OwnError::CERTIFICATE_REFUSED),
                };
            }
            // A frame SETTINGS or GOAWAY.
            Err(_) if matches!(input[..], [0, _, _, 4 | 7, 0, 0, 0, 0, 0, ..]) => {
                request.count_as_unsent();
                return Outcome::Ended(OwnError::ONLY_HTTP2);
            }
            Err(NoHead::Server(failure)) => return attempt.fail(failure),
        };
        let failure = attempt.judge(&head.summary, self.upload.head.target());
        server.restrict(self.reuse_after(head.status, failure.is_some()));
        let answer = Answer {
            head,
            input,
            server: Some(server),
        };
        match failure {
            None => Outcome::Answered(answer),
            Some(failure) => Box::pin(self.read_failure(attempt, answer, failure)).await,
        }
    }

    fn is_repeatable(&self) -> bool {
        self.upload.is_repeatable()
    }
}

impl Exchange<'_, '_> {
    /// Must be called before the task waits. `answer_size` is the memory of the present answer.
    fn account(&mut self, answer_size: usize) {
        self.client
            .account(self.upload.size() + self.kept_size + answer_size);
    }

    /// Returns true if a server takes all requests of a connection for those of this client.
    fn is_private(&self) -> bool {
        self.request.session.login.get().is_some() || self.request.settings.send_proxy.is_some()
    }

    /// Returns an idle connection to the server that the request may use. The client's own come first.
    fn take_idle(&self, attempt: &Attempt<'_>, is_limited: bool) -> Option<Box<ServerSocket>> {
        let session = self.request.session;
        // A login would be lost with its connection.
        if session.login.get().is_some() {
            return session.idle.take(attempt.peer, false);
        }
        if attempt.needs_new_connection {
            return None;
        }
        let must_be_fresh = self.request.kind == Kind::Write || !attempt.may_repeat;
        let shared = match is_limited {
            true => &session.thread.limited.idle,
            false => &session.thread.idle,
        };
        match session.idle.take(attempt.peer, must_be_fresh) {
            None if !self.is_private() => shared.take(attempt.peer, must_be_fresh),
            own => own,
        }
    }

    fn reuse_after(&self, status: StatusCode, is_failure: bool) -> Reuse {
        let has_login = self.request.session.login.get().is_some();
        let (method, reads_bodies) = (
            &self.upload.head.method,
            self.request.settings.server_reads_bodies,
        );
        let reuse = match self.upload.has_body {
            true => Reuse::after_body(method, status, is_failure, has_login, reads_bodies),
            false => Reuse::AnyClient,
        };
        match self.is_private() {
            true => reuse.max(Reuse::SameClient),
            false => reuse,
        }
    }

    /// Sends the request, passes the answers with a status 1xx, and returns the head that follows them.
    fn poll_head(
        &mut self,
        context: &mut Context<'_>,
        server: &Socket,
        input: &mut Vec<u8>,
    ) -> Poll<Result<AnswerHead, NoHead>> {
        loop {
            self.upload
                .drive(context, self.client, server, self.request)
                .or(Err(NoHead::Client))?;
            ready!(self.client.poll_flush(context, false)).or(Err(NoHead::Client))?;
            let limit = self.client.read_limit().min(FIRST_READ);
            let length = ready!(server.poll_append(context, limit, input));
            let mut new = length
                .ok()
                .filter(|&it| it > 0)
                .ok_or(NoHead::Server(Failure::Closed))?;
            self.request.count_received(new);
            while new > 0
                && is_worth_parsing(input, new, ANSWER_HEAD_MAX)
                && let Some((mut head, length)) = AnswerHead::parse(input, &self.upload.head)
                    .or(Err(NoHead::Server(Failure::Invalid)))?
            {
                consume(input, length);
                if !head.status.is_informational() || head.is_switch {
                    return Poll::Ready(Ok(head));
                }
                // After a repeat, a second server can invite the body.
                let is_news = head.status != StatusCode::CONTINUE || self.upload.invite();
                if is_news && !self.upload.head.is_http10 {
                    self.client.push(head.finish());
                }
                new = input.len();
            }
        }
    }

    async fn read_failure(
        &mut self,
        attempt: &Attempt<'_>,
        answer: Answer,
        failure: Failure,
    ) -> Outcome<Answer> {
        let (request, is_uploaded) = (self.request, self.upload.is_complete());
        let outcome = attempt.read_failure(answer, failure, |answer, context| {
            let body = answer.poll_whole(context, request, is_uploaded);
            self.account(answer.size());
            body
        });
        let outcome = outcome.await;
        if let Outcome::Failed(_, Some(answer)) = &outcome {
            self.kept_size = answer.size();
        }
        outcome
    }

    /// Passes the body of the answer, while the upload goes on. After a success, it also finishes the upload,
    /// because a server may answer first, and read the body afterwards.
    fn poll_answer(
        &mut self,
        context: &mut Context<'_>,
        answer: &mut Answer,
        stall: &mut Stall,
    ) -> Poll<Result<(), Cut>> {
        while !answer.head.body.is_complete() {
            if let Some(server) = &answer.server {
                self.upload
                    .drive(context, self.client, &server.socket, self.request)?;
            }
            ready!(self.client.poll_flush(context, false)).or(Err(Cut))?;
            // A write that has failed has taken the error, and left only the end.
            ready!(answer.poll_part(context, self.client, self.request, !self.upload.is_rejected))?;
        }
        if let Some(server) = &answer.server
            && answer.head.status.is_success()
            && !self.upload.is_complete()
        {
            ready!(self.poll_late_upload(context, &server.socket, stall))?;
        }
        answer.release(
            self.request,
            self.upload.is_complete(),
            !answer.input.is_empty(),
        );
        self.request.take_lease();
        let flushed = self.client.poll_flush(context, answer.head.closes_client);
        flushed.map_err(|_| Cut)
    }

    /// Sends the rest of the body after the whole answer has arrived.
    fn poll_late_upload(
        &mut self,
        context: &mut Context<'_>,
        server: &Socket,
        stall: &mut Stall,
    ) -> Poll<Result<(), Cut>> {
        if self
            .client
            .poll_flush(context, false)
            .map_err(|_| Cut)?
            .is_ready()
        {
            self.request.confirm();
        }
        self.upload
            .drive(context, self.client, server, self.request)?;
        if self.upload.is_complete() || self.upload.is_rejected {
            return Poll::Ready(Ok(()));
        }
        match self.upload.unsent() {
            [] => Poll::Pending,
            // The reset shows a client that still sends that its body has not arrived.
            _ => stall.poll(context, server.progress()).map(|()| Err(Cut)),
        }
    }

    /// Returns true if the connection must end for a reason of `lb`. Unless the server `takes_body`, the rest
    /// of a body may never be read.
    fn is_last(&self, takes_body: bool) -> bool {
        self.request.is_uploading.get() && !takes_body || self.request.session.is_ending()
    }

    fn close(&self) -> End {
        // Unread bytes would turn the FIN into a RST, which could destroy the answer.
        match self.request.is_uploading.get() || !self.client.input.is_empty() {
            true => End::Linger,
            false => End::Close,
        }
    }

    async fn answer_itself(&mut self, error: OwnError) -> Option<End> {
        let closes = self.upload.head.closes_client || self.is_last(false);
        let error = self.request.begin_own_answer(error);
        self.client
            .push(error.to_bytes(Some(&self.upload.head), closes));
        match poll_fn(|context| self.client.poll_flush(context, closes)).await {
            Ok(()) => closes.then(|| self.close()),
            Err(_) => Some(End::Reset),
        }
    }

    /// Relays a connection with TLS. Otherwise, returns the end with which the proxy gets both connections, and
    /// all bytes that are on their way.
    async fn upgrade(&mut self, mut answer: Answer) -> Option<End> {
        let (client, server) = (&mut *self.client, answer.server?);
        client
            .input
            .splice(..0, self.upload.unsent().iter().copied());
        let from_server = [client.take_output(), answer.head.finish(), answer.input].concat();
        if client.socket.is_encrypted() || server.socket.is_encrypted() {
            self.upload.end_attempts();
            let first = [std::mem::take(client.input), from_server];
            return Some(tunnel::relay(client, self.request, &server, first).await);
        }
        Some(End::Upgrade(Box::new(Upgraded {
            from_server,
            server,
            lease: self.request.take_lease()?,
        })))
    }
}
