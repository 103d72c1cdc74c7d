//! Follows the pods of Kubernetes Services, with one task for each Service.
//!
//! `watch` lists and watches the EndpointSlices (`slices`) with the requests of `client`.

mod client;
mod slices;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use client::{ApiAccess, SERVICE_ACCOUNT_DIR};
use lb_config::KubernetesService;
use lb_engine::layers::{PodReport, PodReports};
use tokio::sync::watch::{Receiver, Sender, channel};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

/// How long the start of the agent waits for the first answers.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The running watches. They end when this value is dropped.
#[derive(Debug)]
pub struct PodWatches {
    access: ApiAccess,
    tasks: JoinSet<()>,
    running: BTreeMap<KubernetesService, AbortHandle>,
    /// Only the last reports are kept, so a burst of changes causes few reloads.
    sender: Sender<PodReports>,
    receiver: Receiver<PodReports>,
}

impl PodWatches {
    /// Starts to watch `services`, and waits a short time for the first report of each.
    pub async fn start(access: ApiAccess, services: &BTreeSet<&KubernetesService>) -> Self {
        let (sender, receiver) = channel(PodReports::new());
        let mut watches = Self {
            access,
            tasks: JoinSet::new(),
            running: BTreeMap::new(),
            sender,
            receiver,
        };
        watches.set_services(services);
        let is_answered =
            |reports: &PodReports| reports.values().all(|one| *one != PodReport::default());
        // Without an answer, the agent starts with the saved pods.
        drop(timeout(FIRST_ANSWER_TIMEOUT, watches.receiver.wait_for(is_answered)).await);
        watches
    }

    /// Starts and stops watches, so that exactly `services` are watched. Causes a new report.
    pub fn set_services(&mut self, services: &BTreeSet<&KubernetesService>) {
        let unused = self
            .running
            .extract_if(.., |service, _| !services.contains(service));
        unused.for_each(|(_, task)| task.abort());
        while self.tasks.try_join_next().is_some() {}
        self.sender.send_modify(|reports| {
            reports.retain(|service, _| services.contains(service));
            for &service in services {
                reports.entry(service.clone()).or_default();
            }
        });
        for &service in services {
            self.running.entry(service.clone()).or_insert_with(|| {
                let (access, reports) = (self.access.clone(), self.sender.clone());
                self.tasks
                    .spawn(watch::follow(access, service.clone(), reports))
            });
        }
    }

    /// Returns the last reports.
    pub fn reports(&self) -> PodReports {
        self.receiver.borrow().clone()
    }

    /// Waits until a report has changed.
    pub async fn changed(&mut self) {
        // This cannot fail, because `self` has a sender.
        let _ = self.receiver.changed().await;
    }
}
