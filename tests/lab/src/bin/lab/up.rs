//! `lab up`: starts the lab, prints how to use it, and shows its state.

use std::net::SocketAddrV4;
use std::time::Duration;

use anyhow::Result;
use lb_lab::balancer::Configuration;
use lb_lab::binaries;
use lb_lab::deployment::Deployment;
use lb_lab::lab::{Spec, address};
use lb_lab::wait::{interrupted, pause};

use crate::restarts::{RESTART_DELAY, Restarts};
use crate::tour::enable_write_queue;
use crate::view::{Snapshot, View};

/// Number of nodes in the lab.
pub const NODES: usize = 3;
/// The address of the web page of `lb`. Browsers on this machine can reach it.
const WEB_PAGE: SocketAddrV4 = SocketAddrV4::new(address::BALANCER, 8404);
/// Interval at which the state is updated.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the lab until Ctrl-C.
pub fn up() -> Result<()> {
    let mut view = View::new();
    let change = |configuration: &mut Configuration| {
        enable_write_queue(configuration);
        configuration.top = format!("web = {{ listen = \"{WEB_PAGE}\" }}");
    };
    let deployment = Deployment::start_with(&Spec::interactive(NODES), change, |step| {
        view.log(&format!("{step} …"))
    })?;
    let result = run_until_interrupted(deployment, &mut view);
    view.log("everything was removed");
    result
}

/// Prints the usage and shows the state until Ctrl-C or an error, then shuts the lab down.
fn run_until_interrupted(mut deployment: Deployment, view: &mut View) -> Result<()> {
    println!("{}", usage(&deployment)?);
    watch(&mut deployment, view)?;
    view.log("stopping all processes …");
    deployment.shut_down()
}

/// Shows the state and restarts processes that have exited.
fn watch(deployment: &mut Deployment, view: &mut View) -> Result<()> {
    let mut restarts = Restarts::new();
    while !interrupted() {
        restarts.restart_ended(deployment, view)?;
        match deployment.balancer.status() {
            Ok(status) => {
                restarts.record_answer(&deployment.balancer, view);
                view.show(&Snapshot::new(&status, &deployment.cluster));
            }
            Err(_) => view.show_no_answer(),
        }
        pause(REFRESH_INTERVAL);
    }
    Ok(())
}

/// Returns the commands that a user can try.
fn usage(deployment: &Deployment) -> Result<String> {
    let cluster = &deployment.cluster;
    let leader = cluster.wait_for_leader(None, Duration::from_secs(5))?;
    let pid = cluster.pid(leader).unwrap_or_default();
    let (write, read) = (address::WRITE, address::READ);
    let lb = binaries::find("lb")?;
    let lb = lb.display();
    let raft_node = binaries::find("raft-node")?;
    let raft_node = raft_node.display();
    let socket = deployment.balancer.socket();
    let socket = socket.display();
    let agent_pid = deployment.balancer.pid().unwrap_or_default();
    let logs = deployment.lab.run_directory().display();
    Ok(format!(
        r#"
The lab is running. Commands for another terminal on this machine, as root:

  write (to the leader)    curl -i http://{write}/kv -H 'content-type: application/json' -d '{{"key":"greeting","value":"hello"}}'
  read (from a replica)    curl -i http://{read}/kv/greeting
  which node answers       for i in 1 2 3 4 5 6; do curl -s http://{read}/whoami; echo; done
  write with retries       {raft_node} client --endpoint http://{write} put greeting hello

  live view in a browser   http://{WEB_PAGE}/
  state of lb              {lb} status --socket {socket}
  counters                 {lb} stats --socket {socket}
  open connections         {lb} flows --socket {socket}

  kill the leader (n{leader})     kill -9 {pid}      (it is restarted after {RESTART_DELAY:?})
  pause and continue it    kill -STOP {pid};  kill -CONT {pid}      (the current leader and its pid are shown below)
  kill the agent of lb     kill -9 {agent_pid}      (connections continue to work; it is restarted after {RESTART_DELAY:?})
  shell on the client      ip netns exec lb-client bash      (or lb-nat-client, lb-balancer, lb-n1 … lb-n{NODES}, lb-switch)
  configuration and logs   {logs}

Press Ctrl-C to stop and remove the lab.
"#
    ))
}
