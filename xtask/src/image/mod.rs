//! Builds the container image of `lb`, without a container engine and without a base image.

mod archive;
mod root;

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use lb_toolchain::output_of;
use serde_json::{Value, json};

use crate::package::VERSION;
use crate::packages::{Repository, recreate_directory};
use crate::workspace::Workspace;

const SECOND: u64 = 1_000_000_000;

/// Writes the image with `binary`, and returns the path of its archive.
pub fn build(workspace: &Workspace, binary: &Path) -> Result<PathBuf> {
    let repository = Repository::of(workspace, workspace.architecture());
    let architecture = repository.architecture.linux_name();
    let directory = workspace.output_directory("package");
    let output = directory.join(format!("lb-{VERSION}-{architecture}-image.tar"));
    // For the supported architectures, OCI uses the names of Debian.
    let architecture = repository.architecture.debian_name();
    let downloads = directory.join(format!("image-packages-{architecture}"));
    let root = directory.join("image-root");
    recreate_directory(&root)?;
    root::fill(
        &root,
        &root::download(&repository, &downloads)?,
        binary,
        workspace,
    )?;
    let image = archive::Image {
        tag: &format!("lb:{VERSION}"),
        architecture,
        created: source_date(workspace)?,
        settings: settings(last_commit(workspace, "%H")),
    };
    image.write(&root, &output)?;
    fs::remove_dir_all(root)?;
    Ok(output)
}

/// Returns how a container of the image is started.
fn settings(revision: Option<String>) -> Value {
    let labels = [
        ("title", Some("lb")),
        ("description", Some("A leader-aware layer-4 load balancer")),
        ("version", Some(VERSION)),
        ("revision", revision.as_deref()),
        ("licenses", Some(root::LICENSES)),
    ];
    let labels = labels.into_iter().filter_map(|(name, value)| {
        Some((format!("org.opencontainers.image.{name}"), json!(value?)))
    });
    // There is no `User`, because a container engine gives added capabilities only to root.
    json!({
        "Entrypoint": ["/usr/bin/lb"],
        "Cmd": ["run", "--watch-config"],
        "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin", "LB_CONTAINER=true"],
        "ExposedPorts": { "8404/tcp": {} },
        // With this volume, a read-only root file system needs no further option.
        "Volumes": { "/run/lb": {}, "/var/lib/lb": {} },
        "Labels": Value::Object(labels.collect()),
        // An extension of Docker, which other programs ignore.
        "Healthcheck": {
            "Test": ["CMD", "lb", "ready"],
            "Interval": 5 * SECOND,
            "Timeout": 5 * SECOND,
            "StartPeriod": 60 * SECOND,
            "Retries": 3,
        },
    })
}

/// Returns the time of the image and of its files, in seconds since 1970. It is not the current
/// time, so that each build of a commit has the same result.
fn source_date(workspace: &Workspace) -> Result<u64> {
    let seconds = env::var("SOURCE_DATE_EPOCH").ok();
    let seconds = seconds.or_else(|| last_commit(workspace, "%ct"));
    let seconds = seconds.map_or(Ok(0), |seconds| seconds.parse());
    seconds.context("SOURCE_DATE_EPOCH must be a number of seconds")
}

/// Returns a field of the last commit, or `None` if the source is not a clone.
fn last_commit(workspace: &Workspace, field: &str) -> Option<String> {
    let mut git = Command::new("git");
    git.args(["log", "-1", &format!("--format={field}")]);
    output_of(git.current_dir(workspace.source("")))
}
