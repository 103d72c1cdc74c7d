//! Executes `lb rebalance`.

use std::collections::BTreeMap;
use std::time::Duration;

use lb_api::{AgentEvent, EventKind, RebalanceRequest, RebalanceResponse, RebalancedServer, count};
use lb_common::tables::target::TargetId;
use lb_engine::agent::rebalance_plan::RebalanceStep;
use lb_kernel::quiet::QuietOrders;
use tokio::time::{Instant, sleep};

use crate::agent::run::MainLoop;
use crate::operator::admin::{QueryError, Reply};

/// Connections that are not idle within this time stay open. The API needs an answer within 30 s.
const TIME_LIMIT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl MainLoop {
    /// Starts to close connections. Another task answers when that has ended.
    pub(super) fn rebalance(&mut self, request: RebalanceRequest, reply: Reply<RebalanceResponse>) {
        let (mut steps, orders) = match self.start_rebalance(&request) {
            Ok(started) => started,
            Err(error) => return drop(reply.send(Err(error))),
        };
        let (history, agent) = (self.history.clone(), self.engine.agent());
        let unasked = steps
            .iter()
            .find(|step| step.rule.is_none() && step.counts.to_close > 0);
        let unasked = unasked.and_then(|step| agent.unasked_sessions(step.target).problem);
        tokio::spawn(async move {
            let end = Instant::now() + TIME_LIMIT;
            while orders.values().any(|order| order.remaining() > 0)
                && Instant::now() < end
                && !reply.is_closed()
            {
                sleep(POLL_INTERVAL).await;
            }
            for RebalanceStep { target, counts, .. } in &mut steps {
                counts.closed = orders
                    .get(target)
                    .map_or(0, |order| counts.to_close - order.cancel());
            }
            let closed = steps.iter().map(|step| step.counts.closed).sum();
            if closed > 0 {
                let (service, closed) = (request.service, count(closed, "connection"));
                let text = format!("an operator closed {closed} to rebalance {service}");
                history.add(AgentEvent {
                    service: Some(service),
                    ..AgentEvent::new(EventKind::Operator, text)
                });
            }
            let failed = || {
                orders
                    .values()
                    .find_map(|order| order.busy_sessions().problem)
            };
            let (servers, problem) = (sum_by_server(steps), unasked.or_else(failed));
            drop(reply.send(Ok(RebalanceResponse { servers, problem })));
        });
    }

    fn start_rebalance(
        &mut self,
        request: &RebalanceRequest,
    ) -> Result<(Vec<RebalanceStep>, QuietOrders), QueryError> {
        let agent = self.engine.agent();
        let last = agent.installed().targets.keys().next_back();
        let open = (self.paths.reader).open_connections(last.copied().unwrap_or(TargetId::NONE));
        let open =
            open.map_err(|error| QueryError::Failed(format!("cannot read the counters: {error}")))?;
        let steps = agent.plan_rebalance(std::time::Instant::now(), &request.service, &open);
        let steps = steps.map_err(|why| QueryError::Invalid(format!("lb: {why}")))?;
        let closing = steps
            .iter()
            .filter(|step| !request.dry_run && step.counts.to_close > 0);
        let rules = closing
            .filter_map(|step| Some((step.target, step.rule.clone()?, step.counts.to_close)));
        let Some(orders) = self.start_rebalance_orders(rules.collect()) else {
            let service = &request.service;
            let why = format!(
                "lb: {service} is already being rebalanced; wait for the end of that command"
            );
            return Err(QueryError::Invalid(why));
        };
        Ok((steps, orders))
    }
}

/// Adds the counts of each server, which has a target for each listener of the service.
fn sum_by_server(steps: Vec<RebalanceStep>) -> Vec<RebalancedServer> {
    let mut servers: BTreeMap<_, RebalancedServer> = BTreeMap::new();
    for RebalanceStep { counts, .. } in steps {
        let sum = servers.entry(counts.server.clone()).and_modify(|sum| {
            sum.open += counts.open;
            sum.share += counts.share;
            sum.to_close += counts.to_close;
            sum.closed += counts.closed;
        });
        sum.or_insert(counts);
    }
    servers.into_values().collect()
}
