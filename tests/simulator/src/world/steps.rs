//! What failures and operators do to the balancers.

use std::collections::BTreeSet;

use lb_api::{AcceptRequest, Change, ChangeRequest, PauseRequest, ResumeRequest};
use lb_config::AdminState;
use lb_engine::balancer::Request;

use super::World;
use crate::balancer::POOL;
use crate::checker::names;
use crate::scenario::{BalancerStep, Feature, Step};
use crate::seconds;
use crate::servers::Host;

impl World<'_> {
    /// Applies a step and returns its description, or `None` if it is impossible.
    pub(super) fn apply(&mut self, kind: BalancerStep, step: &Step) -> Option<String> {
        let (count, duration) = (self.hosts.len(), step.duration);
        let holder = self.hosts.iter().position(|host| host.view.has_vip);
        let index = (holder.unwrap_or(0) + step.balancer) % count;
        let (name, until) = (format!("b{}", index + 1), self.servers.now + duration);
        let server = self.servers.select(step.server, |_, _| true)?;
        let host = &mut self.hosts[index];
        Some(match kind {
            BalancerStep::Kill => {
                host.kill(until);
                format!("the agent of {name} is killed, and starts after {duration:?}")
            }
            BalancerStep::Stop => {
                host.stop(until);
                format!("{name} is stopped, and starts after {duration:?}")
            }
            BalancerStep::Freeze => {
                host.freeze(until);
                format!("the agent of {name} is frozen for {duration:?}")
            }
            BalancerStep::Reboot => {
                host.reboot(until);
                format!("{name} reboots in {duration:?}")
            }
            BalancerStep::Reinstall => {
                host.reinstall(until);
                format!("{name} starts after {duration:?}, without stored state")
            }
            BalancerStep::StepClock => {
                let minutes = [120, -120, 1, -1][step.server % 4];
                host.clock_error_ms = minutes * 60_000;
                format!("the clock of {name} is wrong by {minutes} minutes")
            }
            BalancerStep::ToggleDisk => {
                host.has_full_disk ^= true;
                let state = if host.has_full_disk { "full" } else { "free" };
                format!("the disk of {name} is {state}")
            }
            BalancerStep::ToggleServer => {
                format!(
                    "{name} {} its way to n{server}",
                    toggle(&mut host.view.blocked, server)
                )
            }
            BalancerStep::TogglePeer => {
                let peer = (index + 1 + step.server.checked_rem(count - 1)?) % count;
                format!(
                    "{name} {} its way to b{}",
                    toggle(&mut host.blocked_peers, peer),
                    peer + 1
                )
            }
            BalancerStep::Reload => {
                self.hosts.iter_mut().for_each(|host| host.edition += 1);
                let names = ["the same", "other"][self.hosts[0].edition % 2];
                format!("the file is reloaded with {names} names")
            }
            BalancerStep::UpdateFile => {
                self.update_file();
                format!("the file now names {}, and is reloaded", names(&self.file))
            }
            BalancerStep::Migrate => {
                self.servers.repair();
                let cluster = self.servers.add_cluster(1);
                let file = self.first_file(cluster);
                if self.scenario.has(Feature::Dns) && file.len() == self.file.len() {
                    for (index, &host) in file.iter().enumerate().skip(1).rev() {
                        self.file[index] = host;
                        self.tell(format!("DNS has moved a name to n{host} of a new cluster"));
                        self.pass(duration.min(seconds(8)));
                    }
                }
                (self.file, self.servers.wanted) = (file, cluster);
                format!(
                    "the file now names {} of a new cluster, and is reloaded",
                    names(&self.file)
                )
            }
            _ => {
                let (request, arguments) = self.command(kind, index, server, step)?;
                self.hosts[index].request(request, &self.servers)?;
                format!("on {name}: {kind}{arguments}")
            }
        })
    }

    /// Returns the request for a command, and the description of its arguments.
    fn command(
        &mut self,
        kind: BalancerStep,
        index: usize,
        server: usize,
        step: &Step,
    ) -> Option<(Request, String)> {
        let (host, pool, local) = (&self.hosts[index], POOL.into(), false);
        let change = |change| Request::Change(ChangeRequest { change, local });
        let pause = |handover| {
            Request::Pause(PauseRequest {
                service: "write".into(),
                further_services: Vec::new(),
                timeout_ms: step.duration.as_millis() as u64,
                drain: false,
                drain_ms: None,
                local,
                handover,
            })
        };
        Some(match kind {
            BalancerStep::Drain | BalancerStep::Maint => {
                let state = if kind == BalancerStep::Drain {
                    AdminState::Drain
                } else {
                    AdminState::Maint
                };
                let request = change(Change::State {
                    pool,
                    server: host.server_name(server)?,
                    state,
                    deadline_ms: None,
                });
                (request, format!(" n{server}"))
            }
            BalancerStep::Accept if self.servers.is_true_leader(server) => {
                let request = AcceptRequest {
                    pool,
                    server: host.server_name(server)?,
                    local,
                };
                (Request::Accept(request), format!(" n{server}"))
            }
            BalancerStep::Pause => (pause(false), format!(" for {:?}", step.duration)),
            BalancerStep::Handover if host.view.has_vip && self.hosts.len() > 1 => {
                self.routers[index].stopped_until = self.servers.now + seconds(3);
                (pause(true), String::new())
            }
            BalancerStep::Clear => (
                change(Change::Clear {
                    pool: None,
                    server: None,
                }),
                String::new(),
            ),
            BalancerStep::Resume => (
                Request::Resume(ResumeRequest {
                    service: "write".into(),
                    further_services: Vec::new(),
                    local,
                }),
                String::new(),
            ),
            _ => return None,
        })
    }

    pub(super) fn first_file(&self, cluster: usize) -> Vec<Host> {
        let members = &self.servers.clusters[cluster].members;
        match self.scenario.has(Feature::OneServer) {
            true => vec![members[1]],
            false => members.clone(),
        }
    }

    /// Names the current members, and keeps the second site.
    fn update_file(&mut self) {
        let nodes = &self.servers.nodes;
        self.file
            .retain(|&host| nodes[host].is_backup && nodes[host].is_outside);
        self.file
            .splice(..0, self.servers.cluster().members.clone());
    }

    /// Ends all faults. The operator gives no command, and only edits the file if the system has no
    /// member list, or if it names a host with another use.
    pub(super) fn repair(&mut self) {
        let now = self.servers.now;
        self.servers.repair();
        let is_foreign = |&host: &Host| self.servers.nodes[host].cluster != self.servers.wanted;
        if !self.scenario.system.lists_members() || self.file.iter().any(is_foreign) {
            self.update_file();
        }
        for host in &mut self.hosts {
            (host.resumes_at, host.booted) = (now, host.booted.min(now));
            (host.view.blocked, host.blocked_peers, host.has_full_disk) = Default::default();
        }
    }
}

/// Blocks a way or opens it again, and returns the verb for that.
fn toggle(blocked: &mut BTreeSet<usize>, other: usize) -> &'static str {
    if blocked.remove(&other) {
        return "regains";
    }
    blocked.insert(other);
    "loses"
}
