//! Reads the kernel's lists through netlink.

use std::future::ready;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use rtnetlink::Error;
use rtnetlink::proto::NetlinkProtoError;
use tokio::time::sleep;

/// The time for the rest of an interrupted list to arrive. A socket reads one list at a time.
const RETRY_DELAY: Duration = Duration::from_millis(2);
const ATTEMPTS: usize = 500;

/// Leaves out the entries that the library cannot parse, so that one unusual link or route does not
/// hide all others.
pub fn readable<T>(
    entries: impl Stream<Item = Result<T, Error>>,
) -> impl Stream<Item = Result<T, Error>> {
    entries.filter(|entry| {
        ready(!matches!(
            entry,
            Err(Error::NetlinkProtoError(
                NetlinkProtoError::MalformedMessage { .. }
            ))
        ))
    })
}

/// Returns all readable entries. The kernel interrupts the lists of links and of addresses if they
/// change meanwhile, as when a container starts. Such a list is requested again.
///
/// # Errors
/// The request fails, or the list never stops changing.
pub async fn whole<T, S>(request: impl Fn() -> S) -> Result<Vec<T>, Error>
where
    S: Stream<Item = Result<T, Error>>,
{
    for _ in 0..ATTEMPTS {
        match readable(request()).try_collect().await {
            Err(Error::IncompleteDump) => {}
            Err(Error::NetlinkError(error)) if error.code == -libc::EBUSY => {}
            result => return result,
        }
        sleep(RETRY_DELAY).await;
    }
    Err(Error::IncompleteDump)
}
