//! The defaults of `lb run --container`, with which the image works without options.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use lb_config::{Config, Hook, Mode, Web};
use lb_kernel::load::prepare_container;
use tracing::info;

/// What the container allows.
#[derive(Debug)]
pub struct Container {
    has_own_network: bool,
    /// Is only found out once, because a reload cannot change the hook.
    has_kernel_path: OnceLock<bool>,
}

impl Container {
    /// Inspects the container in which this process runs.
    pub fn detect() -> Self {
        Self::with_nics(Path::new("/sys/class/net"))
    }

    /// `nics` has a directory for each NIC. A container cannot compare its network namespace with
    /// that of the host, but only a host has NICs with a device, or bridges.
    fn with_nics(nics: &Path) -> Self {
        let is_of_host = |nic: PathBuf| {
            ["device", "bridge"]
                .iter()
                .any(|name| nic.join(name).exists())
        };
        let has_own_network = fs::read_dir(nics)
            .is_ok_and(|mut nics| nics.all(|nic| nic.is_ok_and(|nic| !is_of_host(nic.path()))));
        Self {
            has_own_network,
            has_kernel_path: OnceLock::new(),
        }
    }

    /// Changes the settings that the file leaves open.
    pub(super) fn apply_defaults(&self, config: &mut Config, has_web_address: bool, bpffs: &Path) {
        config.web.accepts_container_names = true;
        // On the host's network, other machines would reach the port without a published port.
        if !has_web_address && self.has_own_network && config.cgroup.cgroup().is_none() {
            let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, Web::LISTEN.port()));
            config.web.listen = Some(address);
        }
        if allows_proxy(config)
            && !self
                .has_kernel_path
                .get_or_init(|| select_kernel_path(bpffs))
        {
            config.hook = Hook::None;
            for service in config.services.values_mut() {
                service.mode = service.mode.without_kernel();
            }
        }
    }
}

/// Returns true if the file leaves the hook open, and asks for nothing that only the kernel program
/// can do.
fn allows_proxy(config: &Config) -> bool {
    let mut services = config.services.values();
    config.hook == Hook::Auto
        && config.peers.is_none()
        && config.cgroup.cgroup().is_none()
        && services.all(|service| matches!(service.mode, Mode::Nat | Mode::Proxy | Mode::Http))
}

/// Returns true if the container can run the kernel program. Logs the result with its reason.
fn select_kernel_path(bpffs: &Path) -> bool {
    let prepared = prepare_container(bpffs);
    match &prepared {
        Ok(()) => info!("using the kernel path, because the container has the privileges for eBPF"),
        Err(reason) => info!("using the proxy, because {reason}"),
    }
    prepared.is_ok()
}

/// Returns true if the text of a valid `lb.toml` has the key `listen` in `[web]`.
pub(super) fn sets_web_address(text: &str) -> bool {
    // If this parser rejects the text, the web port is not opened to other hosts.
    let table = text.parse::<toml::Table>();
    table.map_or(true, |table| {
        table
            .get("web")
            .is_some_and(|web| web.get("listen").is_some())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::SMALLEST_CONFIG;

    /// Returns the address of the web port for a file with these `lines`, if sysfs has this `entry`.
    fn web_address(lines: &str, entry: &str) -> String {
        let nics = tempfile::tempdir().unwrap();
        fs::create_dir_all(nics.path().join(entry)).unwrap();
        // With an explicit hook, nothing is mounted.
        let text = format!("hook = \"tc\"\n{lines}\n{SMALLEST_CONFIG}");
        let mut config = Config::parse(&text).unwrap();
        let container = Container::with_nics(nics.path());
        container.apply_defaults(&mut config, sets_web_address(&text), Path::new(""));
        config
            .web
            .listen
            .map(|it| it.to_string())
            .unwrap_or_default()
    }

    #[test]
    fn the_web_port_is_open_to_other_containers_unless_the_file_has_its_address() {
        assert_eq!(web_address("", "eth0"), "0.0.0.0:8404");
        assert_eq!(web_address("web.hosts = [\"a\"]", "eth0"), "0.0.0.0:8404");
        assert_eq!(
            web_address("web.listen = \"127.0.0.1:8404\"", "eth0"),
            "127.0.0.1:8404"
        );
        assert_eq!(web_address("web.listen = \"none\"", "eth0"), "");
    }

    #[test]
    fn the_web_port_stays_on_loopback_in_the_network_of_a_host() {
        for (lines, entry) in [
            ("", "eth0/device"),
            ("", "docker0/bridge"),
            ("cgroup = \"/\"", "eth0"),
        ] {
            assert_eq!(web_address(lines, entry), "127.0.0.1:8404", "{entry}");
        }
    }
}
