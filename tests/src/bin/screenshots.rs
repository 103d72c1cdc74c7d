//! `cargo xtask screenshots` builds and runs this program. It starts a lab with clients and the
//! README's configuration, and takes screenshots of the web page.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Parser;
use lb_tests::balancer::Balancer;
use lb_tests::browser::{Browser, ColorScheme};
use lb_tests::cluster::{API_PORT, HEALTH_PORT, RaftCluster};
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::traffic::writes::{Plan, WriteStream};
use lb_tests::wait::{interruption, pause};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

const README: &str = include_str!("../../../README.md");
/// The ports of the README's services.
const WRITE_PORT: u16 = 5000;
const READ_PORT: u16 = 5001;
/// The port of the README's `--http`.
const HTTP_PORT: u16 = 8080;
const NODES: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(30);
/// Time with traffic before the first screenshot. It fills the charts, which show five minutes.
const WARM_UP: Duration = Duration::from_mins(5);
/// Time between the loss of the quorum and the next screenshots. Requests wait for 10 s.
const OUTAGE_TIME: Duration = Duration::from_secs(15);

/// Takes screenshots of the web page, in normal operation and during an outage.
#[derive(Parser)]
#[command(name = "cargo xtask screenshots")]
struct Cli {
    /// Directory for the screenshots.
    directory: PathBuf,
}

fn main() -> ExitCode {
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        let flag = interruption().clone();
        if let Err(error) = signal_hook::flag::register(signal, flag) {
            eprintln!("screenshots: error: {error}");
            return ExitCode::FAILURE;
        }
    }
    match run(&Cli::parse().directory) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("screenshots: error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(directory: &Path) -> Result<()> {
    let lab = Lab::new(&Spec::for_test(NODES))?;
    let mut cluster = RaftCluster::start(&lab)?;
    cluster.wait_until_settled(TIMEOUT)?;
    let mut balancer = Balancer::with_configuration(&lab, &file_of_readme()?)?;
    balancer.start_process()?;
    balancer.wait_for_status("both services", TIMEOUT, |status| {
        !status.targets("write").is_empty() && status.targets("read").len() == NODES - 1
    })?;
    let mut browser = Browser::start(&lab, lab.balancer())?;
    browser.open("http://127.0.0.1:8404/")?;
    let clients = [
        SteadyLoad::start(lab.client(), (address::BALANCER, READ_PORT), 2),
        SteadyLoad::start(lab.client(), (address::BALANCER, WRITE_PORT), 1),
        SteadyLoad::start(lab.client(), (address::BALANCER, HTTP_PORT), 1),
    ];
    let plan = Plan {
        duration_max: 2 * WARM_UP,
        timeout: TIMEOUT,
        ..Plan::steady("page")
    };
    let _writes = WriteStream::start(lab.client(), (address::BALANCER, HTTP_PORT), &plan);
    pause(WARM_UP / 2);
    check_load(&clients)?;
    // Cause a failover, so that the charts and the timeline have an event.
    let leader = cluster.wait_for_leader(None, TIMEOUT)?;
    cluster.kill(leader)?;
    cluster.wait_for_leader(Some(leader), TIMEOUT)?;
    cluster.start_node(leader)?;
    pause(WARM_UP / 2);
    check_load(&clients)?;
    let is_healthy = "document.getElementById('summary').dataset.urgency === 'well'";
    browser.wait_until(TIMEOUT, is_healthy)?;
    take_screenshots(
        &mut browser,
        directory,
        "calm",
        [ColorScheme::Light, ColorScheme::Dark],
    )?;

    let leader = cluster.wait_for_leader(None, TIMEOUT)?;
    cluster.kill(leader)?;
    let next_leader = cluster.wait_for_leader(Some(leader), TIMEOUT)?;
    cluster.kill(next_leader)?;
    pause(OUTAGE_TIME);
    browser.wait_until(
        TIMEOUT,
        "document.getElementById('summary').dataset.urgency === 'now'",
    )?;
    take_screenshots(
        &mut browser,
        directory,
        "trouble",
        [ColorScheme::Dark, ColorScheme::Light],
    )?;
    for clients in clients {
        clients.stop();
    }
    let errors = browser.take_errors();
    if !errors.is_empty() {
        bail!("the browser reports errors: {errors:?}");
    }
    Ok(())
}

/// Returns the README's configuration, with the addresses of the lab's nodes and a port for HTTP.
fn file_of_readme() -> Result<String> {
    let (_, rest) = README
        .split_once("```toml\n")
        .context("no file in the README")?;
    let (file, _) = rest.split_once("```").context("the file has no end")?;
    // The sample cluster has its role on a port of its own.
    let mut file = file.replace("role.", &format!("check.port = {HEALTH_PORT}\nrole."));
    for id in 1..=NODES {
        let address = address::node(id);
        let server = format!(r#"{{ name = "n{id}", address = "{address}:{API_PORT}" }}"#);
        file = file.replace(&format!(r#""n{id}:{API_PORT}""#), &server);
    }
    let http = r#"pool = "kv", route = "leader", mode = "http", reads = "replicas-first""#;
    Ok(format!(
        "{file}http = {{ listen = \"*:{HTTP_PORT}\", {http} }}\n"
    ))
}

/// Checks that all clients still connect. This also keeps them running: a `SteadyLoad` stops by
/// itself if `wait_for_more` is not called for three minutes.
fn check_load(clients: &[SteadyLoad]) -> Result<()> {
    for clients in clients {
        ensure!(clients.wait_for_more(1, TIMEOUT), "a client gets no answer");
    }
    Ok(())
}

/// Takes a screenshot of a wide and of a narrow window.
fn take_screenshots(
    browser: &mut Browser,
    directory: &Path,
    scene: &str,
    schemes: [ColorScheme; 2],
) -> Result<()> {
    let sizes = [("wide", 1280, 1290), ("narrow", 360, 780)];
    for ((name, width, height), scheme) in sizes.into_iter().zip(schemes) {
        browser.resize(width, height)?;
        browser.set_color_scheme(scheme)?;
        browser.hide_scrollbars()?;
        // The page is redrawn with the next update.
        pause(Duration::from_secs(2));
        let file = directory.join(format!("{scene}-{name}.webp"));
        fs::create_dir_all(directory)?;
        fs::write(&file, browser.screenshot()?)
            .with_context(|| format!("cannot write {}", file.display()))?;
        println!("{}", file.display());
    }
    Ok(())
}
