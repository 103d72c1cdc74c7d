//! The state of a request: its server, and how far it has got.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use http::{Method, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use tokio::time::{Sleep, sleep};

use super::stopwatch::Stopwatch;
use super::{Activity, Session};
use crate::decision::{Kind, is_certificate_login};
use crate::message::{Explained, OwnError, target};
use crate::service::{Caller, Lease, OpenRequest, Record, Settings, increment};

/// A quote would end the field in the text format of the log.
const UNLOGGED: &AsciiSet = &CONTROLS.add(b'"');

/// How far the present attempt has got. Only this says whether a request may have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    /// No server has got a byte, or the last one has shown that it has not applied the request.
    Unsent,
    Sent,
    /// The client gets an answer.
    Answering,
    /// The client has got the whole answer, which is a success, and the server is still to get a part of the body.
    Confirmed,
}

/// A request runs until this is dropped.
pub(crate) struct Request<'a> {
    pub(crate) session: &'a Session,
    pub(crate) settings: Rc<Settings>,
    pub(crate) kind: Kind,
    pub(crate) started: Instant,
    pub(super) stopwatch: Stopwatch,
    /// True if it would get the rights of the certificate of `lb`.
    pub(super) is_denied: bool,
    progress: Cell<Progress>,
    lease: RefCell<Option<Box<dyn Lease>>>,
    /// The time that it has after the reset of its target.
    last_time: RefCell<Option<Pin<Box<Sleep>>>>,
    /// True if a part of its body is unread.
    pub(crate) is_uploading: Cell<bool>,
    has_waited: Cell<bool>,
    /// `None` if requests are not logged.
    record: RefCell<Option<Box<Record>>>,
}

impl<'a> Request<'a> {
    pub(crate) fn start(
        session: &'a Session,
        method: &Method,
        target: &[u8],
        is_upgrade: bool,
    ) -> Self {
        let (settings, started) = (session.settings(), Instant::now());
        session.activity.set(Activity::Running(started));
        session.has_deadline.set(true);
        increment(&settings.state.counters.requests);
        settings.state.budget.count_request();
        let path = target::path(target);
        let record = session.thread.shared.balancer.is_logging().then(|| {
            Box::new(Record {
                addresses: session.addresses.get(),
                method: method.clone(),
                path: percent_encode(&path[..path.len().min(Record::PATH_MAX)], UNLOGGED)
                    .to_string(),
                caller: Caller::default(),
                status: None,
                error: None,
                server: None,
                repeats: 0,
                waited: Duration::ZERO,
                duration: Duration::ZERO,
            })
        });
        Self {
            session,
            kind: if is_upgrade || method == Method::CONNECT {
                Kind::Write
            } else {
                settings.paths.classify(method, path)
            },
            is_denied: settings.refuses_certificate_login && is_certificate_login(path),
            settings,
            started,
            stopwatch: Stopwatch::new(started),
            progress: Cell::new(Progress::Unsent),
            lease: RefCell::default(),
            last_time: RefCell::default(),
            is_uploading: Cell::new(false),
            has_waited: Cell::new(false),
            record: RefCell::new(record),
        }
    }

    /// Stores the logged ones of the `fields` that servers get. Without a log, it does not read them.
    pub(crate) fn log_fields<'f>(&self, fields: impl Iterator<Item = (&'f [u8], &'f [u8])>) {
        self.update_record(|it| it.caller = Caller::read(fields, &self.settings.logged_headers));
    }

    /// Gives the request a server, for the attempt after so many `repeats`.
    pub(super) fn assign(&self, lease: Box<dyn Lease>, repeats: u8) {
        let (service, target, server) = lease.target();
        self.session.open_request.set(Some(OpenRequest {
            service,
            target,
            server,
            source: None,
            started: self.started,
        }));
        self.update_record(|record| (record.server, record.repeats) = (Some(server), repeats));
        self.lease.replace(Some(lease));
    }

    /// Ends the request at its server, and returns its place there.
    pub(crate) fn take_lease(&self) -> Option<Box<dyn Lease>> {
        self.session.open_request.set(None);
        self.last_time.take();
        self.lease.take()
    }

    pub(super) fn with_lease<T>(&self, read: impl FnOnce(&dyn Lease) -> T) -> Option<T> {
        self.lease.borrow().as_deref().map(read)
    }

    /// Stores the address and port that the server sees.
    pub(super) fn set_source(&self, source: SocketAddr) {
        let (open, source) = (&self.session.open_request, Some(source));
        open.update(|it| it.map(|it| OpenRequest { source, ..it }));
    }

    /// Must be called as soon as a server can get these bytes of the request.
    pub(crate) fn count_sent(&self, bytes: usize) {
        if self.progress.get() == Progress::Unsent {
            self.progress.set(Progress::Sent);
        }
        self.with_lease(|lease| lease.count_bytes([bytes as u64, 0]));
    }

    pub(crate) fn count_received(&self, bytes: usize) {
        self.with_lease(|lease| lease.count_bytes([0, bytes as u64]));
    }

    /// Must only be called if the request is not applied, or may be applied again.
    pub(crate) fn count_as_unsent(&self) {
        self.progress.set(Progress::Unsent);
        self.session.has_deadline.set(true);
    }

    pub(super) fn may_be_applied(&self) -> bool {
        self.progress.get() != Progress::Unsent
    }

    pub(crate) fn is_answering(&self) -> bool {
        matches!(
            self.progress.get(),
            Progress::Answering | Progress::Confirmed
        )
    }

    /// Lets the upload go on even if the client closes its connection, because it has got a success.
    pub(crate) fn confirm(&self) {
        self.progress.set(Progress::Confirmed);
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.progress.get() == Progress::Confirmed
    }

    pub(crate) fn has_waited(&self) -> bool {
        self.has_waited.get()
    }

    /// Counts and measures a wait.
    pub(super) async fn wait<T>(&self, waiting: impl Future<Output = T>) -> T {
        if !self.has_waited.replace(true) {
            increment(&self.settings.state.counters.waits);
        }
        self.stopwatch.pause(waiting).await
    }

    /// Counts the answer of a server that the client gets.
    pub(crate) fn begin_answer(&self, status: StatusCode) {
        self.settings.state.counters.judge_status(status);
        self.count_answer(status);
    }

    fn count_answer(&self, status: StatusCode) {
        self.count_service_time();
        self.progress.set(Progress::Answering);
        self.session.has_deadline.set(false);
        self.settings.state.counters.count_answer(status);
        self.update_record(|record| record.status = Some(status));
    }

    /// Makes it an upgraded connection, whose client may send until its FIN.
    pub(crate) fn begin_tunnel(&self) {
        self.session.activity.set(Activity::Upgraded);
        self.is_uploading.set(true);
        self.has_waited.set(false);
    }

    /// Counts an answer of `lb` itself, and returns it.
    pub(crate) fn begin_own_answer(&self, error: OwnError) -> Explained {
        let explained = self.explain(error);
        self.take_lease();
        self.count_answer(error.status);
        self.settings.state.counters.count_own_error(error);
        self.update_record(|record| record.error = Some(error.name));
        explained
    }

    pub(crate) fn explain(&self, error: OwnError) -> Explained {
        Explained {
            error,
            may_be_applied: self.may_be_applied(),
        }
    }

    /// Is ready when the request must end, because the connections of its target were reset.
    pub(crate) fn poll_cut_off(&self, context: &mut Context<'_>) -> Poll<()> {
        let Some(time) = self.with_lease(|lease| lease.time_after_reset()).flatten() else {
            return Poll::Pending;
        };
        let mut last_time = self.last_time.borrow_mut();
        let expired = last_time
            .get_or_insert_with(|| Box::pin(sleep(time)))
            .as_mut()
            .poll(context);
        expired.map(|()| _ = self.with_lease(|lease| lease.count_cut_off()))
    }

    fn update_record(&self, update: impl FnOnce(&mut Record)) {
        if let Some(record) = self.record.borrow_mut().as_deref_mut() {
            update(record);
        }
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        // Otherwise, a server that is slower than its clients' timeout would have no times.
        if self.progress.get() == Progress::Sent {
            self.count_server_time();
        }
        if !self.is_answering() {
            self.count_service_time();
        }
        self.take_lease();
        self.session.activity.set(Activity::Idle);
        self.session.has_deadline.set(false);
        if let Some(mut record) = self.record.take() {
            record.waited = self.stopwatch.waited();
            record.duration = self.started.elapsed();
            self.session.thread.shared.balancer.log(*record);
        }
    }
}
