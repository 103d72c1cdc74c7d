//! A data path only has the features and the room that its configuration needs, and gets more while
//! it forwards.

use std::collections::BTreeMap;
use std::fs;
use std::net::{SocketAddr, SocketAddrV4};

use lb_tests::balancer::{Configuration, Hook, POOL, READ_SERVICE, WRITE_SERVICE};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::{ReportedRole, Server, echo};
use lb_tests::lab::Spec;
use lb_tests::lab::address::{self, Family};
use lb_tests::privileged;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::traffic::steady_load::SteadyLoad;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, strict_lab};
use crate::monitoring::connection_log::log;
use crate::queue::QUEUE;

const MIB: u64 = 1 << 20;

/// The port of the first of the [`more_services`].
const FIRST_PORT: u16 = 20_000;

/// Returns the configuration of `count` services, with 2048 slots and three targets each.
fn more_services(count: u16) -> String {
    let service = |index| {
        let listen = SocketAddrV4::new(address::VIP, FIRST_PORT + index);
        format!(
            "\n[service.more{index}]\nlisten = \"{listen}\"\npool = \"{POOL}\"\nroute = \"any\"\n"
        )
    };
    (0..count).map(service).collect()
}

impl Site {
    fn reload_with(&mut self, change: impl FnOnce(&mut Configuration)) -> anyhow::Result<String> {
        change(&mut self.configuration);
        self.balancer.write(&self.configuration).unwrap();
        self.balancer.reload()
    }

    /// Checks how often the agent has replaced its programs.
    #[track_caller]
    fn expect_extensions(&self, count: usize) {
        self.balancer
            .expect_log_count("replaced the kernel programs", count);
    }

    /// Returns the bytes of all maps that the agent has opened, and the peak of its own memory.
    fn memory(&self) -> (u64, u64) {
        let process = format!("/proc/{}", self.balancer.pid().unwrap());
        let field = |text: &str, name: &str| -> Option<u64> {
            let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
            rest.split_whitespace().next()?.parse().ok()
        };
        let files = fs::read_dir(format!("{process}/fdinfo")).unwrap().flatten();
        let maps = files.filter_map(|file| {
            let text = fs::read_to_string(file.path()).ok()?;
            Some((field(&text, "map_id:")?, field(&text, "memlock:")?))
        });
        let maps = maps.collect::<BTreeMap<_, _>>().into_values().sum();
        let status = fs::read_to_string(format!("{process}/status")).unwrap();
        // These pages are the maps again, and the code, which is large in an unoptimized build.
        let own = field(&status, "VmHWM:").unwrap() - field(&status, "RssFile:").unwrap();
        (maps, own * 1024)
    }
}

#[test]
fn one_cluster_needs_little_memory() {
    privileged!();
    let mut site = Site::start(|configuration| configuration.write_service = QUEUE.to_owned());
    site.wait_for_queue();
    let (maps, peak) = site.memory();
    // The tables of connections take 29 MiB, and the copies of SYNs grow with the number of CPUs.
    let cpus = u64::from(aya::util::nr_cpus().unwrap().get());
    assert!(
        (29 * MIB..40 * MIB + cpus * MIB / 2).contains(&maps),
        "{maps}"
    );
    assert!(peak < 48 * MIB, "{peak}");
}

#[test]
fn a_reload_adds_features_and_room_and_no_client_notices() {
    privileged!();
    let mut site = Site::start(|configuration| configuration.write_service = QUEUE.to_owned());
    site.wait_for_queue();
    let client = Family::V4.client(1).to_string();
    let traced_writer = |site: &Site| site.balancer.trace(&client, WRITE_SERVICE).unwrap().server;
    assert_eq!(traced_writer(&site).unwrap().name, "n1");
    let mut idle = site.connect().unwrap();
    let steady = SteadyLoad::start(site.client(), address::READ, 2);
    assert!(steady.wait_for_more(20, WAIT_TIMEOUT));
    let before = site.target(2);
    site.reload_with(|configuration| configuration.read_route = "replicas")
        .unwrap();
    site.expect_extensions(0);

    let path = site.lab.run_directory().join("connections.log");
    let reloaded = site.reload_with(|configuration| {
        configuration.top = log("all", &path, "json");
        configuration.write_service += "\nsource = { connections = 2 }";
        configuration.read_service = more_services(43);
    });
    reloaded.unwrap();
    site.expect_extensions(1);
    assert!(steady.wait_for_more(20, WAIT_TIMEOUT));
    assert_eq!(steady.stop().failures, BTreeMap::new());
    idle.ping().unwrap();
    assert!(site.target(2).connections > before.connections);
    site.wait_for_stats("the log has lines", |stats| {
        stats.connection_log.is_some_and(|log| log.lines > 0)
            && fs::metadata(&path).is_ok_and(|file| file.len() > 0)
    });
    let last = SocketAddrV4::new(address::VIP, FIRST_PORT + 42);
    site.client().enter(|| request_node_id(last)).unwrap();
    assert_eq!(
        site.balancer.stats().unwrap().service("more42").connections,
        1
    );
    // The idle connection is older than the limit.
    let within_limit = [site.connect().unwrap(), site.connect().unwrap()];
    assert!(site.connect().is_err());
    within_limit.into_iter().for_each(Echo::abort);

    // The queue and the trace have their own programs, which must use the new slots, too.
    site.depose(2);
    let waiting = site.client().background(|| request_node_id(address::WRITE));
    site.wait_for_packets("queued", 1);
    site.set_role(2, ReportedRole::leader(3));
    assert_eq!(waiting.join().unwrap(), Ok(2));
    assert_eq!(traced_writer(&site).unwrap().name, "n2");
    assert!(idle.ping().is_err());
}

#[test]
fn local_clients_get_new_features_too() {
    privileged!(LocalClients);
    let spec = Spec::for_test(3).agent_as_root("other namespaces need CAP_SYS_ADMIN");
    let mut site = Site::builder().spec(spec).local_clients_only().start();
    let mut idle = site.connect().unwrap();
    let reloaded = site.reload_with(|configuration| {
        configuration.write_service = "source = { connections = 1 }".to_owned();
        configuration.read_service = more_services(5);
    });
    reloaded.unwrap();
    site.expect_extensions(1);
    idle.ping().unwrap();
    let within_limit = site.connect().unwrap();
    assert!(site.connect().is_err());
    drop(within_limit);
    site.set_role(1, ReportedRole::replica(2));
    site.set_role(2, ReportedRole::leader(2));
    site.wait_for_writer(Some(2));
    let writer = site.client().enter(|| request_node_id(address::WRITE));
    assert_eq!(writer, Ok(2));
}

#[test]
fn added_servers_get_counters() {
    privileged!();
    // 42 services with three servers leave room for three more servers.
    let mut site = Site::start(|configuration| configuration.read_service = more_services(40));
    site.open_read().unwrap();
    let _servers = [100, 101, 102, 103].map(|offset| {
        let address = SocketAddr::new(Family::V4.node(2), API_PORT + offset);
        let server = Server::start(site.lab.node(2), address, echo).unwrap();
        site.lb_output(&["add", POOL, &format!("s{offset}"), &address.to_string()]);
        server
    });
    site.wait_for_status("waiting for the added servers", |status| {
        status.targets("more39").len() == 7
    });
    // The fifth server needs wider entries in the tables, and the seventh more counters.
    site.expect_extensions(2);
    let stats = site.balancer.stats().unwrap();
    assert_eq!(stats.service(READ_SERVICE).connections, 1);
    site.connect().unwrap().ping().unwrap();
}

#[test]
fn a_reload_whose_programs_cannot_be_loaded_changes_nothing() {
    privileged!();
    let mut site = Site::start(|configuration| configuration.write_service = QUEUE.to_owned());
    // While the queue's program is loaded, the agent has more files than afterwards.
    site.wait_for_queue();
    let mut idle = site.connect().unwrap();
    let names = |site: &Site| -> Vec<_> {
        let pins = fs::read_dir(site.balancer.pins().unwrap()).unwrap();
        pins.flatten().map(|pin| pin.file_name()).collect()
    };
    let pins = names(&site);
    let files = fs::read_dir(format!("/proc/{}/fd", site.balancer.pid().unwrap()));
    // That is enough for the reload itself, but not for another handle of each map.
    let limit = files.unwrap().count() as u64 + 30;
    site.balancer.limit_open_files(Some(limit)).unwrap();
    let refused = site.reload_with(|configuration| configuration.read_service = more_services(33));
    let refused = refused.unwrap_err().to_string();
    assert!(refused.ends_with("; nothing has changed"), "{refused}");
    assert_eq!(names(&site), pins);
    idle.ping().unwrap();

    site.balancer.limit_open_files(None).unwrap();
    site.balancer.reload().unwrap();
    let last = SocketAddrV4::new(address::VIP, FIRST_PORT + 4);
    site.client().enter(|| request_node_id(last)).unwrap();
    idle.ping().unwrap();
}

#[test]
fn the_next_agent_keeps_a_feature_for_open_connections() {
    privileged!();
    let (lab, vip) = (strict_lab(Hook::Native), Family::V4.read());
    lab.add_vips_to_loopback(1).unwrap();
    let _program = lab.attach_decapsulation(1).unwrap();
    let _server = Server::start(lab.node(1), vip, echo).unwrap();
    let mut site = Site::builder().lab(lab).reads_from_all().start();
    let tunnel = "mode = \"ipip\"".to_owned();
    site.reload_with(|configuration| configuration.read_service = tunnel)
        .unwrap();
    let from = SocketAddr::new(Family::V4.unspecified(), 0);
    let mut tunnelled = site.client().enter(|| Echo::connect(from, vip)).unwrap();
    tunnelled.stream().set_nodelay(true).unwrap();
    tunnelled.ping().unwrap();

    site.configuration.read_service.clear();
    site.balancer.write(&site.configuration).unwrap();
    site.restart();
    site.wait_for_all_targets();
    tunnelled.ping().unwrap();
}
