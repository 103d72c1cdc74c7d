//! Restarts nodes and `lb` when they exit.

use std::fs;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use lb_lab::balancer::Balancer;
use lb_lab::cluster::RaftCluster;
use lb_lab::lab::Lab;
use lb_lab::wait::wait_until;

use crate::demo::Demo;
use crate::view::View;

/// Time from the exit of a process to its restart.
pub const RESTART_DELAY: Duration = Duration::from_secs(10);
/// How long to wait for the line of the start. `RUST_LOG` may suppress it.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of log lines that an error message includes.
const LOG_LINES: usize = 20;
/// If `lb` cannot be restarted, its log is copied to this path, which is not removed with the lab.
const KEPT_LOG: &str = "/var/log/lb-lab.log";

/// Processes that have exited, with the time of their restart.
pub struct Restarts {
    nodes: Vec<(usize, Instant)>,
    agent: AgentState,
}

enum AgentState {
    Running,
    /// `lb` has exited. The value is the time at which it will be restarted.
    Stopped(Instant),
    /// `lb` was restarted and has not answered yet. The value is the length of its log before the
    /// restart.
    Starting(usize),
}

impl Restarts {
    pub fn new() -> Self {
        Self {
            nodes: Vec::new(),
            agent: AgentState::Running,
        }
    }

    /// Finds processes that have exited, and restarts them after a delay.
    ///
    /// # Errors
    /// A process cannot be restarted, or `lb` exited again before it answered.
    pub fn restart_ended(&mut self, demo: &mut Demo, view: &mut View) -> Result<()> {
        self.restart_nodes(&mut demo.cluster, view)?;
        if let Some(status) = demo.balancer.take_exit_status() {
            if let AgentState::Starting(_) = self.agent {
                bail!(restart_error(&demo.balancer, status));
            }
            let forwarding = forwarding_state(demo.lab());
            view.log(&format!(
                "lb exited ({status}); {forwarding}; it will be restarted in {RESTART_DELAY:?}"
            ));
            self.agent = AgentState::Stopped(Instant::now() + RESTART_DELAY);
        }
        if matches!(self.agent, AgentState::Stopped(restart_at) if Instant::now() >= restart_at) {
            let log_length = demo.balancer.output().len();
            demo.balancer.start_process()?;
            self.agent = AgentState::Starting(log_length);
        }
        Ok(())
    }

    fn restart_nodes(&mut self, cluster: &mut RaftCluster, view: &mut View) -> Result<()> {
        for id in cluster.take_exited() {
            view.log(&format!(
                "n{id} exited; it will be restarted in {RESTART_DELAY:?}"
            ));
            self.nodes.push((id, Instant::now() + RESTART_DELAY));
        }
        let now = Instant::now();
        for (id, _) in self
            .nodes
            .extract_if(.., |&mut (_, restart_at)| now >= restart_at)
        {
            cluster.start_node(id)?;
            let pid = cluster.pid(id).unwrap_or_default();
            view.log(&format!("n{id} was restarted with pid {pid}"));
        }
        Ok(())
    }

    /// Must be called whenever `lb` answers. Logs the restart if this is the first answer after it.
    pub fn record_answer(&mut self, balancer: &Balancer, view: &mut View) {
        if let AgentState::Starting(log_length) = self.agent {
            let pid = balancer.pid().unwrap_or_default();
            let is_logged = |text| balancer.output()[log_length..].contains(text);
            wait_until(LOG_TIMEOUT, || is_logged("the data path is up"));
            let adoption_note = match is_logged("adopted=true") {
                true => "; it adopted the existing data path",
                false => "",
            };
            view.log(&format!("lb was restarted with pid {pid}{adoption_note}"));
            self.agent = AgentState::Running;
        }
    }
}

/// Describes what happens to connections while `lb` is not running. That depends on its pins: `lb`
/// removes them on SIGTERM, but they remain if it is killed.
fn forwarding_state(lab: Option<&Lab>) -> &'static str {
    match lab.map(|lab| lab.bpffs().join("lb").exists()) {
        Some(true) => "the data path in the kernel continues to work",
        Some(false) => "it removed its data path, so the services are unavailable",
        None => "the proxy ended with it, so the services are unavailable",
    }
}

fn restart_error(balancer: &Balancer, status: ExitStatus) -> String {
    let copy_note = match fs::copy(balancer.log(), KEPT_LOG) {
        Ok(_) => format!(" (copied to {KEPT_LOG})"),
        Err(_) => String::new(),
    };
    format!(
        "lb exited again before it answered ({status}); its log{copy_note} ends with:\n{}",
        balancer.last_lines(LOG_LINES)
    )
}
