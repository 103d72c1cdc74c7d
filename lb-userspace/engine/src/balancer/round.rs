//! One round of the exchange with the other balancers: reads their notices, acts on them, and
//! publishes this balancer's notice.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use lb_api::{DrainingTarget, PeerStatus, ServiceState};
use lb_common::tables::target::TargetId;
use lb_config::Clock;

use super::state_file::to_json;
use super::{Balancer, BalancerAction, StateFile, Step};
use crate::coordination::{HostHealth, Notices, Outlook};

/// The input of a round.
#[derive(Debug, Default)]
pub struct Round {
    /// The links to the other balancers. They must be read before `notices`: a peer that is synced
    /// has sent its notice before, so this balancer is not ready before it has applied the commands.
    pub links: Vec<PeerStatus>,
    /// The notices of the other balancers.
    pub notices: Notices,
    /// The problems of this host.
    pub health: HostHealth,
    /// The draining targets that have no open connection, or in a pause only subscriptions.
    pub drained: BTreeSet<TargetId>,
    /// See [`lb_api::Status::resetting`].
    pub resetting: Vec<DrainingTarget>,
}

impl Balancer {
    /// Runs a round; no-op without `[peers]`. Must be called on each tick, and after each request
    /// or notice.
    pub fn coordinate(&mut self, round: Round, clock: Clock) {
        let Some(mut coordination) = self.coordination.take() else {
            return;
        };
        let changed = coordination.receive(round.links, round.notices, clock);
        self.hear_peers(&coordination, &changed, clock);
        self.apply_peer_commands(&mut coordination, clock);
        self.coordination = Some(coordination);
        let rate = Step::Rate(round.health, round.drained, round.resetting);
        self.steps
            .extend([Step::AgreeOnChoices, rate, Step::EndHandover]);
    }

    pub(super) fn agree_on_choices(&mut self, clock: Clock) {
        let services = self.agent.first_choices().into_keys();
        let has_vip = !self.own_vips().is_empty();
        let Some(coordination) = &mut self.coordination else {
            return;
        };
        let reported = coordination.agree_on_choices(services, has_vip, clock);
        if self.agent.set_peer_choices(reported) {
            self.handle_events(clock.now, []);
        }
    }

    /// Rates this balancer, and saves the news.
    pub(super) fn rate(
        &mut self,
        health: HostHealth,
        drained: &BTreeSet<TargetId>,
        resetting: Vec<DrainingTarget>,
        clock: Clock,
    ) {
        let (agent, vips) = (&self.agent, self.own_vips());
        let Some(coordination) = &mut self.coordination else {
            return;
        };
        let mut draining = agent.draining(clock.now);
        draining.retain(|target| !drained.contains(&TargetId(target.id)));
        let outlook = Outlook {
            fitness: coordination.rate(agent, health, !vips.is_empty(), clock.now),
            vips,
            paused: agent.services_in(ServiceState::Paused),
            draining: draining
                .into_iter()
                .map(DrainingTarget::from)
                .chain(resetting)
                .collect(),
            digests: Arc::clone(&coordination.digests),
            leaders: agent.leaders(),
            clusters: agent.testimonies(clock.now),
            choices: agent.first_choices(),
            choices_since_ms: coordination.choices_since_ms(clock),
        };
        self.agent
            .set_awaits_connections(coordination.awaits_connections());
        if coordination.has_news {
            let content = Some(to_json(&coordination.saved));
            self.actions
                .push_back(BalancerAction::Save(StateFile::Peers, content));
        }
        // Saving can take a while, and the ages of commands must be those at the time of sending.
        self.steps.push_front(Step::Publish(Box::new(outlook)));
    }

    /// Publishes the notice if one is due, and answers the confirmed commands.
    pub(super) fn publish(&mut self, outlook: Outlook, clock: Clock) {
        let Some(coordination) = &mut self.coordination else {
            return;
        };
        let notice = coordination.next_notice(outlook, clock).map(Box::new);
        self.actions.extend(notice.map(BalancerAction::Publish));
        for (request, confirmations) in coordination.take_confirmations(clock.now) {
            if let Some(mut response) = self.unconfirmed.remove(&request) {
                response.set_confirmations(confirmations);
                self.actions
                    .push_back(BalancerAction::Answer(request, Ok(response)));
            }
        }
    }

    /// Returns the addresses of this host that move between the balancers.
    fn own_vips(&self) -> BTreeSet<IpAddr> {
        let services = self.config().services.values();
        let mut vips: Vec<IpAddr> = services.filter_map(|service| service.vip()).collect();
        vips.retain(|vip| !vip.is_loopback());
        vips.dedup();
        if vips.is_empty() {
            vips.clone_from(&self.config().snat.addresses);
        }
        vips.retain(|vip| self.network.addresses.contains(vip));
        vips.into_iter().collect()
    }
}
