//! Runs the probes of the path check, and after a loss, the control through the host's own stack. The
//! engine decides what the results mean (docs/design/0059).

use std::ops::RangeInclusive;
use std::sync::Arc;

use futures_util::future::join_all;
use lb_checks::probe::answers_syn;
use lb_engine::durations::PROBE_TIMEOUT;
use lb_engine::{Event, PathProbe, ProbeResult};
use lb_kernel::flows::{PathProber, ProbeAnswer};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// Sends probes in the background.
#[derive(Clone)]
pub(super) struct PathCheck {
    prober: Arc<PathProber>,
    events: mpsc::Sender<Event>,
}

impl PathCheck {
    pub(super) fn new(prober: PathProber, events: mpsc::Sender<Event>) -> Self {
        let prober = Arc::new(prober);
        Self { prober, events }
    }

    /// Sends `probes` from the source ports of clients, and reports their results as an event.
    pub(super) fn start(&self, probes: Vec<PathProbe>, ports: RangeInclusive<u16>) {
        let check = self.clone();
        tokio::spawn(async move {
            let probes: Arc<[PathProbe]> = probes.into();
            let Some(answers) = check.probe(Arc::clone(&probes), ports.clone()).await else {
                return;
            };
            let results = probes.iter().zip(answers);
            let results = results.map(|(probe, answer)| check.conclude(probe, answer, &ports));
            let results = join_all(results).await;
            let paths = probes.iter().map(|probe| probe.path);
            let results = paths.zip(results).collect();
            // This fails only if the main loop has ended.
            let _ = check.events.send(Event::PathsProbed { results }).await;
        });
    }

    /// Returns the answers, or `None` if the agent stops. The kernel program records them, so a busy
    /// agent misses none.
    async fn probe(
        &self,
        probes: Arc<[PathProbe]>,
        ports: RangeInclusive<u16>,
    ) -> Option<Vec<ProbeAnswer>> {
        let (prober, to_send) = (Arc::clone(&self.prober), Arc::clone(&probes));
        let sent = spawn_blocking(move || prober.send(&to_send, &ports));
        let sent = sent.await.ok()?;
        sleep(PROBE_TIMEOUT).await;
        let prober = Arc::clone(&self.prober);
        let answers = spawn_blocking(move || prober.finish(&probes, &sent));
        answers.await.ok()
    }

    async fn conclude(
        &self,
        probe: &PathProbe,
        answer: ProbeAnswer,
        ports: &RangeInclusive<u16>,
    ) -> ProbeResult {
        match answer {
            ProbeAnswer::Answered => {
                let take_handshakes = || self.prober.take_handshakes(&probe.targets);
                let has_served_client = probe.is_broken && take_handshakes().unwrap_or(false);
                return ProbeResult::Answered { has_served_client };
            }
            ProbeAnswer::Unknown => return ProbeResult::Inconclusive,
            ProbeAnswer::Missing => {}
        }
        if !answers_syn(probe.path.server, ports, PROBE_TIMEOUT).await {
            return ProbeResult::Inconclusive;
        }
        match self.prober.take_handshakes(&probe.targets) {
            Ok(has_served_client) => ProbeResult::Lost { has_served_client },
            Err(_) => ProbeResult::Inconclusive,
        }
    }
}
