//! The pods of Kubernetes Services, which are the servers of pools with the key `kubernetes`.
//!
//! The last known pods are saved in the run directory, so that an agent can start without the API.

use std::collections::BTreeMap;
use std::path::Path;

use lb_config::{Config, KnownPods, PoolName, ServerName};
use lb_engine::{Notice, ProblemSource};
use lb_host::process::state_file;
use tracing::warn;

use crate::shell::agent::overrides;
use crate::shell::agent::run::{Balancer, RunError};
use crate::shell::kubernetes::Reports;

pub(super) const FILE_NAME: &str = "pods.json";

/// Why the pods of a pool are unknown or cannot be used.
pub(super) type PodProblems = BTreeMap<PoolName, String>;

/// Returns the reported pods, or those that a previous agent saved if the API has not answered.
pub(super) fn load(run_dir: &Path, reports: &Reports) -> KnownPods {
    let saved = state_file::load(&run_dir.join(FILE_NAME));
    let pods = update(&saved, reports);
    if pods != saved {
        save(run_dir, &pods);
    }
    pods
}

/// Saves the pods for the next agent, or deletes the file if there are none. An error is only logged.
pub(super) fn save(run_dir: &Path, pods: &KnownPods) {
    let path = run_dir.join(FILE_NAME);
    let result = match pods.is_empty() {
        true => state_file::remove(&path),
        false => state_file::save(&path, pods),
    };
    if let Err(error) = result {
        warn!(path = %path.display(), %error, "cannot save the pods");
    }
}

/// Returns the pods of the watched Services. Those in `old` stay if there is no answer.
fn update(old: &KnownPods, reports: &Reports) -> KnownPods {
    let services = reports.iter().filter_map(|(service, report)| {
        let service = service.to_string();
        let pods = report.pods.as_ref().or(old.get(&service))?;
        Some((service, pods.clone()))
    });
    services.collect()
}

fn server_names(config: &Config) -> BTreeMap<PoolName, Vec<ServerName>> {
    let pools = config
        .pools
        .values()
        .filter(|pool| pool.kubernetes.is_some());
    let names = pools.map(|pool| {
        let names = pool.servers.iter().map(|server| server.name.clone());
        (pool.name.clone(), names.collect())
    });
    names.collect()
}

impl Balancer {
    /// Applies the last reports about pods.
    ///
    /// # Errors
    /// A BPF map cannot be read or written.
    pub(super) async fn apply_pods(&mut self) -> Result<(), RunError> {
        let reports = self.pod_watches.reports();
        let pods = update(&self.layers.pods, &reports);
        if pods == self.layers.pods {
            self.report_pod_problems(&reports, &pods, None);
            return Ok(());
        }
        let mut layers = self.layers.clone();
        layers.pods = pods;
        let dropped = layers.overrides.remove_invalid(&layers.without_overrides());
        let config = self.effective_config(&layers);
        self.report_pod_problems(&reports, &layers.pods, config.as_ref().err());
        let Ok(config) = config else { return Ok(()) };
        overrides::log_dropped(dropped);
        let old_names = server_names(&self.config);
        for (pool, members) in server_names(&config) {
            if old_names.get(&pool) != Some(&members) {
                self.history
                    .record_notice(&Notice::Members { pool, members });
            }
        }
        save(&self.options.run_dir, &layers.pods);
        self.set_layers(layers);
        self.apply_config(config).await
    }

    /// Stores the problem of each pool, and records the changes. `blocked` is the reason why `pods`
    /// cannot be applied.
    fn report_pod_problems(
        &mut self,
        reports: &Reports,
        pods: &KnownPods,
        blocked: Option<&String>,
    ) {
        let (file, mut problems) = (&self.layers.file, PodProblems::new());
        for pool in file.pools.values() {
            let service = pool
                .kubernetes
                .as_ref()
                .map(|kubernetes| &kubernetes.service);
            let Some(report) = service.and_then(|service| reports.get(service)) else {
                continue;
            };
            let problem = (report.problem.clone())
                .or_else(|| file.servers_for_pods(pool, pods).err())
                .or_else(|| blocked.cloned());
            problems.extend(problem.clone().map(|text| (pool.name.clone(), text)));
            if problem.as_ref() != self.pod_problems.get(&pool.name) {
                let source = ProblemSource::MemberList(pool.name.clone());
                self.history
                    .record_notice(&Notice::Problem { source, problem });
            }
        }
        self.pod_problems = problems;
    }
}
