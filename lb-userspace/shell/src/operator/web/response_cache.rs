//! Cached responses that are created from the latest snapshot. All clients share them.
//!
//! With many servers, a response is large. Slow clients keep old responses in memory, so the number
//! of responses in memory is limited.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use axum::body::Bytes;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use crate::operator::admin::QueryError;
use crate::operator::admin::routes::ApiError;
use crate::operator::snapshot::{Snapshot, SnapshotCache};

/// Maximum number of responses in memory, including old ones that are still being sent.
const MAX_TEXTS_IN_USE: usize = 16;

/// The latest responses, with their snapshot.
#[derive(Debug, Default)]
struct CachedTexts {
    latest: HashMap<&'static str, (Snapshot, Arc<String>)>,
    in_use: Vec<Weak<String>>,
}

/// The cached responses. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct ResponseCache(Arc<Mutex<CachedTexts>>);

/// A text that can be sent to several clients without copying it.
struct SharedText(Arc<String>);

impl AsRef<[u8]> for SharedText {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl ResponseCache {
    /// Returns the response `kind` for the latest snapshot. `write` creates it if it is not cached.
    ///
    /// # Errors
    /// There is no snapshot, or too many old responses are still being sent.
    pub async fn latest(
        &self,
        snapshots: &SnapshotCache,
        kind: &'static str,
        write: impl FnOnce(&Snapshot) -> String + Send + 'static,
    ) -> Result<Bytes, ApiError> {
        let mut cache = self.0.lock().await;
        let snapshot = snapshots.latest().await?;
        if let Some((cached_snapshot, text)) = cache.latest.get(kind)
            && Arc::ptr_eq(&cached_snapshot.status, &snapshot.status)
        {
            return Ok(Bytes::from_owner(SharedText(Arc::clone(text))));
        }
        cache.latest.remove(kind);
        cache.in_use.retain(|text| text.strong_count() > 0);
        if cache.in_use.len() >= MAX_TEXTS_IN_USE {
            let reason = "too many clients are still receiving older responses; try again";
            return Err(QueryError::Unavailable(reason.to_owned()).into());
        }
        let source = snapshot.clone();
        let text = spawn_blocking(move || write(&source)).await;
        let stopping = |_| QueryError::Unavailable("the agent is stopping".to_owned());
        let text = Arc::new(text.map_err(stopping)?);
        cache.in_use.push(Arc::downgrade(&text));
        cache.latest.insert(kind, (snapshot, Arc::clone(&text)));
        Ok(Bytes::from_owner(SharedText(text)))
    }
}
