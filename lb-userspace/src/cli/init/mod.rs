//! `lb init`, and `lb run URL`: examines a cluster and writes a configuration for it.

mod detect;
mod file;
mod keepalived;
mod members;
mod peers;
mod ports;
mod reach;
mod status_page;
mod target;
mod url;
mod variants;

use std::io::Write;
use std::path::Path;

use detect::Cluster;
use file::{ConfigText, DEFAULT_CA_FILE};
use keepalived::KeepalivedText;
use lb_config::text::printable_lines;
use lb_config::{Config, Sessions, System};
use lb_host::network::default_interfaces::are_apart;
use lb_host::network::host_checks::predict_lro_concern;
use lb_host::network::nics::Nics;
use lb_host::network::resolver::SystemResolver;
use lb_host::process::log;
use lb_kernel::load::check_privileges;
use peers::{PeerLayout, PeerOptions};
pub(super) use target::AccessOptions;
use target::Target;
use tokio::runtime::Runtime;
pub(super) use url::{configuration_for, stored_members};

use super::{ConfigFile, Failure, grants};

/// The arguments of `lb init`.
#[derive(Debug, clap::Args)]
#[command(after_help = systems_help())]
#[command(mut_arg("config", |arg| arg.help("With --keepalived: the configuration file").conflicts_with("hosts")))]
pub(super) struct Arguments {
    /// Servers of the cluster, as HOST or HOST:PORT; one is usually enough. SYSTEM://HOST skips the
    /// detection. For your own service, write raft://HOST:PORT,HOST:PORT/PATH with the page on which the
    /// nodes show their role
    #[arg(value_name = "HOST", required_unless_present = "keepalived")]
    hosts: Vec<String>,
    #[command(flatten)]
    access: AccessOptions,
    #[command(flatten)]
    peers: PeerOptions,
    /// Print the keepalived.conf for the balancers in an existing configuration
    #[arg(long, conflicts_with_all = ["hosts", "access", "peers", "vip"])]
    keepalived: bool,
    #[command(flatten)]
    config: ConfigFile,
}

/// Returns the list of systems for `--help`.
pub(super) fn systems_help() -> String {
    let systems = System::all().iter();
    let lines = systems.map(|system| format!("\n  {:<11} {}", system.name, system.title));
    format!("Systems:{}", lines.collect::<String>())
}

pub(super) fn execute(arguments: Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    if arguments.keepalived {
        return print_keepalived(&arguments.config.path, out);
    }
    let mut target =
        Target::parse(&arguments.hosts.join(","), arguments.access).map_err(invalid)?;
    let runtime = Runtime::new().map_err(Failure::Runtime)?;
    let quotes = runtime.block_on(derive_role(&mut target))?;
    let cluster = runtime.block_on(detect::examine(&target, &SystemResolver::default()));
    let mut cluster = cluster.map_err(Failure::Problems)?;
    if let Some(stranger) = cluster.strangers.first() {
        cluster.obstacle = Some(format!(
            "{} belongs to another cluster; name the hosts of only one, and for Citus those of the coordinator",
            stranger.address
        ));
    }
    cluster.obstacle = cluster.obstacle.or(cluster.doubt.take());
    let cluster = without_obstacle(cluster)?;
    let mut text = ConfigText::of(&cluster);
    text.set_role_comment(quotes);
    let layout = arguments.peers.layout(&cluster.addresses, cluster.reach);
    let mut layout = layout.map_err(invalid)?;
    if let Some(layout) = &mut layout
        && let Ok(nics) = runtime.block_on(Nics::read())
    {
        let servers = Vec::from_iter(cluster.addresses.iter().flatten().copied());
        let is_apart = are_apart(layout.vip, &servers, &layout.balancers, &nics);
        layout.is_vip_apart = runtime.block_on(is_apart);
    }
    let mut report = cluster.findings.clone();
    if cluster.needs_login {
        let secret_file = text.add_missing_login();
        report.extend(setup_steps(&cluster));
        report.extend(secret_file.map(|file| {
            format!(
                "\nOn this host, write the secret into its file:\n\n    \
                 install -m 0640 -g lb /dev/stdin {file}"
            )
        }));
    }
    report.extend(session_advice(&cluster).map(|advice| format!("\nFor planned work: {advice}")));
    if cluster.needs_ca && text.add_missing_ca_file() {
        report.push(format!(
            "\nCopy the certificate of the servers' CA to {DEFAULT_CA_FILE}."
        ));
    }
    if let Some(layout) = layout {
        report.push(layout.next_steps());
        add_peers(&mut text, layout)?;
    } else if text.has_hook() && check_privileges().is_err() {
        // The file may be for `lb.service`, which has the privileges that this user lacks.
        let step = "\nTo run lb without eBPF and without root, add hook = \"none\" at the top.";
        report.push(step.to_owned());
    }
    report.extend(text.describe_moved_ports().map(|note| format!("\n{note}")));
    report.extend(runtime.block_on(lro_advice(&text)));
    let note = cluster.system.init.note.as_ref();
    report.extend(note.map(|note| format!("\n{}", fill_in(note, &cluster))));
    write!(out, "{text}")?;
    out.flush()?;
    log::print_line(&printable_lines(&report.join("\n")));
    Ok(())
}

/// Sets the keys of `role` by the answers at the URL's path, if it has one. Returns lines that quote
/// these answers.
async fn derive_role(target: &mut Target) -> Result<Vec<String>, Failure> {
    let Some(path) = &target.path else {
        return Ok(Vec::new());
    };
    let cluster = detect::examine(target, &SystemResolver::default()).await;
    let cluster = without_obstacle(cluster.map_err(Failure::Problems)?)?;
    let proposal = status_page::propose(&cluster, path).await;
    let proposal = proposal.map_err(Failure::Problems)?;
    target.access.role = Some(proposal.role);
    Ok(proposal.quotes)
}

fn without_obstacle(mut cluster: Cluster<'_>) -> Result<Cluster<'_>, Failure> {
    let Some(obstacle) = cluster.obstacle.take() else {
        return Ok(cluster);
    };
    cluster.findings.push(format!("lb: {obstacle}"));
    Err(Failure::Problems(
        cluster
            .findings
            .iter()
            .map(|line| printable_lines(line).to_string())
            .collect(),
    ))
}

/// Adds the balancers to `text`. Fails if the configuration rejects their number or an address.
fn add_peers(text: &mut ConfigText, layout: PeerLayout) -> Result<(), Failure> {
    text.set_peers(layout);
    match Config::parse(&text.to_string()) {
        Ok(_) => Ok(()),
        Err(problems) => {
            let messages = problems.into_iter().map(|problem| problem.message);
            let mut messages: Vec<String> = messages.collect();
            // Both services report an invalid VIP.
            messages.dedup();
            Err(invalid(messages.join("\nlb: ")))
        }
    }
}

/// Returns a warning if LRO would hinder an agent with this file on this host.
async fn lro_advice(text: &ConfigText) -> Option<String> {
    let config = Config::parse(&text.to_string()).ok()?;
    let concern = predict_lro_concern(&config, &Nics::read().await.ok()?).await?;
    Some(format!("\nOn this host, {} {}", concern.what, concern.mend))
}

fn print_keepalived(file: &Path, out: &mut dyn Write) -> Result<(), Failure> {
    let config = Config::load(file)?;
    let runtime = Runtime::new().map_err(Failure::Runtime)?;
    // Without netlink, the configuration must name the interface.
    let nics = runtime.block_on(Nics::read()).unwrap_or_default();
    let text = KeepalivedText::of(&config, &nics)
        .map_err(|why| Failure::Problems(vec![format!("{}: {why}", file.display())]))?;
    write!(out, "{text}")?;
    out.flush()?;
    log::print_line(&printable_lines(&text.next_steps()));
    Ok(())
}

fn invalid(problem: String) -> Failure {
    let problems = format!("lb: {problem}");
    Failure::InvalidRequest { problems }
}

/// Returns what the servers need for the login.
fn setup_steps(cluster: &Cluster<'_>) -> Option<String> {
    let setup = cluster.system.init.setup.as_ref()?;
    Some(format!("\n{}", fill_in(setup, cluster)))
}

/// Replaces the placeholders in a text of the system's file.
fn fill_in(text: &str, cluster: &Cluster<'_>) -> String {
    let text = text.replace("{grant}", grant(cluster.system).unwrap_or_default());
    grants::fill_in(&text, cluster.access.user.as_deref(), cluster.examined)
}

/// Returns what the user of a system needs to see which sessions are idle.
fn grant(system: &System) -> Option<&str> {
    let of_protocol = || {
        let protocol = system.pool_default(&["sessions", "type"])?.clone();
        Sessions::system_of(protocol.try_into().ok()?)?
            .init
            .grant
            .as_deref()
    };
    system.init.grant.as_deref().or_else(of_protocol)
}

/// Returns what is missing for that, unless the login itself is.
fn session_advice(cluster: &Cluster<'_>) -> Option<String> {
    let problem = cluster.session_problem.as_ref()?;
    Some(grants::explain(problem, &fill_in("{grant}", cluster)))
}
