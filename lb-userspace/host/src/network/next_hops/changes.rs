//! Notifications about changes of neighbours, routes, addresses and links. Only notifications about
//! neighbours are parsed. After any other notification, everything is read again.

use std::io;
use std::pin::Pin;
use std::time::Duration;

use futures_util::{FutureExt as _, Stream, StreamExt as _};
use rtnetlink::packet_core::NetlinkPayload;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::proto::NetlinkProtoError;
use rtnetlink::{MulticastGroup, new_multicast_connection};
use tokio::task::JoinSet;
use tracing::warn;

use super::neighbour_table::{Neighbour, NeighbourKey, parse_entry};

/// Notifications within this time are returned together.
const BATCH_DELAY: Duration = Duration::from_millis(5);

/// What changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// A neighbour was added, changed or removed.
    Neighbour(NeighbourKey, Neighbour),
    /// Routes, rules, addresses or links have changed.
    Routing,
}

impl Change {
    /// Parses a notification. Returns `None` if it is irrelevant.
    fn parse(payload: NetlinkPayload<RouteNetlinkMessage>) -> Option<Self> {
        match payload {
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewNeighbour(message)) => {
                parse_entry(&message).map(|(key, neighbour)| Self::Neighbour(key, neighbour))
            }
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelNeighbour(message)) => {
                parse_entry(&message).map(|(key, _)| Self::Neighbour(key, Neighbour::default()))
            }
            _ => Some(Self::Routing),
        }
    }
}

/// Receives notifications on a separate netlink connection. If there are too many notifications,
/// the kernel drops messages, and on a shared connection it could drop responses to requests.
pub struct NetlinkChanges {
    /// `None` after the connection was lost.
    notifications: Option<Pin<Box<dyn Stream<Item = Option<Change>> + Send>>>,
    /// Changes that [`next`](Self::next) has received, but not returned yet. They are stored here
    /// so that they are not lost if the caller cancels that future.
    received: Vec<Change>,
    /// The task that reads from the kernel. It is aborted when the set is dropped.
    _task: JoinSet<Result<(), NetlinkProtoError>>,
}

impl NetlinkChanges {
    /// Subscribes to these groups.
    ///
    /// # Errors
    /// Netlink is not available.
    pub fn subscribe(groups: &[MulticastGroup]) -> io::Result<Self> {
        let (connection, _, notifications) = new_multicast_connection(groups)?;
        let mut task = JoinSet::new();
        task.spawn(connection);
        let changes = notifications.map(|received| match received {
            Ok((message, _)) => Change::parse(message.payload),
            Err(_) => Some(Change::Routing),
        });
        Ok(Self {
            notifications: Some(Box::pin(changes)),
            received: Vec::new(),
            _task: task,
        })
    }

    /// Waits for a change. See [`next`](Self::next).
    pub async fn wait(&mut self) {
        self.next().await;
    }

    /// Returns true if the connection was lost.
    pub(super) const fn is_disconnected(&self) -> bool {
        self.notifications.is_none()
    }

    /// Waits for changes. Changes that arrive within a short time are returned together. After the
    /// connection is lost, this returns once and then waits forever, so callers also need a timer.
    pub(super) async fn next(&mut self) -> Vec<Change> {
        let Some(notifications) = &mut self.notifications else {
            return std::future::pending().await;
        };
        if self.received.is_empty() {
            let Some(first) = notifications.next().await else {
                warn!("netlink notifications are lost, checking every second instead");
                self.notifications = None;
                return vec![Change::Routing];
            };
            self.received.extend(first);
        }
        tokio::time::sleep(BATCH_DELAY).await;
        while let Some(Some(change)) = notifications.next().now_or_never() {
            self.received.extend(change);
        }
        std::mem::take(&mut self.received)
    }
}
