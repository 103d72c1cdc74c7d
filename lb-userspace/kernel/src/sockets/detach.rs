//! Resets the steered connections when the data path is removed. They would work without it, but no
//! later agent would know them, so they would stay with a leader that has been replaced.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use lb_common::tables::socket::SocketCookie;
use lb_common::wire::addr::{Ipv4, Ipv6};

use super::diag::{find_multipath_sockets, find_sockets};
use super::{CONNECT_PROGRAMS, multipath, pinned_cookies, pinned_links};
use crate::load::OpenError;
use crate::load::bpf_link::Link;

/// A `connect()` stores its socket in the tables before sock_diag lists it, so one search is not
/// enough.
const SEARCHES: u32 = 5;
/// Time for the calls of `connect()` that are still running.
const PAUSE: Duration = Duration::from_millis(20);

/// Stops steering, and then resets the steered connections. In the opposite order, their clients
/// would connect again at once, and be steered.
///
/// # Errors
/// Connections may still be open.
pub(crate) async fn reset_steered(pins: &Path) -> anyhow::Result<()> {
    if pinned_links(pins).next().is_none() {
        return Ok(());
    }
    for pin in pinned_links(pins) {
        let name = pin.file_name().unwrap_or_default().to_string_lossy();
        if CONNECT_PROGRAMS
            .iter()
            .any(|program| name.contains(program))
        {
            // Removing the pin is not enough while the agent holds the link.
            Link::from_pin(&pin)?.detach()?;
        }
    }
    let mut open = BTreeSet::new();
    for _ in 0..SEARCHES {
        tokio::time::sleep(PAUSE).await;
        open = steered_sockets(pins)?;
        destroy(&mut open);
        if open.is_empty() {
            break;
        }
    }
    ensure!(
        open.is_empty(),
        "{} would not follow a change of the leader; restart the clients in containers",
        lb_api::count(open.len() as u64, "connection")
    );
    Ok(())
}

fn steered_sockets(pins: &Path) -> Result<BTreeSet<SocketCookie>, OpenError> {
    let mut cookies = BTreeSet::from_iter(pinned_cookies::<Ipv4>(pins)?);
    cookies.extend(pinned_cookies::<Ipv6>(pins)?);
    cookies.retain(|cookie| !cookie.is_of_proxy());
    Ok(cookies)
}

/// Closes the sockets that can be found, and removes them from `open`.
fn destroy(open: &mut BTreeSet<SocketCookie>) {
    let mut closed = Vec::new();
    // An inaccessible network namespace only matters if sockets remain.
    let _ = find_sockets(open, |_, socket| {
        socket.destroy()?;
        closed.push(socket);
        Ok(())
    });
    if let Ok(sockets) = find_multipath_sockets(&closed) {
        multipath::disconnect(&sockets);
    }
}
