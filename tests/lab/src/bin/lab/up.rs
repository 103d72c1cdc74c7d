//! `lab up`: starts the lab, prints how to use it, and shows its state.

use std::time::Duration;

use anyhow::Result;
use lb_lab::binaries;
use lb_lab::wait::{interrupted, pause};

use crate::demo::{Demo, NODES, Purpose, WITH_ROOT};
use crate::restarts::{RESTART_DELAY, Restarts};
use crate::view::{Snapshot, View};

/// Interval at which the state is updated.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the lab until Ctrl-C.
pub fn up() -> Result<()> {
    let mut view = View::new();
    let demo = Demo::start(Purpose::Interactive, |step| view.log(&format!("{step} …")))?;
    let result = run_until_interrupted(demo, &mut view);
    view.log("everything was removed");
    result
}

/// Prints the usage and shows the state until Ctrl-C or an error, then shuts the lab down.
fn run_until_interrupted(mut demo: Demo, view: &mut View) -> Result<()> {
    println!("{}", usage(&demo)?);
    watch(&mut demo, view)?;
    view.log("stopping all processes …");
    demo.shut_down()
}

/// Shows the state and restarts processes that have exited.
fn watch(demo: &mut Demo, view: &mut View) -> Result<()> {
    let mut restarts = Restarts::new();
    while !interrupted() {
        restarts.restart_ended(demo, view)?;
        match demo.balancer.status() {
            Ok(status) => {
                restarts.record_answer(&demo.balancer, view);
                view.show(&Snapshot::new(&status, &demo.cluster));
            }
            Err(_) => view.show_no_answer(),
        }
        pause(REFRESH_INTERVAL);
    }
    Ok(())
}

/// Returns the commands that a user can try.
fn usage(demo: &Demo) -> Result<String> {
    let cluster = &demo.cluster;
    let leader = cluster.wait_for_leader(None, Duration::from_secs(5))?;
    let pid = cluster.pid(leader).unwrap_or_default();
    let (write, read, http, web) = (demo.write, demo.read, demo.http, demo.web);
    let lb = binaries::find("lb")?;
    let lb = lb.display();
    let raft_node = binaries::find("raft-node")?;
    let raft_node = raft_node.display();
    let socket = demo.balancer.socket();
    let socket = socket.display();
    let agent_pid = demo.balancer.pid().unwrap_or_default();
    let logs = demo.directory().display();
    let (user, without_agent, last_line) = match demo.lab() {
        Some(_) => (
            ", as root",
            "connections continue to work",
            format!(
                "  shell on the client      ip netns exec lb-client bash      (or lb-nat-client, \
                 lb-balancer, lb-n1 … lb-n{NODES}, lb-switch)"
            ),
        ),
        None => ("", "its connections end", format!("\n{WITH_ROOT}")),
    };
    Ok(format!(
        r#"
The lab is running. Commands for another terminal on this machine{user}:

  write (to the leader)    curl -i http://{write}/kv -H 'content-type: application/json' -d '{{"key":"greeting","value":"hello"}}'
  read (from a replica)    curl -i http://{read}/kv/greeting
  which node answers       for i in 1 2 3 4 5 6; do curl -s http://{read}/whoami; echo; done
  write with retries       {raft_node} client --endpoint http://{write} put greeting hello

  one port for both        curl -i http://{http}/kv/greeting      (a POST goes to the leader)
  on one kept connection   curl -s -w '\n' 'http://{http}/whoami?[1-6]'
  transfer the leadership  {raft_node} client --endpoint http://{http} transfer

  live view in a browser   http://{web}/
  state of lb              {lb} status --socket {socket}
  counters                 {lb} stats --socket {socket}
  open connections         {lb} flows --socket {socket}

  kill the leader (n{leader})     kill -9 {pid}      (it is restarted after {RESTART_DELAY:?})
  pause and continue it    kill -STOP {pid};  kill -CONT {pid}      (the current leader and its pid are shown below)
  kill the agent of lb     kill -9 {agent_pid}      ({without_agent}; it is restarted after {RESTART_DELAY:?})
  configuration and logs   {logs}
{last_line}

Press Ctrl-C to stop and remove the lab.
"#
    ))
}
