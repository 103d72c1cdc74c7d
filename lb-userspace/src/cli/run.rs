//! `lb run`: runs the agent in the foreground.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use lb_config::{OnStop, check_interface_name};
use lb_host::network::resolver::SystemResolver;
use lb_host::process::{open_files, panics};
use lb_shell::agent::container::Container;
use lb_shell::agent::logging::{Format, start_log};
use lb_shell::agent::options::{ConfigSource, RunOptions};
use lb_shell::agent::run::run;
use lb_shell::kubernetes::{ApiAccess, SERVICE_ACCOUNT_DIR};
use tracing::info;
use tracing::level_filters::LevelFilter;

use super::image::ImageOptions;
use super::{ConfigFile, Failure, init, run_dir, starting};

/// How long threads may delay the exit, for example if a file system does not respond.
pub(super) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The arguments of `lb run`.
#[derive(Debug, clap::Args)]
#[command(after_help = init::systems_help(), mut_group("access", |group| group.requires("url").conflicts_with("config")))]
pub(super) struct Arguments {
    #[arg(
        conflicts_with_all = ["config", "haproxy_config"],
        help = "A configuration file, or the cluster: SYSTEM://[USER@]HOST[:PORT][,HOST…]. A raft:// URL can end \
                with the path that only the leader answers with status 200"
    )]
    url: Option<String>,
    #[command(flatten)]
    config: ConfigFile,
    #[command(flatten)]
    image: ImageOptions,
    /// Reload when the configuration file changes, for example in a ConfigMap of Kubernetes
    #[arg(long)]
    watch_config: bool,
    /// The network interface to attach to, instead of those in the configuration. Repeat the option
    /// for several
    #[arg(long, value_name = "NAME", value_parser = interface)]
    interface: Vec<String>,
    /// With hook = "auto", use native XDP wherever the driver has it. The link may go down for seconds
    #[arg(long)]
    prefer_xdp: bool,
    /// The bpffs for pinned maps and links. Mounted if necessary
    #[arg(long, value_name = "DIRECTORY", default_value = "/sys/fs/bpf")]
    bpffs: PathBuf,
    #[arg(
        long,
        value_name = "DIRECTORY",
        help = "The directory for the admin socket [default: /run/lb; for a user without access to \
                it, $XDG_RUNTIME_DIR/lb or /tmp/lb-UID]"
    )]
    run_dir: Option<PathBuf>,
    #[arg(
        long,
        value_name = "DIRECTORY",
        help = "The directory for the state that survives a reboot [default: that of --run-dir if it \
                is given, else /var/lib/lb; for other users, $XDG_STATE_HOME/lb or ~/.local/state/lb]"
    )]
    state_dir: Option<PathBuf>,
    /// What happens to the data path on SIGTERM and SIGINT, instead of on_stop in the configuration
    #[arg(long, value_name = "WORD", value_parser = on_stop())]
    on_stop: Option<OnStop>,
    /// The file with the name servers for host names
    #[arg(long, value_name = "FILE", default_value = "/etc/resolv.conf")]
    resolv_conf: PathBuf,
    /// The file with addresses of host names
    #[arg(long, value_name = "FILE", default_value = "/etc/hosts")]
    hosts: PathBuf,
    /// The directory with the files token, ca.crt and namespace, for pools with the key kubernetes
    #[arg(long, value_name = "DIRECTORY", default_value = SERVICE_ACCOUNT_DIR)]
    service_account: PathBuf,
    /// The format of log lines. RUST_LOG sets the log level
    #[arg(long, value_name = "FORMAT", value_enum, default_value_t = LogFormat::Text)]
    log_format: LogFormat,
    #[command(flatten, next_help_heading = "Options for a URL")]
    access: init::AccessOptions,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LogFormat {
    /// Readable text.
    Text,
    /// One JSON object per line.
    Json,
}

pub(super) fn interface(text: &str) -> Result<String, String> {
    check_interface_name(text).map(str::to_owned)
}

fn on_stop() -> impl TypedValueParser<Value = OnStop> {
    let parse = |text: String| {
        OnStop::ALL
            .iter()
            .copied()
            .find(|on_stop| on_stop.word() == text)
    };
    PossibleValuesParser::new(OnStop::ALL.iter().map(|on_stop| on_stop.word()))
        .try_map(move |text| parse(text).ok_or("unknown word"))
}

impl Arguments {
    /// Returns the settings for the agent. A first argument that names a file counts as `--config`.
    pub(super) fn options(&mut self) -> Result<RunOptions, Failure> {
        let is_file = |text: &mut String| {
            !text.contains("://") && (text.ends_with(".toml") || Path::new(text).is_file())
        };
        if let Some(file) = self.url.take_if(is_file) {
            if self.access.http.is_some() {
                let problems =
                    "lb: --http needs a URL; in a file, add a service with mode = \"http\"";
                return Err(Failure::InvalidRequest {
                    problems: problems.to_owned(),
                });
            }
            if self.access.grpc_service.is_some() {
                let problems = "lb: --grpc-service needs a URL; in a file, write role.leader = { service = \"NAME\" }";
                return Err(Failure::InvalidRequest {
                    problems: problems.to_owned(),
                });
            }
            self.config.path = file.into();
        }
        let state_dir = self.state_dir.clone().or(self.run_dir.clone());
        let run_dir = self.run_dir.clone().map_or_else(run_dir::for_agent, Ok)?;
        Ok(RunOptions {
            bpffs: self.bpffs.clone(),
            state_dir: state_dir.unwrap_or_else(|| run_dir::state_dir_for(&run_dir)),
            run_dir,
            container: self.image.container.then(|| Arc::new(Container::detect())),
            source: match self.image.haproxy_files(&self.config.path) {
                Some(paths) => ConfigSource::Haproxy(paths),
                None => ConfigSource::File(self.config.path.clone()),
            },
            watch_config: self.watch_config,
            interfaces: self.interface.clone(),
            prefers_xdp: self.prefer_xdp,
            on_stop: self.on_stop,
            trial: None,
            kubernetes: ApiAccess::from_environment(self.service_account.clone()),
            resolver: SystemResolver {
                resolv_conf: self.resolv_conf.clone(),
                hosts: self.hosts.clone(),
                ..SystemResolver::default()
            },
        })
    }

    /// Returns true if the agent has no file. Must be called after [`Self::options`].
    pub(super) const fn has_url(&self) -> bool {
        self.url.is_some()
    }
}

pub(super) fn execute(mut arguments: Arguments) -> Result<(), Failure> {
    let mut options = arguments.options()?;
    let format = match arguments.log_format {
        LogFormat::Text => Format::Text,
        LogFormat::Json => Format::Json,
    };
    start_log(format, LevelFilter::INFO).map_err(Failure::Log)?;
    open_files::raise_limit();
    let runtime = tokio::runtime::Runtime::new().map_err(Failure::Runtime)?;
    if let Some(url) = &arguments.url {
        let _lock = starting::announce(&options.run_dir);
        let stored = init::stored_members([&options.run_dir, &options.state_dir]);
        let text =
            init::configuration_for(url, arguments.access, stored, (&runtime, &options.resolver))?;
        options.source = ConfigSource::Text(text);
    }
    if let ConfigSource::Haproxy(_) = options.source {
        info!(path = %options.source, "running with a configuration of HAProxy");
    }
    panics::exit_on_panic();
    let outcome = run(&runtime, options);
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    Ok(outcome?)
}
