//! `lb pause` and `lb resume`. The pauses are saved in the run directory. They are not in the file
//! with the overrides, because older releases would reject that file if it contained pauses.

use std::io;
use std::path::Path;
use std::time::Duration;

use lb_api::{AgentEvent, EventKind, PauseRequest};
use lb_config::{Pauses, ServiceName};
use lb_host::process::clock::current_time;
use lb_host::process::state_file;
use tracing::{info, warn};

use crate::shell::agent::layers::ConfigLayers;
use crate::shell::agent::run::{Balancer, RunError};
use crate::shell::operator::admin::QueryError;

/// File name in the run directory.
pub(super) const FILE_NAME: &str = "pauses.json";

/// Loads the pauses of a previous agent.
pub fn load(run_dir: &Path) -> Pauses {
    let mut pauses: Pauses = state_file::load(&run_dir.join(FILE_NAME));
    pauses.anchor(current_time());
    pauses
}

/// Replaces the file, or deletes it if there are no pauses.
pub(super) fn save(run_dir: &Path, pauses: &Pauses) -> io::Result<()> {
    let path = run_dir.join(FILE_NAME);
    match pauses.is_empty() {
        true => state_file::remove(&path),
        false => state_file::save_or_overwrite(&path, pauses),
    }
}

impl Balancer {
    /// Pauses a service on this balancer. Returns its listeners.
    ///
    /// # Errors
    /// `RunError`: a BPF map cannot be read or written. `QueryError`, which is sent to the
    /// operator: the request is invalid, or the pauses cannot be saved.
    pub(crate) async fn pause(
        &mut self,
        request: PauseRequest,
    ) -> Result<Result<Vec<ServiceName>, QueryError>, RunError> {
        let PauseRequest {
            service,
            timeout_ms,
            drain,
            handover,
            ..
        } = request;
        let timeout = Duration::from_millis(timeout_ms);
        let mut layers = self.layers.clone();
        let paused = layers
            .pauses
            .pause(&layers.file, &service, timeout, drain, current_time());
        for listener in paused.iter().flatten().filter(|_| handover) {
            let addresses = self.own_addresses_of(listener);
            layers.pauses.mark_handover(listener, addresses);
        }
        if paused.is_ok()
            && let Err(error) = save(&self.options.run_dir, &layers.pauses)
        {
            let why = format!("cannot save the pause, nothing has changed: {error}");
            return Ok(Err(QueryError::Failed(why)));
        }
        let timeout = humantime::format_duration(timeout);
        let drained = if drain { ", with a drain" } else { "" };
        let purpose = if handover { ", for a handover" } else { "" };
        let text = format!("an operator paused {service} for {timeout}{drained}{purpose}");
        self.apply_pauses(layers, service, paused, text).await
    }

    /// Ends the pause of a service on this balancer. Returns the listeners that were paused.
    ///
    /// # Errors
    /// `RunError`: a BPF map cannot be read or written. `QueryError`, which is sent to the
    /// operator: the request is invalid.
    pub(crate) async fn resume(
        &mut self,
        service: ServiceName,
    ) -> Result<Result<Vec<ServiceName>, QueryError>, RunError> {
        let mut layers = self.layers.clone();
        let resumed = layers.pauses.resume(&layers.file, &service);
        if resumed.is_ok()
            && let Err(error) = save(&self.options.run_dir, &layers.pauses)
        {
            self.report_unsaved_undo(FILE_NAME, &error);
        }
        let text = format!("an operator resumed {service}");
        self.apply_pauses(layers, service, resumed, text).await
    }

    /// Deletes the stored pause of a service that has resumed. If that fails, the next agent still
    /// finds the pause, and keeps the service paused until its first checks have finished.
    pub(crate) fn delete_pause(&mut self, service: &ServiceName) {
        if self.layers.pauses.delete(service)
            && let Err(error) = save(&self.options.run_dir, &self.layers.pauses)
        {
            warn!(%error, "cannot save the pauses");
        }
    }

    /// Applies new pauses. `changed` contains the services that were paused or resumed,
    /// or the reason why the request is invalid. `text` is the message for the log and the event.
    async fn apply_pauses(
        &mut self,
        layers: ConfigLayers,
        service: ServiceName,
        changed: Result<Vec<ServiceName>, String>,
        text: String,
    ) -> Result<Result<Vec<ServiceName>, QueryError>, RunError> {
        let services = match changed {
            Ok(services) => services,
            Err(why) => return Ok(Err(QueryError::Invalid(format!("lb: {why}")))),
        };
        self.layers = layers;
        if !services.is_empty() {
            info!("{text}");
            self.history.add(AgentEvent {
                service: Some(service),
                ..AgentEvent::new(EventKind::Operator, text)
            });
            self.apply_config(self.layers.effective(current_time()))
                .await?;
        }
        Ok(Ok(services))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use lb_config::Config;

    use super::*;
    use crate::shell::fixtures::SMALLEST_CONFIG;

    /// The content of `pauses.json`, in the format of the first release that has `lb pause`.
    const STORED: &str = r#"{
  "s": {
    "since_unix_ms": 4000000000000,
    "timeout_ms": 30000,
    "drain": true
  }
}"#;

    #[test]
    fn the_next_agent_loads_saved_pauses() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        assert!(load(directory.path()).is_empty());
        fs::write(&path, STORED).unwrap();
        let mut pauses = load(directory.path());
        fs::remove_file(&path).unwrap();
        save(directory.path(), &pauses).unwrap();
        assert_eq!(load(directory.path()), pauses);
        // An older release still finds its fields.
        let saved = fs::read_to_string(&path).unwrap();
        let mut lines = STORED.lines();
        assert!(lines.all(|line| saved.contains(line)), "{saved}");
        let mut config = Config::parse(SMALLEST_CONFIG).unwrap();
        pauses.apply_to(&mut config, current_time());
        let pause = config.services["s"].pause.unwrap();
        assert!(pause.reset_at.is_some());
        pauses.resume(&config, &"s".into()).unwrap();
        save(directory.path(), &pauses).unwrap();
        assert!(!path.exists());
    }
}
