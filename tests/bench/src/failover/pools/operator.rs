//! What the operator of `lb` and HAProxy does for planned work.

use std::process::Command;

use anyhow::Result;
use lb_lab::binaries;

use super::settings::Service;
use super::{POLLING, Servers};
use crate::failover::harness::{Balancers, NODES, Testbed, output_of, sends_only_to};
use crate::failover::patroni::api;

impl<S: Servers> Testbed<'_, S> {
    /// Waits until the cluster is stable, and both balancers send new connections for writes only to
    /// the primary, and those for reads to all other nodes. Returns the primary.
    pub(super) fn wait_for_routes(&self, services: &[Service]) -> Result<usize> {
        let Balancers { lb, haproxy } = &self.balancers;
        POLLING.wait("a stable cluster", || {
            let (primary, status) = (self.system.settled_primary(self.lab)?, lb.status().ok()?);
            let are_routed = services.iter().all(|service| {
                let is_used = |&id: &usize| (id == primary) == service.writes;
                let nodes = Vec::from_iter(NODES.into_iter().filter(is_used));
                sends_only_to(&status, service.name, &nodes)
                    && haproxy.sends_only_to(service.name, &nodes)
            });
            are_routed.then_some(primary)
        })
    }

    /// Runs a switchover within `lb pause --drain`. Just before it, HAProxy drains the primary `id`, and
    /// ends its sessions. `set maxconn frontend` could hold new connections, but it crashes HAProxy 2.6.
    /// When HAProxy knows the new primary, call [`Self::set_haproxy_state`] with `ready`.
    pub(super) fn switch_over_in_pause(&self, service: Service, id: usize) -> Result<()> {
        const HOLD_AND_RUN: &str = "import os, socket, sys
with socket.socket(socket.AF_UNIX) as admin:
    admin.connect(sys.argv[1]); admin.sendall(sys.argv[2].encode()); admin.makefile().read()
os.execvp(sys.argv[3], sys.argv[3:])";
        let server = format!("{}/n{id}", service.name);
        let hold = format!("set server {server} state drain; shutdown sessions server {server}\n");
        let mut command = Command::new(binaries::find("lb")?);
        command.env("LB_SOCKET", self.balancers.lb.socket());
        command.args(["pause", service.name, "--drain", "--switchover", "--"]);
        command.args(["python3", "-c", HOLD_AND_RUN]);
        command.arg(&self.balancers.haproxy.socket).arg(hold);
        command.args(self.system.switchover_command(id));
        output_of(self.lab.client(), &mut command).map(drop)
    }

    /// Restarts a replica of Patroni while both balancers drain it. HAProxy would keep the connections
    /// of a pool for any time, so they are ended when `lb` has none left.
    pub(super) fn restart_replica(&self, service: Service, id: usize) -> Result<()> {
        let Balancers { lb, haproxy } = &self.balancers;
        let pool = &lb.status()?.pools[0].name;
        self.set_haproxy_state(service, id, "drain")?;
        lb.lb(&["drain", &format!("{pool}/n{id}"), "--wait"])?;
        haproxy.ask(&format!("shutdown sessions server {}/n{id}", service.name))?;
        api::restart(self.lab, id)?;
        POLLING.wait("the replica", || self.system.settled_primary(self.lab))?;
        self.set_haproxy_state(service, id, "ready")?;
        lb.lb(&["clear"]).map(drop)
    }

    /// Sets the administrative state of a server in HAProxy.
    pub(super) fn set_haproxy_state(&self, service: Service, id: usize, state: &str) -> Result<()> {
        let command = format!("set server {}/n{id} state {state}", service.name);
        self.balancers.haproxy.ask(&command).map(drop)
    }
}
