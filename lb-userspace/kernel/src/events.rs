//! Reads events of the kernel program from a ring buffer.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aya::maps::{MapData, RingBuf};
use lb_common::tables::event::{Event as KernelEvent, Urgency};
use lb_common::tables::layout::read_from;
use lb_common::tables::verdict::Reason;
use lb_engine::{ClientFailure, Event};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tracing::{Level, debug, enabled, warn};

use crate::denied::LastDenial;
use crate::firewall::BlockedClients;
use crate::load::{Datapath, OpenError};
use crate::tables::canonical_socket_address;

/// Returns true if the kernel program should report events of this urgency. Ordinary events are
/// only needed for the debug log.
pub fn is_subscribed(urgency: Urgency) -> bool {
    urgency != Urgency::Ordinary || enabled!(Level::DEBUG)
}

/// What the agent has read from the ring buffer.
#[derive(Debug, Default)]
pub struct ReceivedEvents {
    /// The number of events.
    pub count: AtomicU64,
    /// The last client that `allow` or `deny` has refused.
    pub last_denial: LastDenial,
}

/// Starts a task that logs the kernel events of `datapath`, and reports failed connections to
/// `engine` and blocked ones to `blocked`. Returns what the task has read.
///
/// # Errors
/// The map EVENTS does not exist.
pub fn spawn(
    datapath: &Datapath,
    engine: mpsc::Sender<Event>,
    blocked: BlockedClients,
) -> Result<Arc<ReceivedEvents>, OpenError> {
    let ring: RingBuf<MapData> = datapath.reopen_typed_map("EVENTS")?;
    let events_received = Arc::default();
    let received = Arc::clone(&events_received);
    tokio::spawn(async move {
        if let Err(error) = read_events(ring, &engine, &blocked, &received).await {
            warn!(%error, "cannot read the events of the kernel program any more");
        }
    });
    Ok(events_received)
}

/// Prints the log of the kernel program.
///
/// # Errors
/// The kernel program was built without its feature `log`.
#[cfg(feature = "kernel-log")]
pub fn print_kernel_log(datapath: &mut Datapath) -> Result<(), aya_log::Error> {
    let logger = aya_log::EbpfLogger::init(datapath.ebpf_mut())?;
    tokio::spawn(async move {
        // SAFETY: the logger owns its file descriptor, always returns the same one, and lives as
        // long as the `AsyncFd`.
        let logger = unsafe { AsyncFd::register_with_interest(logger, Interest::READABLE) };
        let Ok(mut logger) = logger else {
            return warn!("cannot read the log of the kernel program");
        };
        while let Ok(mut ready) = logger.readable_mut().await {
            ready.get_inner_mut().flush();
            ready.clear_ready();
        }
    });
    Ok(())
}

async fn read_events(
    ring: RingBuf<MapData>,
    engine: &mpsc::Sender<Event>,
    blocked: &BlockedClients,
    received: &ReceivedEvents,
) -> io::Result<()> {
    // SAFETY: the ring buffer owns its file descriptor, always returns the same one, and lives as
    // long as the `AsyncFd`.
    let ring = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) };
    let mut ring = ring.map_err(|error| error.into_parts().1)?;
    loop {
        let mut ready = ring.readable_mut().await?;
        while let Some(record) = ready.get_inner_mut().next() {
            let Some(event) = read_from::<KernelEvent>(&record) else {
                continue;
            };
            drop(record);
            received.count.fetch_add(1, Ordering::Relaxed);
            log_event(&event);
            let failure = match Reason::from_number(event.reason) {
                Some(Reason::BackendRefused | Reason::RefusalWithheld) => ClientFailure::Refused,
                // After a retry on another server, the event names the server that was tried first.
                Some(Reason::SynUnanswered | Reason::Redispatched) => ClientFailure::Unanswered,
                Some(Reason::Firewall) => {
                    let (client, listen) = addresses(&event);
                    blocked.add(client, listen);
                    continue;
                }
                Some(Reason::Denied) => {
                    let (client, listen) = addresses(&event);
                    received.last_denial.set(client.ip(), listen);
                    continue;
                }
                _ => continue,
            };
            let id = event.target;
            if engine
                .send(Event::ClientFailed { id, failure })
                .await
                .is_err()
            {
                return Ok(());
            }
        }
        ready.clear_ready();
    }
}

/// Returns the source and the destination of an event's packet.
fn addresses(KernelEvent { key, .. }: &KernelEvent) -> (SocketAddr, SocketAddr) {
    (
        canonical_socket_address(key.source, key.source_port),
        canonical_socket_address(key.destination, key.destination_port),
    )
}

fn log_event(event: &KernelEvent) {
    let Some(reason) = Reason::from_number(event.reason) else {
        return;
    };
    let (from, to) = addresses(event);
    let (service, target) = (event.service.0, event.target.0);
    match reason.urgency() {
        Some(Urgency::Ordinary | Urgency::Queued | Urgency::Relayed) | None => {
            debug!(%from, %to, service, target, reason = reason.name(), "connection event");
        }
        Some(Urgency::Trouble | Urgency::BackendFailure) => {
            debug!(%from, %to, service, target, reason = reason.name(), "connection problem");
        }
    }
}
