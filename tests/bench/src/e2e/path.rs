//! A path of `e2e`: a lab with a server, and one way to reach that server.

use std::ffi::CString;
use std::net::{SocketAddrV4, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use aya::programs::{ProgramInfo, SchedClassifier, TcAttachType};
use lb_lab::lab::{Lab, NIC, ThreadCgroup, firewall};
use lb_lab::wait::wait_for;
use nix::time::{ClockId, clock_getcpuclockid};
use nix::unistd::Pid;

use super::client::{Counts, Source};
use super::server::{Protocol, Server};
use crate::cores::Cores;
use crate::options::Build;
use crate::peers::{LbSettings, Running, START_TIMEOUT, Way};

/// The start of a turn is not measured, because the caches have the data of the previous path.
const WARM_UP: Duration = Duration::from_millis(2);

/// What a path consists of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Choice<'a> {
    pub way: Way,
    /// Another build of `lb` than that beside this program.
    pub build: Option<&'a Build>,
}

impl Choice<'_> {
    /// Returns the name in the result rows.
    pub fn name(&self) -> String {
        match self.build {
            Some(build) => format!("{}, {}", self.way.name(), build.name),
            None => self.way.name().to_owned(),
        }
    }
}

/// The result of a turn.
#[derive(Debug, Clone, Copy)]
pub struct Turn {
    pub counts: Counts,
    pub time: Duration,
    /// CPU time of the client, the server and the balancer's process, including the kernel.
    pub cpu_time: Duration,
    /// The part of `cpu_time` that the balancer's process has used: a proxy, or the agent of `lb`.
    pub balancer_time: Duration,
    /// Time of the programs at TC for one request. It is 0 unless the kernel collects statistics.
    pub program_time: Duration,
}

/// A path that is ready for clients. The fields are dropped in this order.
#[derive(Debug)]
pub struct Path {
    pub target: SocketAddrV4,
    way: Way,
    balancer_clock: Option<ClockId>,
    _balancer: Running,
    _server: Server,
    lab: Lab,
    cgroup: Option<ThreadCgroup>,
}

impl Path {
    /// Creates the lab, and waits until the client can connect. The client runs in `cgroup`.
    pub fn start(choice: Choice<'_>, cgroup: Option<ThreadCgroup>, cores: &Cores) -> Result<Self> {
        let way = choice.way;
        let protocol = match way {
            _ if Way::HTTP.contains(&way) => Protocol::Http,
            _ if Way::GRPC.contains(&way) => Protocol::Grpc,
            _ => Protocol::Plain,
        };
        let lab = Lab::new(&way.spec())?;
        // Do not inherit the host's congestion control. With BBR, which some hosts use, the rates
        // would depend on its pacing.
        for host in [lab.client(), lab.balancer(), lab.node(1)] {
            host.set_sysctl("ipv4/tcp_congestion_control", "reno")?;
        }
        // Restore Linux's default range of source ports, which the lab has widened.
        let client = lab.client();
        client.set_sysctl("ipv4/ip_local_port_range", "32768 60999")?;
        // The setting exists only with the module br_netfilter, which makes a bridge slower.
        let _ = lab
            .switch()
            .set_sysctl("bridge/bridge-nf-call-iptables", "0");
        let server = cores.on_measured(|| Ok(Server::start(lab.node(1), protocol)?))?;
        let settings = LbSettings {
            program: choice.build.map(|build| build.program.as_path()),
            cgroup: cgroup.as_ref().map(ThreadCgroup::path),
        };
        let mut balancer_clock = None;
        let balancer = match way.is_proxy() {
            true if protocol != Protocol::Plain => cores.on_second(|| way.start(&lab, settings))?,
            true => cores.on_measured(|| way.start(&lab, settings))?,
            // An agent works by the clock, so it would take its time from the turns of any path.
            false => cores.on_others(|| way.start(&lab, settings))?,
        };
        if let Some(pid) = balancer.pid() {
            balancer_clock = Some(clock_getcpuclockid(Pid::from_raw(pid.try_into()?))?);
        }
        if let Running::Thread(relay) = &balancer {
            balancer_clock = Some(relay.clock);
        }
        let path = Self {
            target: way.client_target(),
            way,
            balancer_clock,
            _balancer: balancer,
            _server: server,
            lab,
            cgroup,
        };
        let connect = || TcpStream::connect_timeout(&path.target.into(), Duration::from_secs(1));
        wait_for(START_TIMEOUT, || path.as_client(|| connect().ok()))
            .with_context(|| format!("no server listens on {}", path.target))?;
        Ok(path)
    }

    /// Creates a path that is not measured, because the path that is created first gains up to 2 %.
    pub fn start_spare(cores: &Cores) -> Result<Self> {
        let (way, build) = (Way::Rewrite, None);
        Self::start(Choice { way, build }, None, cores)
    }

    /// Lets `client` start requests for `duration`.
    pub fn turn(&self, client: &mut impl Source, duration: Duration) -> Result<Turn> {
        // The client's ports return within seconds. With their old entries, the firewall would have
        // less work than for new clients, and than behind `lb`, whose agent removes them.
        if self.way == Way::RewriteWithFirewall {
            firewall::forget_connections(self.lab.balancer())?;
        }
        let program_time =
            || -> Duration { self.programs().iter().map(ProgramInfo::run_time).sum() };
        let program_start = program_time();
        let (warm_up, mut counts, time, [own_time, balancer_time]) = self.as_client(|| {
            let warm_up = client.run(WARM_UP)?;
            let (cpu_start, start) = (self.cpu_times()?, Instant::now());
            let counts = client.run(duration)?;
            let (time, cpu_end) = (start.elapsed(), self.cpu_times()?);
            let cpu_times = [0, 1].map(|index| cpu_end[index] - cpu_start[index]);
            anyhow::Ok((warm_up, counts, time, cpu_times))
        })?;
        ensure!(counts.answered > 0, "all {} requests failed", counts.failed);
        counts.failed += warm_up.failed;
        Ok(Turn {
            counts,
            time,
            cpu_time: own_time + balancer_time,
            balancer_time,
            program_time: (program_time() - program_start) / (warm_up.answered + counts.answered),
        })
    }

    /// Returns the programs at TC ingress of the balancer. Kernels before Linux 6.6 report none.
    pub fn programs(&self) -> Vec<ProgramInfo> {
        let nic = CString::new(NIC).expect("the name has no NUL");
        let query = || SchedClassifier::query_tcx(&nic, TcAttachType::Ingress);
        let programs = self.lab.balancer().enter(query);
        programs.map(|(_, programs)| programs).unwrap_or_default()
    }

    fn as_client<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        match &self.cgroup {
            Some(cgroup) => cgroup.enter(|| self.lab.client().enter(work)),
            None => self.lab.client().enter(work),
        }
    }

    /// Returns the CPU time of this process, and that of the balancer's process.
    fn cpu_times(&self) -> Result<[Duration; 2]> {
        let own = ClockId::CLOCK_PROCESS_CPUTIME_ID.now()?;
        let balancer = self.balancer_clock.map(ClockId::now).transpose()?;
        Ok([own.into(), balancer.map_or(Duration::ZERO, Duration::from)])
    }
}
