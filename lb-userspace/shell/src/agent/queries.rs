//! Handles queries of the admin API and the web server in the main loop.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use lb_api::{AgentEvent, Concern, EventKind, FlowStatus, ResetResponse, Urgency};
use lb_config::LoadError;
use lb_engine::balancer::Request;
use lb_host::process::clock::current_time;
use tokio::task::spawn_blocking;

use crate::agent::config_reader::ReloadWaiter;
use crate::agent::options::{ConfigSource, ValidFile};
use crate::agent::replies::Waiter;
use crate::agent::run::{MainLoop, RunError};
use crate::operator::admin::Query;
use crate::operator::agent_view::AgentView;

/// Returns one event for the connections of `client` that an operator has reset. An event for each
/// connection could evict all other events from the history.
fn reset_event(client: IpAddr, connections: &[FlowStatus]) -> AgentEvent {
    let [connection] = connections else {
        let count = connections.len();
        let text = format!("an operator reset {count} connections from {client}");
        return AgentEvent::new(EventKind::Operator, text);
    };
    let FlowStatus {
        client,
        service,
        server_name,
        ..
    } = connection;
    let server = server_name.as_ref().map(|name| format!(", server {name}"));
    let server = server.unwrap_or_default();
    let text = format!("an operator reset the connection from {client} to {service}{server}");
    AgentEvent {
        service: Some(service.clone()),
        ..AgentEvent::new(EventKind::Operator, text)
    }
}

impl MainLoop {
    /// Answers a query. If the answer takes long, another thread or task creates it.
    ///
    /// # Errors
    /// A BPF map cannot be read or written.
    pub(crate) async fn answer_query(&mut self, query: Query) -> Result<(), RunError> {
        if matches!(query, Query::Status(_) | Query::Snapshot(_)) {
            // `lb ready` must not judge by the state of the last tick.
            self.coordinate().await?;
        }
        // Errors of `send` are ignored: the client may have disconnected.
        match query {
            Query::Status(reply) => {
                let view = self.agent_view();
                spawn_blocking(move || {
                    let mut status = view.status();
                    status.concerns = status.concerns(&view.table(), &[], &[]);
                    drop(reply.send(Ok(status)));
                });
            }
            Query::Stats(reply) => {
                let view = self.agent_view();
                spawn_blocking(move || drop(reply.send(view.stats())));
            }
            Query::Snapshot(reply) => {
                let view = self.agent_view();
                spawn_blocking(move || drop(reply.send(view.snapshot())));
            }
            Query::Flows(filter, answer) => {
                let view = self.agent_view();
                let flows = async move { view.flows(filter).await };
                tokio::spawn(async move { drop(answer.send(flows.await)) });
            }
            Query::Events(filter, answer) => {
                let history = self.history.clone();
                // Answer in a separate task, because copying up to 1000 events would delay the main
                // loop.
                tokio::spawn(async move { answer.send(Ok(history.events(&filter))) });
            }
            Query::Trace(query, answer) => {
                let (view, tracer) = (self.agent_view(), Arc::clone(&self.paths.tracer));
                spawn_blocking(move || drop(answer.send(tracer.answer(&query, &view))));
            }
            Query::Reload(reply) => self.config_reader.request(&self.options, Some(reply)),
            Query::Change(request, reply) => {
                self.request(Request::Change(request), Waiter::Change(reply))
                    .await?
            }
            Query::Pause(request, reply) => {
                self.request(Request::Pause(request), Waiter::Pause(reply))
                    .await?
            }
            Query::Resume(request, reply) => {
                self.request(Request::Resume(request), Waiter::Pause(reply))
                    .await?
            }
            Query::Reset(request, answer) => {
                let view = self.agent_view();
                let history = self.history.clone();
                tokio::spawn(async move {
                    let reset = view.reset_client(request.client).await;
                    if let Ok(connections) = &reset {
                        history.add(reset_event(request.client.ip(), connections));
                    }
                    drop(answer.send(reset.map(|connections| ResetResponse { connections })));
                });
            }
            Query::ResetServer(key, answer) => {
                let (view, history) = (self.agent_view(), self.history.clone());
                tokio::spawn(async move {
                    let reset = view.reset_server(&key).await.map(|count| {
                        let (count, (pool, server)) =
                            (lb_api::count(count as u64, "connection"), key);
                        let text = format!("an operator reset {count} of {pool}/{server}");
                        history.add(AgentEvent::new(EventKind::Operator, text));
                    });
                    drop(answer.send(reset));
                });
            }
            Query::Sessions(query, reply) => self.list_open_work(&query, reply),
            Query::Rebalance(request, reply) => self.rebalance(request, reply),
            Query::Forget(request, reply) => {
                self.request(Request::Forget(request), Waiter::Forget(reply))
                    .await?
            }
            Query::Accept(request, reply) => {
                self.request(Request::Accept(request), Waiter::Accept(reply))
                    .await?
            }
        }
        Ok(())
    }

    /// Applies the configuration file that was read for `replies`.
    pub(super) async fn reload(
        &mut self,
        file: Result<ValidFile, LoadError>,
        replies: Vec<ReloadWaiter>,
    ) -> Result<(), RunError> {
        match file {
            Ok(ValidFile { config, text, tls }) => {
                // These events may change the configuration, too, and must not get the new files.
                self.catch_up().await?;
                self.reloaded_tls = Some(tls);
                let request = Request::Reload(Box::new(config));
                self.submit(request, Waiter::Reload(replies, text)).await?;
                self.paths.reload_peers(self.engine.config());
                self.coordinate().await?;
            }
            Err(error) => {
                self.reject_reload(Waiter::Reload(replies, String::new()), error.to_string())
            }
        }
        Ok(())
    }

    async fn request(&mut self, request: Request, waiter: Waiter) -> Result<(), RunError> {
        self.catch_up().await?;
        self.submit(request, waiter).await
    }

    async fn submit(&mut self, request: Request, waiter: Waiter) -> Result<(), RunError> {
        let id = self.engine.request(request, current_time());
        self.waiters.insert(id, waiter);
        self.execute().await?;
        self.coordinate().await
    }

    /// Returns the messages about this host.
    pub(super) fn host_concerns(&self) -> Vec<Concern> {
        let mut concerns = self.paths.concerns(self.engine.config());
        if let Some(kernel) = &self.paths.kernel {
            concerns.extend(kernel.container_concerns(self.engine.config()));
        }
        concerns.extend(self.web_server.concern());
        concerns.extend(self.haproxy_socket.concern());
        concerns
    }

    /// Returns the messages about the stored state. They must not move the VIP.
    fn state_concerns(&self) -> impl Iterator<Item = Concern> {
        let unsaved = self.files.problem().map(|problem| {
            let fix = "After a reboot, lb would lack its newest terms, members and overrides. Free space there, or set a writable --state-dir.";
            (format!("The state cannot be saved in {problem}."), fix)
        });
        let unwritten = self.files.run_dir_problem().map(|problem| {
            let fix = "Free space there; lb repeats the write every second. Meanwhile, commands that add an override or a pause fail.";
            (format!("The state cannot be saved in {problem}."), fix)
        });
        let damaged = self.files.damaged().into_iter().map(|path| {
            let fix = "Check `lb state` and the overrides, then delete this file.";
            (
                format!("A damaged state file was set aside as {}.", path.display()),
                fix,
            )
        });
        unsaved
            .into_iter()
            .chain(unwritten)
            .chain(damaged)
            .map(|(what, fix)| Concern {
                urgency: Urgency::Soon,
                what,
                mend: fix.to_owned(),
                manual: "guides/clusters.md#stored-state".to_owned(),
            })
    }

    /// Returns a copy of the agent's state, which other threads can read.
    fn agent_view(&self) -> AgentView {
        let (standing, peers) = self.engine.peer_status(Instant::now()).unzip();
        let ports = self
            .engine
            .config()
            .suspicious_ports()
            .map(|problem| Concern {
                urgency: Urgency::Soon,
                what: "A port seems to be wrong:".to_owned(),
                mend: format!("{problem}."),
                manual: "reference/configuration.md#server-of-a-pool".to_owned(),
            });
        AgentView {
            agent: self.engine.agent().clone(),
            file: self.engine.file(),
            config_file: match &self.options.source {
                ConfigSource::File(path) => std::path::absolute(path).ok(),
                _ => None,
            },
            overrides: self.engine.overrides().clone(),
            held_writes: self.engine.held_writes(),
            history: self.history.clone(),
            vip_problems: self.paths.problems(self.engine.config()),
            reload_error: self.reload_error.clone(),
            uses_last_valid_file: self.uses_last_valid_file,
            pod_problems: self.engine.pod_problems().clone(),
            host_concerns: self
                .host_concerns()
                .into_iter()
                .chain(self.state_concerns())
                .chain(ports)
                .chain(self.missing_source_address())
                .collect(),
            resetting: self.paths.resetting(self.engine.agent()),
            busy_sessions: self.sessions.busy(),
            loop_delay: self.loop_delay,
            peers: peers.unwrap_or_default(),
            standing,
            tls: self.paths.tls.clone(),
            web_certificate: self.web_server.certificate(),
            resources: Arc::clone(&self.resources),
        }
    }

    /// The connections of all services use all source addresses, so these must move together.
    fn missing_source_address(&self) -> Option<Concern> {
        let config = self.engine.config();
        let own = &self.engine.network().addresses;
        let addresses = config
            .snat
            .addresses
            .iter()
            .filter(|_| config.peers.is_some());
        let (present, missing): (Vec<_>, Vec<_>) =
            addresses.partition(|address| own.contains(address));
        let (present, missing): (&&std::net::IpAddr, _) = present.first().zip(missing.first())?;
        Some(Concern {
            urgency: Urgency::Soon,
            what: format!(
                "This host has {present}, but not {missing}. Connections to the servers use both, so some can fail."
            ),
            mend: "Let keepalived move both in one vrrp_instance.".to_owned(),
            manual: "reference/peers.md#source-address".to_owned(),
        })
    }
}
