//! Starts the agent with its configuration file, or else with the last valid file.

use std::path::Path;

use lb_checks::credentials;
use lb_config::Config;
use lb_host::process::clock::current_time;
use lb_host::process::log::with_causes;
use lb_kernel::load::Datapath;
use tokio::sync::mpsc;
use tracing::error;

use crate::shell::agent::host_network::HostNetwork;
use crate::shell::agent::layers::ConfigLayers;
use crate::shell::agent::options::{RunOptions, ValidFile};
use crate::shell::agent::run::{Balancer, RunError};
use crate::shell::agent::{data_paths, last_valid};
use crate::shell::kubernetes::{PodWatches, Reports};
use crate::shell::operator::admin::{self, Query, Socket};
use crate::shell::operator::haproxy_socket;
use crate::shell::operator::snapshot::SnapshotCache;

/// Returns the running agent, and the receiver for its queries.
///
/// # Errors
/// Why the agent cannot start with its configuration file.
pub(super) async fn start(
    options: &RunOptions,
) -> Result<(Balancer, mpsc::Receiver<Query>), RunError> {
    let fallback = last_valid::find(options).await;
    // Missing files for health checks are only logged. The agent starts without them.
    let file = match options.load(|_| Vec::new()) {
        Err(cause) if fallback.is_none() => return Err(cause.into()),
        file => file,
    };
    let (queries, query_receiver) = admin::query_channel();
    let mut sockets = Some(Sockets::bind(&options.run_dir)?);
    let mut start_with = async |file: ValidFile| {
        let services = file.config.kubernetes_services();
        let pod_watches = PodWatches::start(options.kubernetes.clone(), &services).await;
        let (layers, datapath) = attach(file.config, options, &pod_watches.reports()).await?;
        if let Some(sockets) = sockets.take() {
            sockets.serve(&queries);
        }
        let rollback = datapath.as_ref().map(Datapath::rollback);
        let (own_options, queries) = (options.clone(), queries.clone());
        let started = Balancer::start(layers, own_options, datapath, pod_watches, queries).await;
        match (&started, rollback) {
            (Ok(_), _) => last_valid::save(options, &file.text),
            (Err(_), Some(rollback)) => rollback.run().await,
            (Err(_), None) => {}
        }
        started
    };
    let fallback = fallback.filter(|copy| !file.as_ref().is_ok_and(|file| file.text == copy.text));
    let started = match file {
        Ok(file) => start_with(file).await,
        Err(cause) => Err(cause.into()),
    };
    let balancer = match (started, fallback) {
        (Err(cause), Some(copy)) => {
            let Ok(mut balancer) = start_with(copy).await else {
                return Err(cause);
            };
            balancer.report_last_valid_file(&match cause {
                RunError::Config(error) => error.to_string(),
                cause => with_causes(&cause),
            });
            balancer
        }
        (started, _) => started?,
    };
    Ok((balancer, query_receiver))
}

/// Loads the saved state, and attaches the kernel program if the configuration needs it.
async fn attach(
    file: Config,
    options: &RunOptions,
    pods: &Reports,
) -> Result<(ConfigLayers, Option<Datapath>), RunError> {
    for (_, fault) in credentials::check_files(&file) {
        error!("servers cannot be checked because of a missing or invalid file: {fault}");
    }
    let mut layers = ConfigLayers::load(file, options, pods).await;
    layers.network = HostNetwork::read(&layers.without_overrides(), &options.bpffs).await?;
    let config = layers.effective(current_time());
    config.check_wildcard_loops().map_err(RunError::Loop)?;
    layers.network.warn_about_omitted_addresses(&config);
    let datapath = data_paths::attach(&config, &options.bpffs).await?;
    Ok((layers, datapath))
}

/// The sockets in the run directory. Binding them fails if another agent uses the directory.
struct Sockets {
    admin: Socket,
    haproxy: Socket,
}

impl Sockets {
    fn bind(run_dir: &Path) -> Result<Self, RunError> {
        Ok(Self {
            admin: Socket::bind(&run_dir.join(admin::SOCKET_NAME))?,
            haproxy: Socket::bind(&run_dir.join(haproxy_socket::SOCKET_NAME))?,
        })
    }

    fn serve(self, queries: &mpsc::Sender<Query>) {
        tokio::spawn(admin::serve(self.admin, queries.clone()));
        let snapshots = SnapshotCache::new(queries.clone());
        tokio::spawn(haproxy_socket::serve(self.haproxy, snapshots));
    }
}
