//! The web server for operators and monitoring: the API, metrics, health and readiness over HTTP,
//! and a web page.
//!
//! It runs on its own thread. Status and metrics come from
//! [snapshots](crate::operator::snapshot), of which the main loop takes at most two per
//! second, regardless of the number of clients.
//!
//! - `listener`: opens the port
//! - `port_rules`: reads its certificate and its token
//! - `access`: access control
//! - `routes`: all paths
//! - `metrics`: metrics for Prometheus
//! - `response_cache`: large responses, shared by all clients
//! - `page`, `live` and `clients`: the web page and its data
//! - `manual`: the manual

mod access;
mod clients;
mod listener;
mod live;
pub mod manual;
pub mod metrics;
mod page;
mod port_rules;
mod response_cache;
mod routes;
#[cfg(test)]
mod tests;

use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;
use std::{io, thread};

use clients::ClientCache;
use lb_api::{Concern, Urgency};
use lb_config::Web;
use lb_tls::WebCertificate;
use listener::WebListener;
use live::LivePages;
use metrics::Metrics;
use port_rules::PortRules;
pub use port_rules::check_files;
use response_cache::ResponseCache;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::operator::admin::Query;
use crate::operator::history::History;
use crate::operator::snapshot::SnapshotCache;

/// Time between two attempts to open the port.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Controls the web server's thread, which ends when this is dropped.
#[derive(Debug)]
pub struct WebServer {
    settings: watch::Sender<Web>,
    /// Why the port is not open.
    error: watch::Receiver<Option<String>>,
    /// The certificate of the open port.
    certificate: watch::Receiver<Option<WebCertificate>>,
}

/// Shared state of the routes.
#[derive(Clone, Debug)]
pub struct AppState {
    /// Status and counters of the agent.
    pub snapshots: SnapshotCache,
    /// Cached responses.
    pub responses: ResponseCache,
    /// Metrics for Prometheus.
    pub metrics: Metrics,
    /// Sends changes to the main loop.
    pub queries: mpsc::Sender<Query>,
    /// The last events.
    pub history: History,
    live: LivePages,
    clients: ClientCache,
}

impl WebServer {
    /// Starts the thread. The port is opened by [`configure`](Self::configure).
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(queries: mpsc::Sender<Query>, history: History) -> io::Result<Self> {
        let closed = Web {
            listen: None,
            ..Web::default()
        };
        let (settings, settings_receiver) = watch::channel(closed);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let state = AppState::new(queries, history);
        let (error_sender, error) = watch::channel(None);
        let (certificate_sender, certificate) = watch::channel(None);
        let thread = thread::Builder::new().name("web".to_owned());
        thread.spawn(move || {
            runtime.spawn(state.update_page_state(settings_receiver.clone()));
            runtime.block_on(serve(
                settings_receiver,
                state,
                error_sender,
                certificate_sender,
            ));
            runtime.shutdown_background();
        })?;
        Ok(Self {
            settings,
            error,
            certificate,
        })
    }

    /// Returns the certificate, if the port is open and has one.
    pub fn certificate(&self) -> Option<WebCertificate> {
        self.certificate.borrow().clone()
    }

    /// Returns a message if the port cannot be opened. The message is not urgent: clients are
    /// served, so the VIPs must not move to another balancer.
    pub fn concern(&self) -> Option<Concern> {
        self.error.borrow().as_ref().map(|error| Concern {
            urgency: Urgency::Soon,
            what: format!("The port for metrics and the web page is not open: {error}."),
            mend: match is_final(&self.settings.borrow(), error) {
                true => "`lb reload` tries again.".to_owned(),
                false => "lb tries again every second.".to_owned(),
            },
            manual: "reference/configuration.md#web-metrics-health-and-api".to_owned(),
        })
    }

    /// Applies new settings, and reads the certificate and token files again. The port and its
    /// connections stay open, unless the address changes, or TLS is enabled or disabled.
    pub fn configure(&self, web: &Web) {
        self.settings.send_replace(web.clone());
    }
}

impl AppState {
    /// Creates the state for the agent at the other end of `queries`.
    fn new(queries: mpsc::Sender<Query>, history: History) -> Self {
        Self {
            snapshots: SnapshotCache::new(queries.clone()),
            responses: ResponseCache::default(),
            metrics: Metrics::default(),
            queries,
            history,
            live: LivePages::default(),
            clients: ClientCache::default(),
        }
    }

    /// Returns a future that updates the state of the web page until it is dropped.
    fn update_page_state(&self, web: watch::Receiver<Web>) -> impl Future<Output = ()> + use<> {
        let Self {
            snapshots, history, ..
        } = self.clone();
        self.live.clone().run(snapshots, history, web)
    }
}

async fn serve(
    mut settings: watch::Receiver<Web>,
    state: AppState,
    error: watch::Sender<Option<String>>,
    certificate: watch::Sender<Option<WebCertificate>>,
) {
    // The sender is dropped at the end of the agent.
    while settings.has_changed().is_ok() {
        error.send_replace(None);
        certificate.send_replace(None);
        let web = settings.borrow_and_update().clone();
        let listener = tokio::select! {
            listener = open(&web, &error) => listener,
            _ = settings.changed() => continue,
        };
        let rules = listener.rules.clone();
        let routes = routes::router(state.clone(), rules.subscribe());
        let mut latest = rules.subscribe();
        let publish_certificate = async {
            loop {
                certificate.send_replace(latest.borrow_and_update().tls.clone());
                if latest.changed().await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            () = listener.serve(routes) => {}
            () = publish_certificate => {}
            () = apply_reloads(web, &mut settings, &rules, &state.live) => {}
        }
    }
}

/// Replaces the `rules` of the open port after each reload. Returns if the port has to be closed.
async fn apply_reloads(
    mut current: Web,
    settings: &mut watch::Receiver<Web>,
    rules: &watch::Sender<PortRules>,
    pages: &LivePages,
) {
    while settings.changed().await.is_ok() {
        let web = settings.borrow_and_update().clone();
        let is_same_port = web.listen == current.listen
            && web.certificate.is_some() == current.certificate.is_some();
        let Some(address) = web.listen.filter(|_| is_same_port) else {
            return;
        };
        match PortRules::read(&web, address).await {
            Ok(new) => {
                let has_new_token = new.token != rules.borrow().token;
                rules.send_replace(new);
                // The updates of a page are one endless response, which the old rules have admitted.
                if has_new_token || web != current {
                    pages.disconnect_all();
                }
                warn_if_public(&web, address);
                current = web;
            }
            // The file has changed since the reload has checked it.
            Err(error) if web == current => {
                warn!("the web port still uses the previous certificate and token: {error}");
            }
            // The old rules may admit more clients than the new ones.
            Err(_) => return,
        }
    }
}

/// Returns true if another program has the default port. That is often HAProxy, which could not start
/// again if `lb` took the port during its restart.
fn is_final(web: &Web, error: &str) -> bool {
    web.listen == Some(Web::LISTEN) && error == listener::IN_USE
}

/// Opens the port. Retries after an error: the agent has to keep working without the web server.
async fn open(web: &Web, last_error: &watch::Sender<Option<String>>) -> WebListener {
    let Some(address) = web.listen else {
        return pending().await;
    };
    let listener = loop {
        match WebListener::open(web, address).await {
            Ok(listener) => break listener,
            Err(error) => {
                if last_error.send_replace(Some(error.clone())).as_ref() != Some(&error) {
                    warn!(%address, "cannot open the port for metrics and the web page: {error}");
                }
                if is_final(web, &error) {
                    return pending().await;
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
    };
    last_error.send_replace(None);
    let scheme = if web.certificate.is_some() {
        "https"
    } else {
        "http"
    };
    info!("metrics and the API are at {scheme}://{address}/");
    warn_if_public(web, address);
    listener
}

fn warn_if_public(web: &Web, address: SocketAddr) {
    if !address.ip().is_loopback() && web.token_file.is_none() {
        warn!(
            %address,
            "everyone with access to this port can read the status of lb: set token_file in [web]"
        );
    }
}
