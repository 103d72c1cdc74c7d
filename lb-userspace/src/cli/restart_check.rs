//! `lb check --restart PID`: finds what would fail if this program replaced a running agent.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::future::ready;
use std::io::Write;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs};

use clap::Parser as _;
use futures_util::future::join;
use futures_util::{StreamExt as _, stream};
use lb_api::Urgency;
use lb_checks::probe::inspect::Inspector;
use lb_checks::probe::sessions::SessionAsker;
use lb_config::{Config, Pool, ResolvedHosts, Server};
use lb_host::network::host_checks::predict_rule_concerns;
use lb_host::network::nics::Nics;
use lb_kernel::load::{Features, missing_on_host};
use lb_shell::agent::{host_network, named_files, ports};
use lb_shell::operator::admin::SOCKET_NAME;
use tokio::time::sleep;

use super::{Arguments, Command, Failure, private_clients, run};

/// Time for all servers together. A server that has not answered by then passes.
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// The number of servers that are asked at the same time.
const CONCURRENCY: usize = 256;

pub(super) fn execute(pid: u32, out: &mut dyn Write) -> Result<(), Failure> {
    let mut arguments = read_arguments(pid)?;
    let options = arguments.options()?;
    if arguments.has_url() {
        writeln!(out, "the agent runs with a URL, so it has no file to check")?;
        return Ok(out.flush()?);
    }
    let mut config = options.load(|_| Vec::new())?.config;
    let features = Features::probe();
    let runtime = tokio::runtime::Runtime::new().map_err(Failure::Runtime)?;
    let no_hosts = ResolvedHosts::new();
    runtime.block_on(options.resolver.resolve_config(&mut config, &no_hosts));
    let hosts = private_clients::addresses_of_names(&config);
    config.open_public_pools(&hosts);
    let socket = options.run_dir.join(SOCKET_NAME);
    private_clients::apply_running_servers(&mut config, &socket);
    let config = config.resolve_hosts(&hosts);
    let files = named_files::check(&config).into_iter();
    let mut problems = Vec::from_iter(files.map(|(_, problem)| problem));
    let nics = runtime.block_on(Nics::read()).unwrap_or_default();
    let addresses = host_network::addresses(&nics, &config.interfaces);
    let missing = runtime.block_on(missing_on_host(&config, &features));
    problems.extend(missing.iter().map(ToString::to_string));
    let expanded = config.clone().expand_wildcards(&addresses);
    problems.extend(runtime.block_on(check_listeners(&expanded, &nics, pid))?);
    let expanded = expanded.expand_private(&addresses);
    problems.extend(private_clients::find_refused(&expanded, &socket));
    problems.extend(runtime.block_on(find_cleartext_logins(&config)));
    // A lookup of a name may still be running.
    runtime.shutdown_background();
    let file = &options.source;
    if !problems.is_empty() {
        let lines = problems.iter().map(|problem| format!("{file}: {problem}"));
        return Err(Failure::Problems(lines.collect()));
    }
    writeln!(out, "{file}: the agent can be restarted")?;
    Ok(out.flush()?)
}

/// Returns the arguments of the agent, and enters its working directory for their relative paths.
fn read_arguments(pid: u32) -> Result<run::Arguments, Failure> {
    let (file, directory) = (process_file(pid, "cmdline"), process_file(pid, "cwd"));
    let line = fs::read(&file).map_err(unreadable(file))?;
    let line = line.strip_suffix(&[0]).unwrap_or(&line);
    let words = line.split(|&byte| byte == 0).map(OsStr::from_bytes);
    // The error of the parser could quote a password.
    let Ok(Command::Run(arguments)) = Arguments::try_parse_from(words).map(|it| it.command) else {
        return Err(Failure::Problems(vec![format!(
            "lb: process {pid} is not `lb run` with arguments that this version accepts; `ps {pid}` \
             shows them"
        )]));
    };
    env::set_current_dir(&directory).map_err(unreadable(directory))?;
    Ok(arguments)
}

fn process_file(pid: u32, name: &str) -> PathBuf {
    format!("/proc/{pid}/{name}").into()
}

fn unreadable(file: PathBuf) -> impl FnOnce(std::io::Error) -> Failure {
    |source| Failure::Unreadable { file, source }
}

/// Returns what keeps the services of `config` from serving on this host.
async fn check_listeners(config: &Config, nics: &Nics, pid: u32) -> Result<Vec<String>, Failure> {
    let mut problems = Vec::from_iter(config.check_wildcard_loops().err());
    let conflicts = ports::find_conflicts_after(config, pid);
    problems.extend(conflicts.map_err(unreadable(process_file(pid, "fd")))?);
    let concerns = predict_rule_concerns(config, nics).await.into_iter();
    let refusals = concerns.filter(|concern| concern.urgency == Urgency::Now);
    problems.extend(refusals.map(|it| format!("{} {}", it.what, it.mend)));
    Ok(problems)
}

/// Returns a problem for each pool whose servers ask for a password that they would not get.
async fn find_cleartext_logins(config: &Config) -> Vec<String> {
    let has_login = |pool: &&Pool| pool.check.login.is_some() || has_session_login(pool);
    let pools = config.pools.values().filter(has_login);
    let servers = pools.flat_map(|pool| pool.servers.iter().map(move |server| (pool, server)));
    let answers = stream::iter(servers).map(|(pool, server)| async move {
        let key = find_denied_login(config, pool, server).await?;
        Some(((&pool.name, key), server.address.to_string()))
    });
    let answers = answers
        .buffer_unordered(CONCURRENCY)
        .take_until(sleep(TIME_LIMIT));
    let mut logins = BTreeMap::<_, BTreeSet<_>>::new();
    for (login, server) in answers.filter_map(ready).collect::<Vec<_>>().await {
        logins.entry(login).or_default().insert(server);
    }
    let problems = logins.into_iter().map(|((pool, key), servers)| {
        format!(
            "pool {pool}: the password is not sent to {}, which asks for it in plain text; use \
             scram-sha-256 in pg_hba.conf, enable TLS on the server, or add allow_cleartext = true \
             to `{key}` of the pool",
            Vec::from_iter(servers).join(", ")
        )
    });
    problems.collect()
}

/// Returns true if the question for the sessions has a login of its own. Otherwise it has that of the
/// check, which no setting would send to another port in plain text.
fn has_session_login(pool: &Pool) -> bool {
    pool.sessions.as_ref().is_some_and(|it| it.login.is_some())
}

/// Logs in as the agent would. Returns the key of a login whose password the server wants in plain text.
async fn find_denied_login(config: &Config, pool: &Pool, server: &Server) -> Option<&'static str> {
    let in_check = async {
        let inspector = Inspector::new(pool, server);
        inspector.check().await;
        inspector.was_denied_cleartext().then_some("login")
    };
    let in_sessions = async {
        let asker = SessionAsker::new(pool, server.address, &config.snat).ok();
        let asker = asker.filter(|_| has_session_login(pool))?;
        asker.ask_once().await.err()?;
        asker.was_denied_cleartext().then_some("sessions.login")
    };
    let (in_check, in_sessions) = join(in_check, in_sessions).await;
    in_check.or(in_sessions)
}
