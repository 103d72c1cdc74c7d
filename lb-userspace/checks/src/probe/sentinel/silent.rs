//! Asks the Sentinels that have stopped publishing on a server.
//!
//! They announce the successor of a primary that they have lost only on the other servers. If those reject
//! the login of the checks, nothing else shows the failover.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use lb_engine::{SentinelLeader, WatchReport};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::SentinelWatch;
use crate::probe::connect::{Purpose, connect};
use crate::probe::database::redis::{SentinelAnswer, ask_sentinel};
use crate::probe::watch::ReportSender;

/// A Sentinel publishes every two seconds.
const SILENCE: Duration = Duration::from_secs(3);
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// A Sentinel that accepts no connection for this time has been removed, or is behind a firewall.
const MEMORY: Duration = Duration::from_mins(5);
/// Each client of the server can publish such a message.
const SENTINELS_MAX: usize = 16;

/// The Sentinels that have published on a server, by their IDs.
#[derive(Default)]
pub(super) struct Publishers(Mutex<BTreeMap<String, Publisher>>);

/// The last message of a Sentinel.
#[derive(Clone)]
struct Publisher {
    host: String,
    port: u16,
    primary: String,
    epoch: u64,
    published_at: Instant,
    /// When it has last published, or accepted a connection.
    seen_at: Instant,
}

impl Publishers {
    /// Stores the sender of a message about the pool's primary in this `epoch`.
    pub(super) fn add(&self, message: &[u8], epoch: u64) {
        let text = String::from_utf8_lossy(message);
        let fields = Vec::from_iter(text.split(','));
        let (mut all, now) = (self.0.lock(), Instant::now());
        if let [host, port, id, _, primary, ..] = fields[..]
            && let Ok(port) = port.parse()
            && (all.len() < SENTINELS_MAX || all.contains_key(id))
        {
            let publisher = Publisher {
                host: host.to_owned(),
                port,
                primary: primary.to_owned(),
                epoch,
                published_at: now,
                seen_at: now,
            };
            all.insert(id.to_owned(), publisher);
        }
    }

    fn find_silent(&self) -> Vec<(String, Publisher)> {
        let mut all = self.0.lock();
        all.retain(|_, it| it.seen_at.elapsed() < MEMORY);
        let silent = all
            .iter()
            .filter(|(_, it)| it.published_at.elapsed() > SILENCE);
        silent.map(|(id, it)| (id.clone(), it.clone())).collect()
    }
}

impl SentinelWatch {
    /// Reports what the silent Sentinels say, until the receiver of the events is dropped.
    pub(super) async fn ask_silent(&self, report_sender: &ReportSender) {
        loop {
            sleep(ASK_INTERVAL).await;
            let silent = self.publishers.find_silent();
            let questions = (silent.iter()).map(|(id, it)| timeout(self.timeout, self.ask(id, it)));
            for report in join_all(questions).await.into_iter().flatten().flatten() {
                if !report_sender.send(report).await {
                    return;
                }
            }
        }
    }

    /// Returns `None` if the Sentinel is gone, or has no news.
    async fn ask(&self, id: &str, sentinel: &Publisher) -> Option<WatchReport> {
        let address = self
            .find_address(&sentinel.host, sentinel.port)
            .await
            .ok()?;
        let stream = connect(address, self.peer.ports, Purpose::Request, None)
            .await
            .ok()?;
        self.publishers.0.lock().get_mut(id)?.seen_at = Instant::now();
        // If the servers must prove their identity, an answer in plain text must not move the writes.
        let answer = match self.uses_tls {
            true => SentinelAnswer::Withheld,
            false => ask_sentinel(stream, id, &sentinel.primary).await,
        };
        match answer {
            SentinelAnswer::Primary(host, port, term) if term > sentinel.epoch => {
                Some(WatchReport::SentinelLeader(SentinelLeader {
                    name: self.peer.excerpt(&sentinel.primary),
                    address: self.find_address(&host, port).await.ok()?,
                    term,
                }))
            }
            SentinelAnswer::Primary(..) => None,
            SentinelAnswer::Withheld => Some(WatchReport::SentinelWithholds),
            SentinelAnswer::Unrelated => {
                self.publishers.0.lock().remove(id);
                None
            }
        }
    }
}
