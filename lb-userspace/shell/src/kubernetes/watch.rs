//! Lists the EndpointSlices of a Service, and then watches them, as "Efficient detection of
//! changes" in the documentation of the Kubernetes API describes.
//!
//! A watch that ends is continued from its last version. After an error, the slices are listed
//! again: the version may have expired, or may be from before a restore of etcd.

use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::time::Duration;

use lb_config::KubernetesService;
use lb_config::text::printable;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use tokio::sync::watch::Sender;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::client::{ApiAccess, Failure};
use super::slices::{List, Slices};
use super::{PodReport, PodReports};

/// Timeout of a list request, and of the start of a watch.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// After how many seconds the API ends a watch. The time is random, so that the agents of many nodes
/// do not ask together. It is below the 5 minutes after which a token must be read again.
const WATCH_SECONDS: RangeInclusive<u64> = 180..=280;

/// The delay after a failure doubles within this range.
const RETRY_DELAYS: RangeInclusive<Duration> = Duration::from_millis(500)..=Duration::from_secs(8);

/// The longest `Retry-After` that is followed.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// Minimum time between the starts of two watches, in case a proxy ends each one at once.
const WATCH_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Keeps the report for `service` up to date. Never returns.
pub(super) async fn follow(
    access: ApiAccess,
    service: KubernetesService,
    reports: Sender<PodReports>,
) {
    let mut watch = Watch {
        access,
        service,
        reports,
        delay: *RETRY_DELAYS.start(),
    };
    loop {
        let Err(failure) = watch.list_and_watch().await;
        let mut delay = watch.delay.mul_f64(0.5 + fastrand::f64() / 2.0);
        watch.delay = (watch.delay * 2).min(*RETRY_DELAYS.end());
        if let Failure::Other(reason, retry_after) = failure {
            watch.update(|report| report.problem = Some(reason));
            delay = delay.max(retry_after.min(RETRY_AFTER_MAX));
        }
        sleep(delay).await;
    }
}

struct Watch {
    access: ApiAccess,
    service: KubernetesService,
    reports: Sender<PodReports>,
    /// The delay after the next failure.
    delay: Duration,
}

impl Watch {
    async fn list_and_watch(&mut self) -> Result<Infallible, Failure> {
        // Without a version, the list is the current one, and not that of a lagging cache.
        let list = within(REQUEST_TIMEOUT, async {
            let body = self.access.request(&self.service, "").await?;
            parse::<List>(&body.read_all().await?)
        });
        let mut slices = Slices::from(list.await?);
        // An earlier problem stays until the watch works, too: it needs another permission.
        self.update(|report| report.pods = Some(slices.pods()));
        loop {
            let started = Instant::now();
            self.watch_once(&mut slices).await?;
            self.delay = *RETRY_DELAYS.start();
            sleep_until(started + WATCH_INTERVAL_MIN).await;
        }
    }

    /// Applies the events of one watch request to `slices`, until the API ends it.
    async fn watch_once(&mut self, slices: &mut Slices) -> Result<(), Failure> {
        let seconds = fastrand::u64(WATCH_SECONDS);
        let version = utf8_percent_encode(&slices.version, NON_ALPHANUMERIC);
        let parameters = format!(
            "&watch=true&allowWatchBookmarks=true&timeoutSeconds={seconds}&resourceVersion={version}"
        );
        let request = self.access.request(&self.service, &parameters);
        let mut body = within(REQUEST_TIMEOUT, request).await?;
        within(Duration::from_secs(seconds) + REQUEST_TIMEOUT, async {
            self.report(slices);
            while let Some(line) = body.read_line().await? {
                let applied = slices.apply(parse(&line)?);
                applied.map_err(|error| error.into_failure(Duration::ZERO))?;
                self.delay = *RETRY_DELAYS.start();
                self.report(slices);
            }
            Ok(())
        })
        .await
    }

    fn report(&self, slices: &Slices) {
        let service = &self.service;
        self.update(|report| {
            report.pods = Some(slices.pods());
            report.problem = slices.is_empty().then(|| {
                format!(
                    "there is no Service {service} with a selector; create it, or correct \
                     `kubernetes`"
                )
            });
        });
    }

    fn update(&self, change: impl FnOnce(&mut PodReport)) {
        self.reports.send_if_modified(|reports| {
            // The Service is missing if this task is about to be stopped.
            reports.get_mut(&self.service).is_some_and(|report| {
                let old = report.clone();
                change(report);
                *report != old
            })
        });
    }
}

async fn within<T>(
    time: Duration,
    step: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let result = timeout(time, step).await;
    result.map_err(|_| format!("the API has not answered within {time:?}"))?
}

fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(json).map_err(|error| {
        let error = error.to_string();
        format!("the answer of the API is not valid: {}", printable(&error)).into()
    })
}
