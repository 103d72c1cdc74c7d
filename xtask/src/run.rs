//! `cargo xtask run`: starts the lab, the tour, or `lb` on a real interface. Without privileges, the
//! lab and the tour run on loopback.

use std::ffi::OsString;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, bail, ensure};
use clap::Args;
use lb_toolchain::{output_of, which};

use crate::build::{Binaries, Profile, installed};
use crate::consent;
use crate::privileges::{Need, Privileges};
use crate::setup::{self, Purpose};
use crate::step::exec;
use crate::workspace::Workspace;

#[derive(Args)]
pub struct Options {
    /// Your cluster, to run `lb` on this host instead of the demo: for example,
    /// raft://n1:8081,n2:8081,n3:8081 or patroni://db1
    #[arg(group = "cluster")]
    url: Option<String>,
    /// Run the tour: write, read, kill the leader, check the data, and transfer the leadership
    #[arg(long, conflicts_with_all = ["interface", "cluster"])]
    tour: bool,
    /// Attach `lb` to this interface, with native XDP if its driver has it. Needs a URL or --config
    #[arg(long, requires = "cluster", value_name = "IF")]
    interface: Option<String>,
    /// Configuration file of `lb`, instead of a URL
    #[arg(long, group = "cluster", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Optimize everything, for large configurations and for less memory. This build takes several
    /// times as long [default: only the kernel program, the proxy and the checks]
    #[arg(long)]
    release: bool,
    /// With a URL: which servers get the reads. Without it, the followers of a Raft service only get
    /// them if they have /replica. With gRPC, `followers` makes NOT_SERVING mark a follower
    #[arg(long, requires = "url", value_name = "WORD", value_parser = ["followers", "leader"])]
    reads: Option<String>,
    /// With a URL: a further port, which selects a server for each HTTP request. The demo always has one
    #[arg(long, requires = "url", conflicts_with_all = ["config", "tour"], value_name = "PORT")]
    http: Option<NonZeroU16>,
    /// With --http: followers get the reads at that port, and no read misses an acknowledged write. The
    /// nodes must report their position in the header X-Raft-Last-Applied
    #[arg(long, requires = "http", conflicts_with_all = ["config", "tour"])]
    fresh_reads: bool,
    /// With --http: the certificate and its chain, for TLS at that port
    #[arg(long, requires = "http", conflicts_with_all = ["config", "tour"], value_name = "FILE")]
    http_certificate: Option<PathBuf>,
    /// The private key of --http-certificate [default: it is in that file]
    #[arg(long, requires = "http_certificate", value_name = "FILE")]
    http_key: Option<PathBuf>,
    /// The CA certificates of the clients, which then need a certificate at the port of --http. It is
    /// then the only port, unless the servers demand a certificate themselves
    #[arg(long, requires = "http_certificate", value_name = "FILE")]
    http_client_ca: Option<PathBuf>,
    /// The file with the certificate and key that lb shows to the servers for the clients of --http.
    /// It must carry no rights
    #[arg(long, requires = "http_client_ca", value_name = "FILE")]
    http_server_certificate: Option<PathBuf>,
    /// With a raft:// URL: the service that is only SERVING on the leader, in gRPC's health service
    #[arg(long, requires = "url", conflicts_with_all = ["config", "tour"], value_name = "NAME")]
    grpc_service: Option<String>,
    /// Further options for `lb run`
    #[arg(last = true, requires = "cluster")]
    lb_options: Vec<OsString>,
}

/// Installs and builds what is needed, and replaces this process with the selected program.
pub fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    if options.url.is_some() || options.config.is_some() {
        return run_on_host(workspace, options);
    }
    let privileges = get_privileges(Need::Lab, "the demo runs on loopback, with lb as a proxy");
    let profile = options.profile();
    let workspace = &setup::prepare(workspace, privileges, Purpose::Running)?;
    announce(profile);
    Binaries::lab(profile).build(workspace)?;
    let mut lab = Command::new(workspace.binary(profile, "lab"));
    lab.arg(if options.tour { "tour" } else { "up" });
    exec(&mut privileges.unwrap_or(Privileges::Own).apply(lab))
}

fn run_on_host(workspace: &Workspace, options: &Options) -> Result<()> {
    options.check()?;
    let privileges = get_privileges(
        Need::Balancer,
        "lb can only be a proxy; a file needs hook = \"none\"",
    );
    let may_start =
        privileges.is_none() || options.link_question().is_none_or(|it| consent::ask(&it));
    let workspace = &setup::prepare(workspace, privileges, Purpose::Building)?;
    let program = provide_lb(workspace, options.profile())?;
    let privileges = privileges.unwrap_or(Privileges::Own);
    let typed = format!("{}{}", privileges.prefix(), program.display());
    if !may_start {
        bail!(
            "lb is built, but not started. To keep the link up, put hook = \"tc\" at the top of a \
             file, such as that of `lb init URL`, and run: {typed} run FILE"
        );
    }
    eprintln!("xtask: in another terminal, run: {typed} stats");
    let mut lb = Command::new(program);
    lb.args(options.lb_arguments());
    exec(&mut privileges.apply(lb))
}

/// Returns the path of `target/release/lb`, which is the build of `profile` or a better one.
fn provide_lb(workspace: &Workspace, profile: Profile) -> Result<PathBuf> {
    let program = installed::path(workspace);
    if profile == Profile::Release {
        announce(profile);
        Binaries::lb(profile).build(workspace)?;
        return Ok(program);
    }
    match installed::inspect(workspace) {
        installed::State::Optimized => {
            eprintln!(
                "xtask: optimized build: {} is up to date",
                program.display()
            );
            return Ok(program);
        }
        installed::State::Outdated => eprintln!(
            "xtask: the optimized {} is out of date, and is replaced; --release updates it",
            program.display()
        ),
        installed::State::NotOptimized => {}
    }
    announce(profile);
    Binaries::lb(profile).build(workspace)?;
    installed::copy_quick_build(workspace)?;
    Ok(program)
}

/// Prints which build runs, and when the other one is better.
fn announce(profile: Profile) {
    if profile == Profile::Release {
        eprintln!(
            "xtask: optimized build; for a few clusters, the quick one without --release is enough"
        );
    } else {
        eprintln!(
            "xtask: quick build: the kernel program, the proxy and the checks are optimized; for \
             dozens of clusters, or to use less memory, add --release"
        );
    }
}

/// Prints the `consequence` if there are no privileges.
fn get_privileges(need: Need, consequence: &str) -> Option<Privileges> {
    let report = |why: &anyhow::Error| eprintln!("xtask: {why}\nxtask: {consequence}");
    Privileges::get(need).inspect_err(report).ok()
}

impl Options {
    fn profile(&self) -> Profile {
        if self.release {
            Profile::Release
        } else {
            Profile::Dev
        }
    }

    /// Returns the options for TLS at the port of `--http`, each with its file.
    fn http_files(&self) -> impl Iterator<Item = (&str, &Path)> {
        let files = [
            ("--http-certificate", &self.http_certificate),
            ("--http-key", &self.http_key),
            ("--http-client-ca", &self.http_client_ca),
            ("--http-server-certificate", &self.http_server_certificate),
        ];
        (files.into_iter()).filter_map(|(option, file)| Some((option, file.as_deref()?)))
    }

    /// Finds typing errors before the build, which takes minutes.
    fn check(&self) -> Result<()> {
        // With sudo, `lb` may be able to read a directory that the user cannot.
        let is_missing = |file: &Path| file.try_exists().is_ok_and(|exists| !exists);
        if let Some(file) = self.config.as_ref().filter(|file| is_missing(file)) {
            bail!(
                "{} does not exist; the README shows a file, and a URL needs none",
                file.display()
            );
        }
        if let Some((option, file)) = self.http_files().find(|(_, file)| is_missing(file)) {
            bail!("{option}: {} does not exist", file.display());
        }
        if let Some(url) = &self.url {
            ensure!(
                url.contains("://"),
                "the URL has no system; write raft://HOST:PORT,HOST:PORT, or --config FILE"
            );
        }
        if let Some((name, ip)) = self.interface.as_ref().zip(which("ip")) {
            let link = output_of(Command::new(ip).args(["link", "show", "dev", name]));
            ensure!(
                link.is_some(),
                "there is no interface {name}; `ip -brief address` lists them"
            );
        }
        Ok(())
    }

    /// Returns the question to ask if `lb` may attach XDP to a real NIC.
    fn link_question(&self) -> Option<String> {
        let nic = match &self.interface {
            Some(name) if Path::new("/sys/devices/virtual/net").join(name).exists() => return None,
            Some(name) => name,
            None => "a NIC of this host",
        };
        Some(format!(
            "lb may attach XDP to {nic}, for which many drivers take the link down for some \
             seconds. Start lb after the build?"
        ))
    }

    fn lb_arguments(&self) -> Vec<OsString> {
        let mut arguments = vec![OsString::from("run")];
        arguments.extend(self.url.iter().map(OsString::from));
        if let Some(file) = &self.config {
            arguments.extend(["--config".into(), file.into()]);
        }
        if let Some(word) = &self.reads {
            arguments.extend(["--reads", word].map(OsString::from));
        }
        if let Some(port) = self.http {
            arguments.extend(["--http".into(), port.to_string().into()]);
        }
        if self.fresh_reads {
            arguments.push("--fresh-reads".into());
        }
        for (option, file) in self.http_files() {
            arguments.extend([option.into(), file.into()]);
        }
        if let Some(name) = &self.grpc_service {
            arguments.extend(["--grpc-service", name].map(OsString::from));
        }
        if let Some(name) = &self.interface {
            arguments.extend(["--interface", name, "--prefer-xdp"].map(OsString::from));
        }
        [arguments, self.lb_options.clone()].concat()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::FromArgMatches as _;

    use super::*;
    use crate::build::LAB_PACKAGES;

    fn parse(line: &str) -> Result<Options> {
        let command = Options::augment_args(clap::Command::new("run").no_binary_name(true));
        Ok(Options::from_arg_matches(
            &command.try_get_matches_from(line.split(' '))?,
        )?)
    }

    #[test]
    fn an_interface_needs_a_url_or_a_file() {
        let arguments = |line| parse(line).unwrap().lb_arguments().join(" ".as_ref());
        assert_eq!(
            arguments("--interface eth0 raft://a:1 -- --tls"),
            "run raft://a:1 --interface eth0 --prefer-xdp --tls"
        );
        assert_eq!(
            arguments("raft://a --http 8080 --reads followers"),
            "run raft://a --reads followers --http 8080"
        );
        assert_eq!(
            arguments("raft://a --grpc-service kv.Leader"),
            "run raft://a --grpc-service kv.Leader"
        );
        let fresh = "raft://a --http 8080 --fresh-reads";
        assert_eq!(arguments(fresh), format!("run {fresh}").as_str());
        let tls = "raft://a --http 8443 --http-certificate a --http-key b --http-client-ca c \
                   --http-server-certificate d";
        assert_eq!(arguments(tls), format!("run {tls}").as_str());
        assert_eq!(arguments("--config a.toml"), "run --config a.toml");
        for line in [
            "--interface eth0",
            "--config a raft://a",
            "--tour raft://a",
            "--http 8080",
            "--tour --http 8080",
            "--config a --grpc-service kv.Leader",
            "--config a --http 8080",
            "raft://a --http 0",
            "raft://a --fresh-reads",
            "--tour --fresh-reads",
            "raft://a --http-certificate a",
            "raft://a --http 8443 --http-key a",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
        for line in [
            "--config /no/such/file",
            "n1:8081",
            "raft://a --http 1 --http-certificate /no/such/file",
        ] {
            assert!(parse(line).unwrap().check().is_err(), "{line}");
        }
    }

    /// Writes a workspace with the packages of the lab. Its `lb` prints its `opt-level`.
    fn write_workspace(root: &Path) -> Workspace {
        let write = |path: &str, text: &str| {
            fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            fs::write(root.join(path), text).unwrap();
        };
        let members = [&LAB_PACKAGES[..], &["lb-ebpf"]].concat();
        write(
            "Cargo.toml",
            &format!("[workspace]\nresolver = '3'\nmembers = {members:?}"),
        );
        for name in members {
            let manifest = format!("[package]\nname = '{name}'\nedition = '2024'");
            write(&format!("{name}/Cargo.toml"), &manifest);
            write(&format!("{name}/src/lib.rs"), "");
        }
        let script = r#"fn main() {
            println!("cargo::rustc-env=LEVEL={}", std::env::var("OPT_LEVEL").unwrap());
            println!("cargo::rerun-if-changed=../lb-ebpf/src");
        }"#;
        write("lb-userspace/build.rs", script);
        write(
            "lb-userspace/src/bin/lb.rs",
            r#"fn main() { print!(env!("LEVEL")) }"#,
        );
        Workspace::at(root.to_owned())
    }

    #[test]
    fn an_optimized_lb_is_used_as_long_as_it_is_up_to_date() {
        let root = tempfile::Builder::new()
            .prefix("a space")
            .tempdir()
            .unwrap();
        let workspace = write_workspace(root.path());
        let level = |profile| {
            let program = provide_lb(&workspace, profile).unwrap();
            assert_eq!(program, root.path().join("target/release/lb"));
            output_of(&mut Command::new(program)).unwrap()
        };
        assert_eq!(level(Profile::Dev), "0");
        for source in ["lb-userspace/src/lib.rs", "lb-ebpf/src/lib.rs"] {
            assert_eq!(level(Profile::Release), "3");
            assert_eq!(level(Profile::Dev), "3");
            fs::write(workspace.source(source), "// changed").unwrap();
            assert_eq!(level(Profile::Dev), "0", "{source}");
            // The copy is newer than all sources, but it is not optimized.
            assert_eq!(
                installed::inspect(&workspace),
                installed::State::NotOptimized
            );
        }
    }

    #[test]
    fn only_a_virtual_interface_needs_no_question() {
        let question = |line| parse(line).unwrap().link_question();
        assert_eq!(question("--interface lo raft://a"), None);
        assert!(
            question("--interface enp9s9 raft://a")
                .unwrap()
                .contains("enp9s9")
        );
        assert!(question("--config a.toml").is_some());
    }
}
