//! Executes the actions of the engine.

use std::time::Instant;

use lb_api::ReloadResponse;
use lb_engine::Action;
use lb_engine::balancer::{BalancerAction, RequestError, Response};
use lb_host::process::clock::current_time;

use crate::agent::replies::{Waiter, explain};
use crate::agent::run::{MainLoop, RunError, SETTLING_TIME};
use crate::agent::{last_valid, reports};
use crate::operator::admin::QueryError;

impl MainLoop {
    /// Executes all actions that the last input has caused.
    pub(super) async fn execute(&mut self) -> Result<(), RunError> {
        while let Some(action) = self.engine.next_action(current_time()) {
            match action {
                BalancerAction::Agent(action) => self.execute_for_agent(action).await?,
                BalancerAction::Prepare(config) => {
                    if let Err(why) = self.paths.prepare(&config).await? {
                        self.engine.reject_configuration(why);
                    }
                }
                BalancerAction::Save(file, content) => {
                    if let Err(error) = self.files.save(file, content) {
                        self.engine.handle_unsaved(file, error.to_string());
                    }
                }
                BalancerAction::Configure => self.configure().await,
                BalancerAction::FinishConfiguration => {
                    self.history.retain_pools(self.engine.config());
                    self.paths.finish_configuration(self.engine.agent())?;
                }
                BalancerAction::AbandonWaiting(service) => {
                    self.paths.abandon_waiting_packets(service)
                }
                BalancerAction::ResetProxied(address) => self.paths.reset_proxied(address),
                BalancerAction::Publish(notice) => {
                    if let Some(link) = self.paths.peers() {
                        link.publish(*notice);
                    }
                }
                BalancerAction::Answer(request, result) => {
                    if let Some(waiter) = self.waiters.remove(&request) {
                        self.answer(waiter, result);
                    }
                }
                BalancerAction::Report(report) => reports::log(report, &self.history, &self.files),
            }
        }
        Ok(())
    }

    async fn execute_for_agent(&mut self, action: Action) -> Result<(), RunError> {
        match action {
            Action::Apply(plan) => self.paths.apply(&plan, self.engine.agent()).await?,
            Action::CloseSessions(rules) => self.close_sessions(rules),
            Action::CheckNow { pool, server } => self.probes.check_now(&pool, &server),
            Action::SetCheckInterval {
                pool,
                server,
                interval,
            } => self.probes.set_interval(&pool, &server, interval),
            Action::ListMembers { pool, server } => {
                self.probes
                    .request_members(self.engine.config(), &pool, &server);
            }
            Action::ResolveHost { host } => self.resolver.look_up(host),
            Action::SetVips(vips) => self.paths.set_vips(&vips).await,
            Action::ProbePaths(probes) => self.paths.probe_paths(probes, self.engine.config())?,
            Action::Notice(notice) => self.history.record_notice(&notice),
        }
        Ok(())
    }

    /// Executes [`BalancerAction::Configure`].
    async fn configure(&mut self) {
        let stopped = self.probes.stop_removed(self.engine.config()).await;
        self.receive(None);
        self.received.retain(|event| {
            event
                .server()
                .is_none_or(|server| !stopped.contains(&server))
        });
        self.probes.start_missing(self.engine.config());
        if let Some(tls) = self.reloaded_tls.take() {
            self.paths.tls.replace(tls);
        }
        self.paths.configure(self.engine.config());
        self.size_warning.update(self.engine.config());
    }

    fn answer(&mut self, waiter: Waiter, result: Result<Response, RequestError>) {
        match (&waiter, result) {
            (Waiter::Reload(_, text), Ok(Response::Reload(reloaded))) => {
                self.finish_reload(&reloaded, text.clone());
                waiter.send(Response::Reload(reloaded));
            }
            (Waiter::Reload(..), Err(error)) => {
                let message = explain(error, &self.options.source).to_string();
                self.reject_reload(waiter, message);
            }
            (_, Ok(response)) => waiter.send(response),
            (_, Err(error)) => waiter.refuse(explain(error, "lb")),
        }
    }

    fn finish_reload(&mut self, reloaded: &ReloadResponse, text: String) {
        (self.reload_error, self.uses_last_valid_file) = (None, false);
        self.release_memory_at = Some(Instant::now() + SETTLING_TIME);
        let config = self.engine.config();
        self.pod_watches.set_services(&config.kubernetes_services());
        // This is needed even if `[web]` has not changed, because the certificate file or the token
        // file may have new content.
        self.web_server.configure(&config.web);
        self.haproxy_socket
            .configure(config.haproxy_socket.path.as_deref());
        self.renew_orders();
        reports::log_reload(reloaded, &self.history);
        last_valid::save(&self.files, &self.options, text);
    }

    pub(super) fn reject_reload(&mut self, waiter: Waiter, message: String) {
        self.reloaded_tls = None;
        self.reload_error = Some(reports::log_unused_file(
            "not reloaded",
            &message,
            &self.history,
        ));
        waiter.refuse(QueryError::Invalid(message));
    }
}
