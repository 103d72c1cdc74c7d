//! `GET /live`: updates for the web page as server-sent events, about every second and immediately
//! after an event. `GET /history`: the load of the last day.
//!
//! A "page" is the web page in one browser tab. One task creates the page state for all pages. Each
//! page gets the changes since its last update, so a slow page skips updates without delaying other
//! pages. If no page is open, the task only records the load from time to time, so that the charts
//! have data when a page is opened.

mod load_history;
mod page_state;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::response::sse::{Event, Sse};
use axum::routing::get;
use futures_util::stream::{self, Stream, StreamExt as _};
use lb_config::Web;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::debug;

pub(super) use self::page_state::to_json;
use self::page_state::{PageState, PageStateBuilder};
use super::AppState;
use crate::operator::admin::QueryError;
use crate::operator::admin::routes::ApiError;
use crate::operator::history::History;
use crate::operator::snapshot::SnapshotCache;

/// Maximum number of open pages.
const PAGES_MAX: usize = 64;
/// Time between two updates without events.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two measurements if no page is open.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Events within this time are sent together.
const EVENT_DELAY: Duration = Duration::from_millis(100);
/// Pause after an update, as a multiple of the time that the update took. With thousands of
/// servers, an update needs a lot of CPU time.
const PAUSE_FACTOR: u32 = 10;
/// Upper limit for the pause that results from [`PAUSE_FACTOR`]. After five seconds without an
/// update, a page reports that the connection is lost.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// Replaces [`PAUSE_FACTOR`] after an event.
const EVENT_PAUSE_FACTOR: u32 = 2;
/// Replaces [`PAUSE_MAX`] after an event.
const EVENT_PAUSE_MAX: Duration = Duration::from_millis(500);

/// The latest page state. All pages share it.
#[derive(Clone, Debug, Default)]
pub(super) struct LivePages(Arc<Shared>);

/// Receives the page states for one page.
type Receiver = watch::Receiver<Option<Arc<PageState>>>;

#[derive(Debug, Default)]
struct Shared {
    /// `None` while no page is open.
    latest: watch::Sender<Option<Arc<PageState>>>,
    page_opened: Notify,
    disconnected: Arc<Notify>,
}

/// Returns the routes for the page's data.
pub(super) fn routes() -> Router<AppState> {
    Router::new()
        .route("/live", get(live))
        .route("/history", get(history))
}

/// Returns the average load of each minute, or an empty list if no page is open.
async fn history(State(app): State<AppState>) -> impl IntoResponse {
    let state = app.live.0.latest.borrow().clone();
    let minutes = state.map_or_else(|| "[]".to_owned(), |state| state.minutes.to_json());
    ([(header::CONTENT_TYPE, "application/json")], minutes)
}

async fn live(
    State(app): State<AppState>,
) -> Result<Sse<impl Stream<Item = Result<Event, Infallible>>>, ApiError> {
    let full = || {
        let reason = format!("the limit of {PAGES_MAX} open pages is reached: close some");
        ApiError(StatusCode::SERVICE_UNAVAILABLE, reason)
    };
    let latest = app.live.subscribe().ok_or_else(full)?;
    let events = stream::unfold((latest, None), |(mut latest, last_sent)| async move {
        let state = next_state(&mut latest).await?;
        // A slow page gets all changes since its last update.
        let changes = state.changes_since(last_sent.as_deref());
        Some((Ok(Event::default().data(changes)), (latest, Some(state))))
    });
    let disconnected = Arc::clone(&app.live.0.disconnected).notified_owned();
    Ok(Sse::new(events.take_until(disconnected)))
}

/// Waits for the next page state.
async fn next_state(latest: &mut Receiver) -> Option<Arc<PageState>> {
    loop {
        latest.changed().await.ok()?;
        if let Some(state) = latest.borrow_and_update().clone() {
            return Some(state);
        }
    }
}

impl LivePages {
    /// Returns the receiver for a new page, or `None` if too many are open.
    fn subscribe(&self) -> Option<Receiver> {
        // Each open page has a receiver.
        if self.0.latest.receiver_count() >= PAGES_MAX {
            return None;
        }
        let mut latest = self.0.latest.subscribe();
        // A new page gets the current state at once.
        latest.mark_changed();
        self.0.page_opened.notify_one();
        Some(latest)
    }

    /// Ends the updates of all open pages, which then connect again.
    pub(super) fn disconnect_all(&self) {
        self.0.disconnected.notify_waiters();
    }

    /// Updates the page state until the web server ends.
    pub(super) async fn run(
        self,
        snapshots: SnapshotCache,
        history: History,
        mut web: watch::Receiver<Web>,
    ) {
        let Shared {
            latest,
            page_opened,
            ..
        } = &*self.0;
        let mut latest_event = history.subscribe();
        let mut builder = PageStateBuilder::default();
        // Wait while the port is closed, because no page can be open then.
        while web.wait_for(|web| web.listen.is_some()).await.is_ok() {
            let has_pages = latest.receiver_count() > 0;
            let started = Instant::now();
            // Events from here on belong to the next update.
            latest_event.mark_unchanged();
            let update = match has_pages {
                true => build_page_state(&mut builder, &snapshots, &history, &web).await,
                false => snapshots.stats().await.map(|stats| {
                    builder.record_load(started, stats);
                    None
                }),
            };
            match update {
                Ok(page_state) => drop(latest.send_replace(page_state)),
                // The page notices that there are no updates.
                Err(refusal) => debug!(%refusal, "cannot update the page"),
            }
            let took = started.elapsed();
            let interval = if has_pages {
                UPDATE_INTERVAL
            } else {
                IDLE_INTERVAL
            };
            tokio::select! {
                () = sleep(interval.max(PAUSE_MAX.min(took * PAUSE_FACTOR))) => {}
                Ok(()) = latest_event.changed(), if has_pages => {
                    let pause = EVENT_PAUSE_MAX.min(took * EVENT_PAUSE_FACTOR);
                    sleep(EVENT_DELAY.max(pause)).await;
                }
                // Wait briefly after a page is opened, because rates that are measured over a
                // shorter time would be inaccurate.
                () = page_opened.notified(), if !has_pages => sleep(EVENT_DELAY).await,
            }
        }
    }
}

/// Creates the page state for the current state of the agent.
async fn build_page_state(
    builder: &mut PageStateBuilder,
    snapshots: &SnapshotCache,
    history: &History,
    web: &watch::Receiver<Web>,
) -> Result<Option<Arc<PageState>>, QueryError> {
    let now = Instant::now();
    let snapshot = snapshots.newer_than(now).await?;
    let may_change = web.borrow().token_file.is_some();
    let (mut moved_builder, history) = (std::mem::take(builder), history.clone());
    let task = spawn_blocking(move || {
        let page_state = moved_builder.build(now, &snapshot, &history, may_change);
        (moved_builder, page_state)
    });
    let stopping = |_| QueryError::Unavailable("the agent is stopping".to_owned());
    let (returned, page_state) = task.await.map_err(stopping)?;
    *builder = returned;
    Ok(Some(Arc::new(page_state)))
}
