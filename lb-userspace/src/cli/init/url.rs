//! The configuration of `lb run URL`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use lb_config::Member;
use lb_config::secrets::hide_query;
use lb_engine::balancer::StateFile;
use lb_engine::layers::MemberCache;
use lb_host::network::resolver::SystemResolver;
use lb_kernel::load::{OpenError, check_privileges};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tracing::{error, info, warn};

use super::detect::{self, Cluster};
use super::file::ConfigText;
use super::members::find_claimants;
use super::target::{AccessOptions, Target};
use super::{Failure, fill_in, invalid, setup_steps, without_obstacle};

/// Time between two attempts to examine a cluster that does not answer.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Longest time between two searches for a member list. Most services never have one.
const LIST_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Returns the configuration. If no server answers, the agent starts with the servers in the URL and
/// the `stored` members, and gets another configuration with their first answer.
pub(in crate::cli) fn configuration_for(
    url: &str,
    access: AccessOptions,
    stored: Vec<Member>,
    (runtime, resolver): (&Runtime, &SystemResolver),
) -> Result<watch::Receiver<String>, Failure> {
    let target = Target::parse(url, access).map_err(invalid)?;
    let Some(system) = target.system else {
        return Err(invalid(
            "expected a URL such as patroni://db1; for a file, write --config FILE".to_owned(),
        ));
    };
    let examined = runtime.block_on(examine(&target, resolver));
    let is_examined = examined.is_ok();
    let text = match examined {
        Ok(cluster) => describe(cluster, &stored)?,
        Err(problems) => {
            for problem in problems {
                warn!("{}", problem.trim_start_matches("lb: ").trim());
            }
            let mut text =
                runtime.block_on(ConfigText::unexamined(system, &target, &stored, resolver));
            text.keep_searching();
            text.keep_members(&stored);
            text
        }
    };
    let text = with_possible_hook(text);
    if let Some(note) = text.describe_moved_ports() {
        info!("{note}");
    }
    let (sender, receiver) = watch::channel(text.to_string());
    let resolver = resolver.clone();
    let mut updater = Updater {
        target,
        resolver,
        text,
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
    text: ConfigText,
    sender: watch::Sender<String>,
}

impl Updater {
    async fn wait_for_servers(&mut self, stored: &[Member]) {
        let cluster = loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            if let Ok(cluster) = examine(&self.target, &self.resolver).await {
                break cluster;
            }
        };
        match describe(cluster, stored) {
            Ok(examined) => self.text.set_pool(examined),
            Err(failure) => error!("{failure}"),
        }
        self.publish();
    }

    /// Asks the hosts in turn for an optional member list, which may need a leader or a newer version
    /// of the service.
    async fn wait_for_list(&mut self) {
        let mut interval = RETRY_INTERVAL;
        while self.text.lacks_optional_list() {
            tokio::time::sleep(interval).await;
            interval = LIST_INTERVAL_MAX.min(2 * interval);
            self.target.hosts.rotate_left(1);
            if let Ok(cluster) = detect::examine(&self.target, &self.resolver).await {
                self.text.set_list(&cluster);
            }
        }
        self.publish();
    }

    fn publish(&self) {
        let text = self.text.to_string();
        if *self.sender.borrow() != text {
            self.sender.send_replace(text);
        }
    }
}

/// Examines the cluster, and checks that only the leader passes the URL's path.
async fn examine<'a>(
    target: &'a Target,
    resolver: &SystemResolver,
) -> Result<Cluster<'a>, Vec<String>> {
    let mut cluster = detect::examine(target, resolver).await?;
    let Some(path) = &target.path else {
        return Ok(cluster);
    };
    let count = find_claimants(&cluster.approach, &cluster.resolved)
        .await
        .len();
    let problem = format!(
        "{count} nodes answer {} with status 200, which only the leader may do; if the page's content \
         shows the role, run `lb init URL > lb.toml` with this URL, and then `lb run lb.toml`",
        hide_query(path)
    );
    match count {
        0 | 1 => {}
        // A leader that is cut off must not prevent the start.
        2 => cluster.doubt = Some(problem),
        _ => {
            cluster.findings.clear();
            cluster.obstacle.get_or_insert(problem);
        }
    }
    Ok(cluster)
}

/// Returns the configuration for an examined cluster, and logs the findings.
fn describe(cluster: Cluster<'_>, stored: &[Member]) -> Result<ConfigText, Failure> {
    let mut cluster = without_obstacle(cluster)?;
    let system = cluster.system;
    if cluster.needs_login && !cluster.access.has_secret() {
        let option = match system.init.uses_token {
            true => "--token-file",
            false => "--password-file",
        };
        let problem = format!("lb: the checks must log in; add {option} FILE");
        let lines = cluster
            .findings
            .iter()
            .cloned()
            .chain(setup_steps(&cluster));
        return Err(Failure::Problems(
            lines.chain([format!("\n{problem}")]).collect(),
        ));
    }
    for finding in &cluster.findings {
        info!("{}", finding.trim());
    }
    if let Some(doubt) = &cluster.doubt {
        warn!("{doubt}");
    }
    if cluster.servers.len() == 1 {
        warn!("only one server is known, so there is no failover until lb finds another one");
    }
    if let Some(note) = &system.init.note {
        info!("{}", fill_in(note, &cluster));
    }
    if let Some(advice) = super::session_advice(&cluster) {
        info!("{}", Vec::from_iter(advice.split_whitespace()).join(" "));
    }
    if cluster.needs_ca {
        warn!(
            "the checks fail until the servers' certificates can be verified; add --ca-file FILE"
        );
    }
    // The agent finds and stores the other servers. In this text, they would differ from start to
    // start, as if an operator had replaced them, and the agent would forget the cluster.
    if !cluster.given.is_empty() {
        cluster.servers = [&cluster.given[..], &cluster.strangers].concat();
    }
    let mut text = ConfigText::of(&cluster);
    if !cluster.has_list {
        text.keep_searching();
    }
    if cluster.may_have_list {
        text.keep_members(stored);
    }
    Ok(text)
}

/// Returns the text, with `hook = "none"` if this process cannot load the kernel program. Logs why
/// the proxy is used.
fn with_possible_hook(mut text: ConfigText) -> ConfigText {
    let reason = match text.has_hook().then(check_privileges) {
        Some(Ok(())) => return text,
        Some(Err(OpenError::ProxyOnly)) => "this lb was built without the kernel program",
        Some(Err(_)) => "this process has no privileges for eBPF",
        None => "the kernel program cannot reach these servers",
    };
    info!("using hook = \"none\", because {reason}: lb forwards the connections as a proxy");
    text.remove_hook();
    text
}
