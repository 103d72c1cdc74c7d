//! `lb try`: runs an agent that disturbs nothing, and compares its servers with those of another
//! balancer. It decides nothing itself.

mod comparison;
mod haproxy;
mod plain;
mod report;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use comparison::{Comparison, Sample};
use haproxy::Haproxy;
use lb_api::{ServiceState, Status, path};
use lb_config::text::printable;
use lb_host::network::resolver::SystemResolver;
use lb_host::process::{log, open_files, panics};
use lb_import::{ImportError, ImportOptions, RunningHaproxy, import};
use lb_shell::agent::haproxy_file;
use lb_shell::agent::logging::{Format, start_log};
use lb_shell::agent::options::{ConfigSource, RunOptions};
use lb_shell::agent::run::run;
use lb_shell::agent::trial::Trial;
use lb_shell::kubernetes::{ApiAccess, SERVICE_ACCOUNT_DIR};
use lb_shell::operator::admin::SOCKET_NAME;
use plain::PlainBalancer;
use report::Report;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use tokio::runtime::Runtime;
use tracing::level_filters::LevelFilter;

use super::run::SHUTDOWN_TIMEOUT;
use super::{Failure, client, init, print_json};

/// Time between two looks at both balancers.
const INTERVAL: Duration = Duration::from_millis(100);
/// The comparison starts when `lb` serves, but no later than this.
const START_MAX: Duration = Duration::from_secs(10);

/// The arguments of `lb try`.
#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// A haproxy.cfg, an lb.toml, or the cluster: SYSTEM://[USER@]HOST[:PORT][,HOST…]. Name several
    /// files if HAProxy has several
    #[allow(
        rustdoc::broken_intra_doc_links,
        reason = "the brackets are for --help"
    )]
    #[arg(value_name = "FILE|URL", required = true)]
    sources: Vec<PathBuf>,
    /// End after this time, for example 10m. Default: at Ctrl-C
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    duration: Option<Duration>,
    /// Try the result of `lb import --improve`
    #[arg(long)]
    improve: bool,
    /// A pool or backend whose check only the leader passes, if the import does not recognize that.
    /// Repeat the option for several
    #[arg(long, value_name = "POOL")]
    leader_check: Vec<String>,
    /// Print each report as one line of JSON: at the start, on request, and at the end
    #[arg(long)]
    json: bool,
    #[command(flatten, next_help_heading = "Options for a URL")]
    access: init::AccessOptions,
}

/// The configuration to try.
struct Subject {
    source: ConfigSource,
    /// What the import could not carry over.
    differences: Vec<String>,
    remarks: Vec<String>,
    haproxy: Option<RunningHaproxy>,
}

impl Subject {
    fn read(
        paths: &[PathBuf],
        options: &ImportOptions,
        access: init::AccessOptions,
        runtime: &Runtime,
    ) -> Result<Self, Failure> {
        let own = |source| Self {
            source,
            differences: Vec::new(),
            remarks: Vec::new(),
            haproxy: None,
        };
        if let Some(url) = paths[0].to_str().filter(|text| text.contains("://")) {
            let text = init::configuration_for(
                url,
                access,
                Vec::new(),
                (runtime, &SystemResolver::default()),
            )?;
            return Ok(own(ConfigSource::Text(text)));
        }

        let is_toml = paths[0].extension().is_some_and(|end| end == "toml");
        let imported = match import(haproxy_file::read(paths)?, options) {
            Err(failure) if is_toml || failure.error == ImportError::AlreadyToml => {
                return Ok(own(ConfigSource::File(paths[0].clone())));
            }
            result => result.map_err(|failure| Failure::Problems(vec![failure.to_string()]))?,
        };
        let mut differences = Vec::from_iter(imported.warnings.iter().map(ToString::to_string));
        if let Err(problems) = lb_config::Config::parse(&imported.text) {
            let problems = problems
                .iter()
                .map(|it| format!("lb: cannot try the result: {}", it.message));
            differences.extend(problems);
            return Err(Failure::Problems(differences));
        }
        Ok(Self {
            source: ConfigSource::Text(tokio::sync::watch::channel(imported.text).1),
            differences,
            remarks: imported.remarks,
            haproxy: Some(imported.running),
        })
    }
}

pub(super) fn execute(arguments: Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let Arguments {
        sources,
        duration,
        improve,
        leader_check: leader_checks,
        json,
        access,
    } = arguments;
    // The report has what the log would say.
    start_log(Format::Text, LevelFilter::ERROR).map_err(Failure::Log)?;
    open_files::raise_limit();
    let runtime = Runtime::new().map_err(Failure::Runtime)?;
    let options = ImportOptions {
        improve,
        leader_checks,
        variables: haproxy_file::variables(),
        ..ImportOptions::default()
    };
    let subject = Subject::read(&sources, &options, access, &runtime)?;
    let requests = Requests::watch().map_err(Failure::Runtime)?;
    // TMPDIR may be too long for a socket.
    let directory = tempfile::Builder::new()
        .prefix("lb-try-")
        .tempdir_in("/tmp")
        .or_else(|_| tempfile::tempdir());
    let directory = directory.map_err(Failure::Runtime)?;
    let trial = Arc::new(Trial::default());
    let options = RunOptions {
        // The agent must not find the data path of a real one.
        bpffs: directory.path().join("bpf"),
        run_dir: directory.path().to_owned(),
        state_dir: directory.path().to_owned(),
        source: subject.source.clone(),
        watch_config: false,
        container: None,
        interfaces: Vec::new(),
        prefers_xdp: false,
        on_stop: None,
        trial: Some(Arc::clone(&trial)),
        resolver: SystemResolver::default(),
        kubernetes: ApiAccess::from_environment(SERVICE_ACCOUNT_DIR.into()),
    };
    panics::exit_on_panic();
    let result = thread::scope(|scope| {
        let agent = scope.spawn(|| run(&runtime, options));
        let observer = Observer {
            socket: &directory.path().join(SOCKET_NAME),
            has_ended: &|| agent.is_finished() || requests.stop.load(Ordering::Relaxed),
            wants_report: &requests.report,
            trial: &trial,
            json,
        };
        let observed = observer.run(subject, duration, &runtime, out);
        // The agent only hears a signal after it has installed its handlers.
        while !agent.is_finished() {
            let _ = signal_hook::low_level::raise(SIGTERM);
            thread::sleep(INTERVAL);
        }
        agent
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        observed
    });
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    result
}

/// What the operator has asked for.
#[derive(Default)]
struct Requests {
    stop: Arc<AtomicBool>,
    report: Arc<AtomicBool>,
}

impl Requests {
    fn watch() -> io::Result<Self> {
        let requests = Self::default();
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, Arc::clone(&requests.stop))?;
        }
        signal_hook::flag::register(SIGUSR1, Arc::clone(&requests.report))?;
        // A background job that reads the terminal would be stopped.
        let foreground = rustix::termios::tcgetpgrp(io::stdin());
        // The group is 0 if it is outside of this PID namespace, which rustix cannot represent.
        let own_group = nix::unistd::getpgrp().as_raw();
        let is_foreground = foreground.is_ok_and(|group| group.as_raw_pid() == own_group);
        if io::stdin().is_terminal() && is_foreground {
            let report = Arc::clone(&requests.report);
            let lines = move || {
                io::stdin()
                    .lines()
                    .map_while(Result::ok)
                    .for_each(|_| report.store(true, Ordering::Relaxed))
            };
            thread::Builder::new().spawn(lines)?;
        }
        Ok(requests)
    }
}

/// The balancer that `lb` is compared with.
enum Other<'a> {
    Haproxy(Haproxy<'a>),
    Plain(PlainBalancer),
}

struct Observer<'a> {
    socket: &'a Path,
    has_ended: &'a dyn Fn() -> bool,
    wants_report: &'a AtomicBool,
    trial: &'a Trial,
    json: bool,
}

impl Observer<'_> {
    fn run(
        &self,
        subject: Subject,
        duration: Option<Duration>,
        runtime: &Runtime,
        out: &mut dyn Write,
    ) -> Result<(), Failure> {
        let Some(mut status) = self.wait_for_start() else {
            return Ok(());
        };
        let found = subject
            .haproxy
            .map(|file| Haproxy::find(file, self.trial, runtime));
        let (mut other, name, problem) = match found {
            Some(Ok(haproxy)) => (Other::Haproxy(haproxy), "HAProxy", None),
            found => (
                Other::Plain(PlainBalancer::default()),
                "a plain balancer",
                found.and_then(Result::err),
            ),
        };
        let mut report = Report {
            compared_with: name,
            why_not_haproxy: problem,
            compares_names_only: matches!(&other, Other::Haproxy(it) if !it.shows_addresses),
            socket: self.socket.to_owned(),
            not_imported: subject.differences,
            remarks: subject.remarks,
            ..Report::default()
        };
        let (started, mut comparison) = (Instant::now(), Comparison::default());
        for round in 0_u64.. {
            let now = started.elapsed();
            let choices = match &mut other {
                Other::Haproxy(haproxy) => haproxy.choices(&status),
                Other::Plain(plain) => Some(plain.choices(&status, now)),
            };
            let samples = status.services.iter().map(|service| {
                let servers = choices
                    .as_ref()
                    .and_then(|all| all.get(&service.name).cloned());
                let mut sample = Sample::new(&status, service, servers);
                if let Other::Haproxy(haproxy) = &other {
                    sample.explain_other(|server| haproxy.state(&service.name, server));
                }
                (service.name.clone(), sample)
            });
            let changed =
                comparison.add(now, SystemTime::now(), samples.collect::<BTreeMap<_, _>>());
            let is_last = (self.has_ended)() || duration.is_some_and(|limit| now >= limit);
            let is_wanted = is_last || self.wants_report.swap(false, Ordering::Relaxed);
            if is_wanted || round == 0 || !changed.is_empty() {
                report.update(&comparison, &status, self.trial, now);
            }
            match self.json {
                true if is_wanted || round == 0 => print_json(&report, out)?,
                true => {}
                false if is_wanted => report.print(out)?,
                false if round == 0 => report.print_start(out)?,
                false => report.print_changes(&changed, out)?,
            }
            out.flush()?;
            if is_last {
                break;
            }
            thread::sleep(INTERVAL);
            status = client::fetch(self.socket, path::STATUS).unwrap_or(status);
        }
        Ok(())
    }

    /// Returns the status as soon as all services serve, or `None` if the trial has ended.
    fn wait_for_start(&self) -> Option<Status> {
        let (started, mut has_told) = (Instant::now(), false);
        while !(self.has_ended)() {
            if let Ok(status) = client::fetch::<Status>(self.socket, path::STATUS) {
                let serves = status
                    .services
                    .iter()
                    .all(|it| it.state == ServiceState::Serving)
                    && status.servers().all(|(_, server)| server.check.is_some());
                if serves {
                    return Some(status);
                }
                if started.elapsed() > START_MAX / 3 && !std::mem::replace(&mut has_told, true) {
                    log::print_line(&format!(
                        "lb: waiting up to {START_MAX:?} until each service has a server"
                    ));
                }
                if started.elapsed() > START_MAX {
                    for concern in &status.concerns {
                        log::print_line(&printable(&format!(
                            "warning: {} {}",
                            concern.what, concern.mend
                        )));
                    }
                    return Some(status);
                }
            }
            thread::sleep(INTERVAL);
        }
        None
    }
}
