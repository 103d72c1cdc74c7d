//! The configuration of `lb run URL`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use lb_config::{Config, Member};
use lb_engine::balancer::StateFile;
use lb_engine::layers::MemberCache;
use lb_host::network::nics::Nics;
use lb_host::network::resolver::SystemResolver;
use lb_kernel::load::{OpenError, check_privileges};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tracing::{error, info, warn};

use super::ask::{self, ClientProtocol, Network, Pages, Survey};
use super::conclude::{self, UrlPool};
use super::plan::{Plan, PoolPlan};
use super::target::{AccessOptions, Reads, Target};
use super::{Failure, check_fresh_reads, http_files, invalid};

/// Time between two attempts to examine a cluster that does not answer.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Longest time between two searches for a member list. Most services never have one.
const LIST_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Returns the configuration. If no server answers, the agent starts with the servers in the URL and
/// the `stored` members, and gets another configuration with their first answer.
pub(in crate::cli) fn configuration_for(
    url: &str,
    mut access: AccessOptions,
    stored: Vec<Member>,
    (runtime, resolver): (&Runtime, &SystemResolver),
) -> Result<watch::Receiver<String>, Failure> {
    // The followers that this option enables would otherwise give stale answers at the port for reads.
    if access.fresh_reads {
        access.reads.get_or_insert(Reads::Leader);
    }
    let target = Target::parse(url, access).map_err(invalid)?;
    let Some(system) = target.system else {
        return Err(invalid(
            "expected a URL such as patroni://db1; for a file, write --config FILE".to_owned(),
        ));
    };
    let examined = runtime.block_on(examine(&target, resolver));
    let is_examined = examined.is_ok();
    let (pool, protocol, network) = match examined {
        Ok((survey, pages)) => {
            let mut pool = conclude::pool_of_url(&target, &survey, pages.as_ref(), &stored)?;
            let doubt = runtime.block_on(check_fresh_reads(&survey, &pool.pool));
            pool.warnings.extend(doubt.map_err(invalid)?);
            let protocol = runtime.block_on(ask_protocol(&target, &survey));
            (log_findings(pool), protocol, survey.network)
        }
        Err(problems) => {
            for problem in problems {
                warn!("{}", problem.trim_start_matches("lb: ").trim());
            }
            let network = Network::of_silent_cluster(system, &target, &stored, resolver);
            let pool = conclude::pool_of_silent_url(system, &target, &stored);
            conclude::check_system(&pool).map_err(invalid)?;
            let protocol = ClientProtocol::of_silent_cluster(system, &target);
            (pool, Some(protocol), runtime.block_on(network))
        }
    };
    let mut plan = with_possible_hook(conclude::single_balancer(pool, network));
    plan.check_allowed_clients().map_err(invalid)?;
    complete_http(&mut plan, protocol).map_err(invalid)?;
    // The agent reports the errors of the text itself.
    if let Ok(config) = Config::parse(&plan.to_string()) {
        http_files::check(&config, &plan.pool.access).map_err(invalid)?;
    }
    let nics = runtime.block_on(Nics::read()).unwrap_or_default();
    let notes = [
        conclude::describe_ports(&plan),
        plan.describe_refused_networks(&nics),
        conclude::note_on_stale_port(&plan),
    ];
    for note in notes.into_iter().flatten() {
        info!("{note}");
    }
    let (sender, receiver) = watch::channel(plan.to_string());
    let resolver = resolver.clone();
    let mut updater = Updater {
        target,
        resolver,
        plan,
        sender,
    };
    runtime.spawn(async move {
        if !is_examined {
            updater.wait_for_servers(&stored).await;
        }
        updater.wait_for_list().await;
    });
    Ok(receiver)
}

/// Returns the members that the last agent has stored in the first of these directories. The agent
/// reports a damaged file.
pub(in crate::cli) fn stored_members(directories: [&Path; 2]) -> Vec<Member> {
    let cache = directories.iter().find_map(|directory| {
        let bytes = fs::read(directory.join(StateFile::Members.name())).ok()?;
        serde_json::from_slice::<MemberCache>(&bytes).ok()
    });
    cache.unwrap_or_default().members_of(&"db".into()).to_vec()
}

/// Gives the running agent what could not be found at its start.
struct Updater {
    target: Target,
    resolver: SystemResolver,
    plan: Plan,
    sender: watch::Sender<String>,
}

impl Updater {
    async fn wait_for_servers(&mut self, stored: &[Member]) {
        let (survey, pages) = loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            if let Ok(answers) = examine(&self.target, &self.resolver).await {
                break answers;
            }
        };
        let had_server_tls = self.plan.pool.has_server_tls;
        match conclude::pool_of_url(&self.target, &survey, pages.as_ref(), stored) {
            Ok(pool) => self.plan.pool = log_findings(pool),
            Err(failure) => error!("{failure}"),
        }
        // The key stays: writes work, and reads work as soon as the nodes have a position.
        match check_fresh_reads(&survey, &self.plan.pool).await {
            Ok(None) => {}
            Ok(Some(doubt)) => warn!("{doubt}"),
            Err(problem) => error!("{problem}"),
        }
        self.plan.network.has_private_servers = survey.network.has_private_servers;
        let protocol = ask_protocol(&self.target, &survey).await;
        if let Err(problem) = complete_http(&mut self.plan, protocol) {
            error!("{problem}");
            match self.plan.pool.has_layer_4_ports() {
                // The two other services work without it.
                true => self.plan.pool.access.http = None,
                // The only service stays as it has started.
                false => self.plan.pool.has_server_tls = had_server_tls,
            }
        }
        self.publish();
    }

    /// Asks the hosts in turn for an optional member list, which may need a leader or a newer version
    /// of the service.
    async fn wait_for_list(&mut self) {
        let pool = &self.plan.pool;
        if pool.system.init.optional_lists.is_empty() || pool.access.grpc_service.is_some() {
            return;
        }
        let mut interval = RETRY_INTERVAL;
        while self.plan.pool.discover.is_none() {
            tokio::time::sleep(interval).await;
            interval = LIST_INTERVAL_MAX.min(2 * interval);
            self.target.hosts.rotate_left(1);
            if let Ok(survey) = ask::survey(&self.target, &self.resolver).await {
                self.plan.pool.discover = conclude::discover_of(&survey);
            }
        }
        self.publish();
    }

    fn publish(&self) {
        let text = self.plan.to_string();
        if *self.sender.borrow() != text {
            self.sender.send_replace(text);
        }
    }
}

/// Examines the cluster, and requests the leader's path from each node if a conclusion needs that.
async fn examine(
    target: &Target,
    resolver: &SystemResolver,
) -> Result<(Survey, Option<Pages>), Vec<String>> {
    let survey = ask::survey(target, resolver).await?;
    if let Some(health) = &survey.health {
        return match conclude::why_wait(target, health) {
            Some(lines) => Err(lines),
            None => Ok((survey, None)),
        };
    }
    let spreads = target.access.wants_followers();
    let usual_path = survey.system().leader_path().filter(|_| spreads);
    let pages = match target.path.as_deref().or(usual_path) {
        Some(path) => Some(ask::pages(target, &survey, path, &[]).await),
        None => None,
    };
    Ok((survey, pages))
}

/// Returns `None` without `--http`, because the answer would only delay the start.
async fn ask_protocol(target: &Target, survey: &Survey) -> Option<ClientProtocol> {
    target.access.http?;
    Some(ClientProtocol::of(target, survey).await)
}

/// Decides about TLS to the servers of `--http`, and checks that service. A server that hangs must not
/// prevent the start, so a doubt is only logged.
fn complete_http(plan: &mut Plan, protocol: Option<ClientProtocol>) -> Result<(), String> {
    let Some(protocol) = protocol else {
        return Ok(());
    };
    plan.pool.has_server_tls = conclude::needs_server_tls(&plan.pool, &protocol);
    plan.pool.servers_verify_clients = protocol.needs_certificate();
    if let Some(doubt) = conclude::check_http(plan, &protocol)? {
        warn!("{doubt}");
    }
    if let Some(note) = conclude::note_on_trusted_cas(&plan.pool) {
        info!("{note}");
    }
    if protocol.is_grpc() && plan.pool.access.http.is_some() {
        info!("{}", conclude::GRPC_READS);
    }
    Ok(())
}

fn log_findings(conclusion: UrlPool) -> PoolPlan {
    for finding in &conclusion.findings {
        info!("{}", finding.trim());
    }
    for warning in &conclusion.warnings {
        warn!("{warning}");
    }
    conclusion.pool
}

/// Returns the plan, with `hook = "none"` if this process cannot load the kernel program. Logs why
/// the proxy is used.
fn with_possible_hook(plan: Plan) -> Plan {
    let reason = match plan.has_hook.then(check_privileges) {
        Some(Ok(())) => return plan,
        Some(Err(OpenError::ProxyOnly)) => "this lb was built without the kernel program",
        Some(Err(_)) => "this process has no privileges for eBPF",
        None => "the kernel program cannot reach these servers",
    };
    info!("using hook = \"none\", because {reason}: lb forwards the connections as a proxy");
    Plan {
        has_hook: false,
        ..plan
    }
}
