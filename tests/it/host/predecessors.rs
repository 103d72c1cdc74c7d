//! A start adopts or removes all that the previous agent has left, whatever has changed in the file.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use lb_tests::balancer::{DataPath, Hook};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::{ReportedRole, Server};
use lb_tests::lab::address::{self, Family};
use lb_tests::lab::{NIC, ThreadCgroup};
use lb_tests::privileged;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::wait::wait_until;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, ip};

const BRIDGE: &str = "br-app";

fn restart(site: &mut Site) {
    site.balancer.write(&site.configuration).unwrap();
    site.restart();
}

#[test]
fn any_change_of_the_interfaces_keeps_the_one_data_path() {
    privileged!();
    let mut site = Site::builder().hook(Hook::Tc).start();
    ip(
        site.lab.balancer(),
        &format!("link add {BRIDGE} up type bridge"),
    );
    let mut session = site.connect().unwrap();
    for interfaces in [&[BRIDGE, NIC][..], &[NIC], &[BRIDGE], &[NIC]] {
        site.configuration.interfaces = interfaces.into();
        restart(&mut site);
        let directories = fs::read_dir(site.lab.bpffs().join("lb")).unwrap();
        let directories: Vec<_> = directories.map(|entry| entry.unwrap().path()).collect();
        assert_eq!(directories.len(), 1, "{directories:?}");
        for nic in [NIC, BRIDGE] {
            let link = directories[0].join(format!("link-tc-{nic}"));
            assert_eq!(link.symlink_metadata().is_ok(), interfaces.contains(&nic));
        }
        let addresses = site.nic("ip", &["address", "show", "dev"]);
        let has_vip = addresses.contains(&address::VIP.to_string());
        assert_eq!(has_vip, interfaces.contains(&NIC), "{interfaces:?}");
        // The connection is lost with its interface.
        if interfaces == [BRIDGE] {
            ip(site.client(), "neighbour flush all");
            site.configuration.interfaces = vec![NIC];
            restart(&mut site);
            site.wait_for_all_targets();
            session = site.connect().unwrap();
        }
        session.ping().unwrap();
    }
}

#[test]
fn a_restart_makes_room_for_the_first_ipv6_service_and_reports_what_it_cannot_change() {
    privileged!();
    let mut site = Site::builder().hook(Hook::Tc).start();
    let mut session = site.connect().unwrap();
    let (listen, server) = (
        Family::V6.write(),
        SocketAddr::new(Family::V6.node(1), API_PORT + 9),
    );
    let _server = Server::echo(site.lab.node(1), server).unwrap();
    site.configuration.read_service = format!(
        "[pool.six]\nserver = \"{server}\"\n\
         [service.six]\nlisten = \"{listen}\"\npool = \"six\"\nroute = \"any\""
    );
    restart(&mut site);
    site.wait_for_status("the new service", |it| !it.targets("six").is_empty());
    let any = SocketAddr::new(Family::V6.unspecified(), 0);
    let connect = || site.client().enter(|| Echo::connect(any, listen));
    assert!(wait_until(WAIT_TIMEOUT, || connect().is_ok()));
    let mut all: Vec<Echo> = (0..40).map(|_| connect().unwrap()).collect();
    all.iter_mut().for_each(|it| it.ping().unwrap());
    session.ping().unwrap();
    let is_reported = |site: &Site| {
        site.lb_output(&["status"])
            .contains("smaller than `[limits]`")
    };
    assert!(!is_reported(&site));

    site.configuration.top = "limits.connections = 200000".to_owned();
    restart(&mut site);
    assert!(is_reported(&site));
    session.ping().unwrap();
}

/// The keys that decide where programs are attached.
#[derive(Clone, Copy)]
struct Setup<'a> {
    cgroup: Option<&'a ThreadCgroup>,
    interfaces: &'a [&'static str],
    /// `None` stands for `hook = "none"`.
    hook: Option<Hook>,
}

impl<'a> Setup<'a> {
    const ON_NIC: Self = Self {
        cgroup: None,
        interfaces: &[NIC],
        hook: Some(Hook::Tc),
    };

    const fn only(cgroup: &'a ThreadCgroup) -> Self {
        Self {
            cgroup: Some(cgroup),
            interfaces: &[],
            ..Self::ON_NIC
        }
    }

    /// Replaces the agent of `site` by one with these keys.
    fn restart(self, site: &mut Site) {
        let configuration = &mut site.configuration;
        let key = |cgroup: &ThreadCgroup| format!("cgroup = \"{}\"", cgroup.path());
        configuration.top = self.cgroup.map(key).unwrap_or_default();
        configuration.interfaces = self.interfaces.into();
        configuration.hook = self.hook.unwrap_or(Hook::Tc);
        configuration.data_path = self.hook.map_or(DataPath::Proxy, |_| DataPath::Kernel);
        site.balancer.write(&site.configuration).unwrap();
        site.balancer.kill().unwrap();
        site.balancer.start_process().unwrap();
        site.wait_for_status("waiting for the next agent", |_| true);
    }

    /// Checks that the host has exactly the programs and the VIP of these keys.
    fn expect_attached(self, site: &Site) {
        let log = site.balancer.output();
        let directories = data_paths(site);
        assert_eq!(directories.len(), usize::from(self.hook.is_some()), "{log}");
        let pins = directories.iter().flat_map(fs::read_dir).flatten();
        let pins = Vec::from_iter(pins.map(|pin| pin.unwrap().file_name().into_string().unwrap()));
        let count = |prefix: &str| pins.iter().filter(|pin| pin.starts_with(prefix)).count();
        let cgroups = usize::from(self.cgroup.is_some());
        assert_eq!(count("socket-lb_connect4"), cgroups, "{pins:?}");
        for hook in Hook::ALL {
            let expected = usize::from(self.hook == Some(hook)) * self.interfaces.len();
            assert_eq!(
                count(&format!("link-{}-", hook.name())),
                expected,
                "{pins:?}"
            );
        }
        let addresses = site.nic("ip", &["address", "show", "dev"]);
        let has_vip = addresses.contains(&address::VIP.to_string());
        assert_eq!(has_vip, self.interfaces.contains(&NIC), "{log}");
        assert!(!log.contains(ABANDONED), "{log}");
    }
}

const ABANDONED: &str = "has no agent";

fn data_paths(site: &Site) -> Vec<PathBuf> {
    let entries = fs::read_dir(site.lab.bpffs().join("lb"))
        .into_iter()
        .flatten();
    entries.map(|entry| entry.unwrap().path()).collect()
}

/// Opens a connection to the write service from a process in `cgroup` on the balancer's host.
fn connect_locally(site: &Site, cgroup: &ThreadCgroup) -> Echo {
    let (host, any) = (site.lab.balancer(), SocketAddr::from(([0; 4], 0)));
    let connect = || host.enter(|| Echo::connect(any, address::WRITE.into()));
    let mut session = cgroup.enter(connect).unwrap();
    session.ping().unwrap();
    session
}

/// Starts a site whose agent only steers `cgroup`.
fn site_for(cgroup: &ThreadCgroup) -> Site {
    let mut site = Site::builder().hook(Hook::Tc).start();
    Setup::only(cgroup).restart(&mut site);
    site.wait_for_writer(Some(1));
    site
}

#[test]
fn after_the_removal_of_cgroup_its_clients_follow_the_leader() {
    privileged!(LocalClients);
    let cgroup = ThreadCgroup::new().unwrap();
    let mut site = site_for(&cgroup);
    let mut session = connect_locally(&site, &cgroup);
    Setup::ON_NIC.restart(&mut site);
    Setup::ON_NIC.expect_attached(&site);
    session.ping().unwrap();

    site.set_role(1, ReportedRole::replica(2));
    site.set_role(2, ReportedRole::leader(2));
    site.wait_for_writer(Some(2));
    assert!(wait_until(WAIT_TIMEOUT, || session.ping().is_err()));
    let host = site.lab.balancer();
    let answer = cgroup.enter(|| host.enter(|| request_node_id(address::WRITE)));
    assert_eq!(answer, Ok(2));
}

mod variants {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn each_change_of_cgroup_interface_and_hook_leaves_nothing_behind() {
        privileged!(LocalClients);
        let first = ThreadCgroup::new().unwrap();
        let second = first.create_sibling("second").unwrap();
        let mut site = Site::builder().hook(Hook::Tc).start();
        ip(
            site.lab.balancer(),
            &format!("link add {BRIDGE} up type bridge"),
        );
        let setups = [
            Setup::ON_NIC,
            Setup::only(&first),
            Setup::only(&second),
            Setup {
                cgroup: Some(&first),
                interfaces: &[BRIDGE],
                hook: Some(Hook::Generic),
            },
            Setup {
                hook: None,
                ..Setup::ON_NIC
            },
        ];
        // The number of setups is prime, so the steps of each length pass all of them. Together, they
        // make each change once.
        for step in 1..setups.len() {
            for position in 1..=setups.len() {
                let setup = setups[position * step % setups.len()];
                setup.restart(&mut site);
                setup.expect_attached(&site);
            }
        }
    }

    #[test]
    fn the_last_valid_file_finds_the_data_path_that_a_failed_start_has_adopted() {
        privileged!(LocalClients);
        let cgroup = ThreadCgroup::new().unwrap();
        let mut site = site_for(&cgroup);
        let mut session = connect_locally(&site, &cgroup);
        let host = site.lab.balancer().clone();
        ip(&host, &format!("link add {BRIDGE} up type bridge"));
        // A bridge has no native XDP, so this fails before a program is replaced.
        let without_xdp = Setup {
            cgroup: None,
            interfaces: &[BRIDGE],
            hook: Some(Hook::Native),
        };
        without_xdp.restart(&mut site);
        site.balancer.expect_log("the last valid file");
        Setup::only(&cgroup).expect_attached(&site);

        // The port is taken, so this fails after the programs are attached.
        let _listener = host.enter(|| TcpListener::bind("127.0.0.1:7000")).unwrap();
        site.configuration.read_service = "[service.taken]\nlisten = \"127.0.0.1:7000\"\n\
            pool = \"kv\"\nroute = \"any\"\nmode = \"proxy\""
            .to_owned();
        Setup::ON_NIC.restart(&mut site);
        site.balancer.expect_log("7000");
        Setup::only(&cgroup).expect_attached(&site);
        session.ping().unwrap();
    }

    #[test]
    fn a_hook_without_a_stored_name_is_removed_if_it_has_our_servers_and_else_reported() {
        privileged!(LocalClients);
        for has_our_servers in [true, false] {
            let cgroup = ThreadCgroup::new().unwrap();
            let mut site = site_for(&cgroup);
            let mut session = connect_locally(&site, &cgroup);
            let is_reported = |site: &Site| site.lb_output(&["status"]).contains(ABANDONED);
            // This is what an agent of release 0.6.0 has stored after the change.
            let names = site.balancer.socket().with_file_name("vip-interfaces.json");
            fs::write(names, format!("[\"{NIC}\"]")).unwrap();
            if !has_our_servers {
                for server in &mut site.configuration.servers {
                    server.address.set_port(API_PORT + 9);
                }
            }
            Setup::ON_NIC.restart(&mut site);
            site.balancer.expect_log(ABANDONED);
            if !has_our_servers {
                // The agent removes a hook after 5 s.
                std::thread::sleep(std::time::Duration::from_secs(7));
                assert!(is_reported(&site));
                session.ping().unwrap();
                // The exit code says that the other data path is in use.
                let _ = site.balancer.detach();
            }
            assert!(wait_until(WAIT_TIMEOUT, || !is_reported(&site)));
            assert_eq!(data_paths(&site).len(), 1);
            assert!(session.ping().is_err());
        }
    }
}
