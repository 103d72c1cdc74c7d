//! `lb init`, and `lb run URL`: examine a cluster, and write a configuration for it.
//!
//! Both take three steps, and no step changes the result of an earlier one:
//!
//! 1. `ask` contacts the servers, and returns a `Survey`.
//! 2. `conclude` derives a `Plan` from it, without IO.
//! 3. `write` turns the plan into the text of the file.

mod approach;
mod ask;
mod clients;
mod conclude;
mod http_files;
mod keys;
mod peers;
mod plan;
mod server_line;
mod target;
mod url;
mod write;

use std::io::Write;
use std::path::Path;

use lb_config::text::printable_lines;
use lb_config::{Config, Problem, System};
use lb_host::network::host_checks::predict_lro_concern;
use lb_host::network::nics::Nics;
use lb_host::network::resolver::SystemResolver;
use lb_host::process::log;
use lb_kernel::load::check_privileges;
use peers::PeerOptions;
use plan::PoolPlan;
pub(super) use target::AccessOptions;
use target::Target;
use tokio::runtime::Runtime;
pub(super) use url::{configuration_for, stored_members};
use write::KeepalivedText;

use super::{ConfigFile, Failure};

/// The arguments of `lb init`.
#[derive(Debug, clap::Args)]
#[command(after_help = systems_help())]
#[command(mut_arg("config", |arg| arg.help("With --keepalived: the configuration file").conflicts_with("hosts")))]
pub(super) struct Arguments {
    /// Servers of the cluster, as HOST or HOST:PORT; one is usually enough. SYSTEM://HOST skips the
    /// detection. For your own service, write raft://HOST:PORT,HOST:PORT/PATH with the page on which the
    /// nodes show their role; for gRPC, write no path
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
    let target = Target::parse(&arguments.hosts.join(","), arguments.access).map_err(invalid)?;
    let runtime = Runtime::new().map_err(Failure::Runtime)?;

    let survey = runtime.block_on(ask::survey(&target, &SystemResolver::default()));
    let survey = survey.map_err(Failure::Problems)?;
    let system = survey.system();
    let path = target.path.as_deref().or(system.leader_path());
    let pages = (path.filter(|_| system.is_generic() && survey.health.is_none())).map(|path| {
        runtime.block_on(ask::pages(
            &target,
            &survey,
            path,
            &conclude::further_paths(),
        ))
    });
    let protocol = runtime.block_on(ask::ClientProtocol::of(&target, &survey));
    let host = conclude::Host {
        peers: runtime.block_on(ask::peers(&arguments.peers, &survey)),
        has_privileges: check_privileges().is_ok(),
    };

    let conclusion = conclude::for_file(&target, &survey, pages.as_ref(), &protocol, host)?;

    conclusion.plan.check_allowed_clients().map_err(invalid)?;

    let doubt = runtime.block_on(check_fresh_reads(&survey, &conclusion.plan.pool));
    let doubt = doubt.map_err(invalid)?;

    let text = conclusion.plan.to_string();
    let plan = &conclusion.plan;
    let access = &plan.pool.access;
    let advice = match Config::parse(&text) {
        Ok(config) => {
            http_files::check(&config, access).map_err(invalid)?;
            let mut advice = http_files::advise(&config, access);
            advice.extend(runtime.block_on(lro_advice(&config)));
            advice
        }
        // Only the configuration knows which balancers, addresses and paths it accepts.
        Err(problems) if plan.peers.is_some() || access.http_certificate.is_some() => {
            return Err(invalid_options(problems));
        }
        Err(_) => Vec::new(),
    };
    write!(out, "{text}")?;
    out.flush()?;
    let mut report = conclusion.report;
    let server_names = ask::names_of_server(&target, &survey, &protocol);
    report.extend(server_names.and_then(|names| conclude::describe_server_names(plan, &names)));
    let port_names = ask::names_of_port(&target);
    report.extend(conclude::describe_tls_port(plan, &protocol, port_names));
    report.extend(advice);
    let notes = [doubt, conclude::note_on_stale_port(plan)];
    report.extend(notes.iter().flatten().map(|note| format!("\n{note}")));
    let nics = runtime.block_on(Nics::read()).unwrap_or_default();
    let refused = plan.describe_refused_networks(&nics);
    report.extend(refused.map(|text| format!("\n{text}")));
    report.extend(conclusion.note.map(|note| format!("\n{note}")));
    log::print_line(&printable_lines(&report.join("\n")));
    Ok(())
}

/// Checks that the nodes report a position; no-op without `--fresh-reads`. Returns a warning if that is
/// doubtful. It follows step 2, because the checks need the rule for the role.
async fn check_fresh_reads(
    survey: &ask::Survey,
    pool: &PoolPlan,
) -> Result<Option<String>, String> {
    if !pool.access.fresh_reads {
        return Ok(None);
    }
    conclude::check_system(pool)?;
    conclude::check_positions(pool, &ask::positions(survey, &pool.role.keys).await)
}

fn invalid_options(problems: Vec<Problem>) -> Failure {
    let mut messages = Vec::from_iter(problems.into_iter().map(|problem| problem.message));
    // Both services report an invalid VIP.
    messages.dedup();
    invalid(messages.join("\nlb: "))
}

/// Returns a warning if LRO would hinder an agent with this configuration on this host.
async fn lro_advice(config: &Config) -> Option<String> {
    let concern = predict_lro_concern(config, &Nics::read().await.ok()?).await?;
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
