//! Tests the life cycle of the agent: it is killed under load, replaced by the next agent, rejected
//! if another agent is running, and terminated without leaving anything behind.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use lb_tests::balancer::{DataPath, Hook, POOL, READ_SERVICE, Status, WRITE_SERVICE, unit};
use lb_tests::lab::address::Family;
use lb_tests::lab::{NIC, address};
use lb_tests::privileged;
use lb_tests::traffic::bulk::Transfer;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::wait::wait_until;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use crate::fixture::{Site, WAIT_TIMEOUT, test_each_data_path};

#[test]
fn connections_survive_a_killed_agent_under_load() {
    privileged!();
    check_kill_under_load(Hook::Native, Family::V4);
}

fn check_kill_under_load(hook: Hook, family: Family) {
    let mut site = Site::builder().hook(hook).family(family).start();
    let mut idle = site.connect().unwrap();
    idle.ping().unwrap();
    let steady = SteadyLoad::start(site.client(), family.read(), 3);
    let transfer = Transfer::start(site.client(), family.write(), 1);
    assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
    let before = site.balancer.stats().unwrap();
    let received = transfer.received();
    site.balancer.kill().unwrap();
    // Without an agent, existing and new connections continue to work.
    assert!(steady.wait_for_more(200, WAIT_TIMEOUT));
    assert!(wait_until(WAIT_TIMEOUT, || transfer.received() > received));
    let mut opened_without_agent = site.connect().unwrap();
    opened_without_agent.ping().unwrap();

    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
    let after = site.balancer.stats().unwrap();
    // Connections are also counted while there is no agent.
    for (service, at_least) in [(READ_SERVICE, 200), (WRITE_SERVICE, 1)] {
        let [before, after] = [&before, &after].map(|stats| stats.service(service));
        assert!(
            after.connections >= before.connections + at_least,
            "before {before:?}, after {after:?}"
        );
        assert_eq!((before.refused, after.refused), (0, 0));
    }
    let flows = site.lb_output(&["flows", "--service", WRITE_SERVICE]);
    assert!(flows.contains(&idle.client()), "{flows}");
    site.balancer.expect_log("adopted=true");
    idle.ping().unwrap();
    opened_without_agent.ping().unwrap();
    let bytes = transfer.stop().unwrap();
    let answers = steady.stop();
    println!(
        "{} connections, {} stalled, and {bytes} bytes during the restart",
        answers.total(),
        answers.stalled
    );
    let log = site.balancer.output();
    assert_eq!(answers.failures, BTreeMap::new(), "{log}");
    let final_stats = site.balancer.stats().unwrap();
    for reason in ["cut_off", "unknown_flow", "handshake_lost", "no_target"] {
        assert_eq!(final_stats.packets(reason), 0, "{reason}");
    }
}

#[test]
fn changing_the_hook_interrupts_no_connection() {
    privileged!();
    let mut site = Site::builder().hook(Hook::Generic).start();
    let mut idle = site.connect().unwrap();
    idle.ping().unwrap();
    let steady = SteadyLoad::start(site.client(), address::READ, 3);
    let file = site.balancer.configuration().to_owned();
    for (from, to) in [("xdp-generic", "tc"), ("tc", "xdp-generic")] {
        assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
        site.balancer.kill().unwrap();
        let toml = fs::read_to_string(&file).unwrap();
        let (old, new) = (format!("\"{from}\""), format!("\"{to}\""));
        fs::write(&file, toml.replacen(&old, &new, 1)).unwrap();
        site.balancer.start_process().unwrap();
        site.wait_for_all_targets();
        site.balancer.expect_log(&format!("hook={to}"));
        assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
        idle.ping().unwrap();
    }
    let answers = steady.stop();
    assert_eq!(answers.failures, BTreeMap::new());
    let stats = site.balancer.stats().unwrap();
    for reason in ["cut_off", "unknown_flow", "handshake_lost", "no_target"] {
        assert_eq!(stats.packets(reason), 0, "{reason}");
    }
}

#[test]
fn a_larger_slots_map_replaces_the_old_one_and_connections_survive() {
    privileged!();
    let mut site = Site::start(|_| {});
    let mut idle = site.connect().unwrap();
    idle.ping().unwrap();
    site.balancer.kill().unwrap();
    // Each service uses 2048 slots: more in total than the smallest map has.
    let services = (0..40).map(|index| {
        let listen = SocketAddrV4::new(address::VIP, 20_000 + index);
        format!(
            "[service.more{index}]\nlisten = \"{listen}\"\npool = \"{POOL}\"\nroute = \"replicas\"\n"
        )
    });
    let file = site.balancer.configuration().to_owned();
    let toml = fs::read_to_string(&file).unwrap() + &services.collect::<String>();
    fs::write(file, toml).unwrap();

    site.balancer.start_process().unwrap();
    let all = |status: &Status| (0..40).all(|i| status.targets(&format!("more{i}")).len() == 2);
    let what = "waiting for the new services";
    site.balancer
        .wait_for_status(what, WAIT_TIMEOUT, all)
        .unwrap();
    site.balancer.expect_log("adopted=true");
    idle.ping().unwrap();
    for port in [address::READ.port(), 20_000, 20_039] {
        let listen = SocketAddrV4::new(address::VIP, port);
        site.client().enter(|| request_node_id(listen)).unwrap();
    }
    let has_second_slots_map = |path: &Path| {
        fs::read_dir(path)
            .unwrap()
            .flatten()
            .any(|pin| pin.file_name() == "next-SLOTS")
    };
    for pins in fs::read_dir(site.lab.bpffs().join("lb")).unwrap().flatten() {
        assert!(!has_second_slots_map(&pins.path()));
    }
}

#[test]
fn pins_of_another_layout_are_reported_and_their_data_path_continues() {
    privileged!();
    let mut site = Site::start(|_| {});
    let mut open = site.connect().unwrap();
    site.balancer.kill().unwrap();
    let pin_root = site.lab.bpffs().join("lb");
    let [own_pins] = &pins(&pin_root)[..] else {
        panic!("{:?}", pins(&pin_root));
    };
    let old_layout_pins = pin_root.join(format!("{NIC}-v1"));
    fs::rename(own_pins, &old_layout_pins).unwrap();
    site.balancer.start_process().unwrap();
    let ended = wait_until(WAIT_TIMEOUT, || site.balancer.exit_status().is_some());
    assert!(ended, "{}", site.balancer.output());
    let agent_log = site.balancer.output();
    for part in ["eth0-v1 has the maps of another version", "layout 1"] {
        assert!(agent_log.contains(part), "{agent_log}");
    }
    open.ping().unwrap();
    site.connect().unwrap().ping().unwrap();
    assert_eq!(pins(&pin_root), [old_layout_pins]);
}

#[test]
fn an_incompatible_pinned_map_is_reported_and_its_data_path_continues() {
    privileged!();
    let mut site = Site::start(|_| {});
    let mut open = site.connect().unwrap();
    site.balancer.kill().unwrap();
    // Replace a pin with a map of another value size. This does not affect the attached program,
    // which keeps using its maps.
    let pin_directory = site.balancer.pins().unwrap();
    let at = |name| pin_directory.join(name);
    fs::rename(at("TARGETS_V6"), at("TARGETS_V4")).unwrap();
    let pins_before = pins(&pin_directory);

    site.balancer.start_process().unwrap();
    let ended = wait_until(WAIT_TIMEOUT, || site.balancer.exit_status().is_some());
    let agent_log = site.balancer.output();
    assert!(ended, "{agent_log}");
    for part in [
        "has maps that this version cannot use: TARGETS_V4 (value size",
        "`rm -r ",
    ] {
        assert!(agent_log.contains(part), "{agent_log}");
    }
    assert!(!agent_log.contains("adopted=true"), "{agent_log}");
    open.ping().unwrap();
    site.connect().unwrap().ping().unwrap();
    assert_eq!(pins(&pin_directory), pins_before);

    // Removing the directory, as the error suggests, fixes the problem.
    fs::remove_dir_all(&pin_directory).unwrap();
    site.balancer.take_exit_status().unwrap();
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    site.connect().unwrap().ping().unwrap();
}

#[test]
fn a_second_agent_is_rejected_and_changes_nothing() {
    privileged!();
    let site = Site::start(|_| {});
    let mut open = site.connect().unwrap();
    open.ping().unwrap();
    let run = site.lab.run_directory();
    let (bpffs, other_run_directory) = (site.lab.bpffs().to_owned(), run.join("elsewhere"));
    let mounted = Bpffs::mount(other_run_directory.join("bpf"));
    let other_bpffs = &mounted.0;
    unit::give_to_user(&other_run_directory).unwrap();
    let run_second_agent = |run: &Path, bpffs: &Path| {
        let mut command = Command::new(lb_tests::binaries::find("lb").unwrap());
        command.arg("run").arg("--config");
        command.arg(site.balancer.configuration());
        command.arg("--run-dir").arg(run);
        command.arg("--bpffs").arg(bpffs);
        unit::restrict(&mut command).unwrap();
        let output = site.lab.balancer().enter(move || command.output());
        let output = output.unwrap();
        assert_eq!(output.status.code(), Some(1));
        String::from_utf8(output.stderr).unwrap()
    };
    for (run, bpffs, expected_error) in [
        (run, &bpffs, "another agent uses"),
        (
            &other_run_directory,
            &bpffs,
            "another agent already serves eth0",
        ),
        (
            &other_run_directory,
            other_bpffs,
            "another agent already serves eth0, with its pins on another bpffs",
        ),
    ] {
        let stderr = run_second_agent(run, bpffs);
        assert!(stderr.contains(expected_error), "{stderr}");
        open.ping().unwrap();
        site.client()
            .enter(|| request_node_id(address::READ))
            .unwrap();
        assert_eq!(
            site.balancer.status().unwrap().pid,
            site.balancer.pid().unwrap()
        );
        assert!(!other_run_directory.join("lb.sock").exists());
    }
    assert_eq!(pins(other_bpffs), Vec::<PathBuf>::new());
}

test_each_data_path!(
    a_terminated_agent_leaves_nothing_behind,
    a_terminated_agent_also_removes_what_a_killed_one_left_behind,
    a_vip_that_was_on_the_nic_before_the_start_is_not_removed,
);

fn a_terminated_agent_leaves_nothing_behind(path: DataPath) {
    let mut site = Site::on(path).start();
    let mut open = site.connect().unwrap();
    open.ping().unwrap();
    let socket = site.balancer.socket();
    assert!(socket.exists());
    let has_program = site.nic("ip", &["link", "show"]).contains("prog/xdp");
    assert_eq!(has_program, path == DataPath::Kernel);
    assert!(addresses(&site).contains("10.87.0.100/32"));

    assert!(site.balancer.terminate().unwrap().success());
    assert!(!socket.exists());
    assert!(!site.nic("ip", &["link", "show"]).contains("prog/xdp"));
    assert!(!addresses(&site).contains("10.87.0.100"));
    assert!(addresses(&site).contains("10.87.0.10/24"));
    assert_eq!(pins(site.lab.bpffs()), Vec::<PathBuf>::new());
}

fn a_terminated_agent_also_removes_what_a_killed_one_left_behind(path: DataPath) {
    let mut site = Site::on(path).start();
    site.balancer.kill().unwrap();
    let has_program = site.nic("ip", &["link", "show"]).contains("prog/xdp");
    assert_eq!(has_program, path == DataPath::Kernel);
    assert!(addresses(&site).contains("10.87.0.100/32"));
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    assert!(site.balancer.terminate().unwrap().success());
    assert!(!site.nic("ip", &["link", "show"]).contains("prog/xdp"));
    assert!(!addresses(&site).contains("10.87.0.100"));
    assert!(!site.balancer.socket().exists());
    assert_eq!(pins(site.lab.bpffs()), Vec::<PathBuf>::new());
}

fn a_vip_that_was_on_the_nic_before_the_start_is_not_removed(path: DataPath) {
    let mut site = Site::on(path).start();
    assert!(site.balancer.terminate().unwrap().success());
    site.nic("ip", &["address", "add", "10.87.0.100/24", "dev"]);
    assert!(addresses(&site).contains("10.87.0.100/24"));
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    site.connect().unwrap().ping().unwrap();
    assert!(site.balancer.terminate().unwrap().success());
    assert!(addresses(&site).contains("10.87.0.100/24"));
    assert_eq!(addresses(&site).matches("10.87.0.100").count(), 1);
}

fn addresses(site: &Site) -> String {
    let shown = site.nic("ip", &["address", "show", "dev"]);
    assert!(shown.contains(NIC));
    shown
}

/// Returns the entries of a bpffs except the two files that the kernel creates.
fn pins(bpffs: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(bpffs).unwrap().flatten();
    let paths = entries.map(|entry| entry.path());
    paths
        .filter(|path| path.extension().is_none_or(|end| end != "debug"))
        .collect()
}

/// A bpffs of the test, unmounted when dropped.
struct Bpffs(PathBuf);

impl Bpffs {
    fn mount(path: PathBuf) -> Self {
        fs::create_dir_all(&path).unwrap();
        mount("bpf", &path, "bpf", MountFlags::empty(), None).unwrap();
        Self(path)
    }
}

impl Drop for Bpffs {
    fn drop(&mut self) {
        unmount(&self.0, UnmountFlags::DETACH).unwrap();
    }
}

mod variants {
    use super::*;

    /// If the pins are removed before the links are pinned, the start fails. If they are removed later,
    /// the agent pins everything again.
    #[test]
    fn if_pins_are_removed_during_a_start_it_fails_with_a_message_or_continues() {
        privileged!();
        let mut site = Site::start(|_| {});
        let own_pins = site.balancer.pins().unwrap();
        for pin in ["SLOTS", "link-"] {
            assert!(site.balancer.terminate().unwrap().success());
            site.balancer.start_process().unwrap();
            // Without a pause, because the agent opens its pins a moment after it has created the last.
            let deadline = Instant::now() + WAIT_TIMEOUT;
            let has_pin = || {
                let mut names = fs::read_dir(&own_pins).into_iter().flatten().flatten();
                names.any(|name| name.file_name().to_string_lossy().starts_with(pin))
            };
            while !has_pin() && Instant::now() < deadline {
                std::thread::yield_now();
            }
            let mut removed = false;
            let settled = wait_until(WAIT_TIMEOUT, || {
                removed = removed || fs::remove_dir_all(&own_pins).is_ok() || !own_pins.exists();
                removed && (site.balancer.exit_status().is_some() || site.balancer.status().is_ok())
            });
            assert!(settled, "{pin}: {}", site.balancer.output());
            if site.balancer.exit_status().is_some() {
                let expected_error =
                    format!("{} was removed while lb was starting", own_pins.display());
                site.balancer.expect_log(&expected_error);
                site.balancer.take_exit_status().unwrap();
                site.balancer.start_process().unwrap();
            }
            site.wait_for_all_targets();
            site.connect().unwrap().ping().unwrap();
        }
    }

    #[test]
    fn connections_survive_restarts_with_on_stop_leave() {
        privileged!();
        let mut site = Site::start(|configuration| {
            configuration.top = r#"on_stop = "leave""#.to_owned();
        });
        let mut open = site.connect().unwrap();
        let steady = SteadyLoad::start(site.client(), address::READ, 2);
        for _ in 0..3 {
            assert!(site.balancer.terminate().unwrap().success());
            assert!(!site.balancer.socket().exists());
            // Without an agent, existing and new connections continue to work.
            assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
            open.ping().unwrap();
            assert!(addresses(&site).contains("10.87.0.100/32"));
            site.balancer.start_process().unwrap();
            site.wait_for_all_targets();
            assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
        }
        open.ping().unwrap();
        site.balancer.expect_log_count("adopted=true", 3);
        assert_eq!(steady.stop().failures, BTreeMap::new());
    }
}

mod endurance {
    use super::*;

    #[test]
    fn more_services_than_the_maps_have_room_for_need_a_stop() {
        privileged!();
        let mut site = Site::start(|_| {});
        let mut idle = site.connect().unwrap();
        idle.ping().unwrap();
        // Two services already exist, and the maps have room for 1024.
        let services = (0..1023).map(|index| {
        let listen = SocketAddrV4::new(address::VIP, 20_000 + index);
        format!(
            "[service.more{index:04}]\nlisten = \"{listen}\"\npool = \"{POOL}\"\nroute = \"replicas\"\n"
        )
    });
        let file = site.balancer.configuration().to_owned();
        let toml = fs::read_to_string(&file).unwrap() + &services.collect::<String>();
        fs::write(file, toml).unwrap();
        let rejected = site.balancer.reload().unwrap_err().to_string();
        let cause = "more services than the BPF maps have room for";
        assert!(rejected.contains(cause), "{rejected}");

        let without_targets = |status: &Status| {
            let services = status.services.iter();
            services
                .filter(|service| service.targets.is_empty())
                .count()
        };
        let request = |site: &Site, port| {
            let listen = SocketAddrV4::new(address::VIP, port);
            site.client().enter(|| request_node_id(listen))
        };
        site.balancer.kill().unwrap();
        site.balancer.start_process().unwrap();
        let what = "waiting for all services but one";
        let all_but_one = |status: &Status| without_targets(status) == 1;
        site.balancer
            .wait_for_status(what, WAIT_TIMEOUT, all_but_one)
            .unwrap();
        idle.ping().unwrap();
        request(&site, 20_000).unwrap();
        site.balancer.expect_log("no room in the BPF maps");
        // Changes that need no more room in the maps are still possible.
        let server = format!("{POOL}/n3");
        site.balancer.lb(&["drain", &server]).unwrap();

        assert!(site.balancer.terminate().unwrap().success());
        site.balancer.start_process().unwrap();
        let what = "waiting for all services";
        let all = |status: &Status| without_targets(status) == 0;
        site.balancer
            .wait_for_status(what, WAIT_TIMEOUT, all)
            .unwrap();
        for port in [20_000, 21_022] {
            request(&site, port).unwrap();
        }
    }

    #[test]
    fn connections_survive_a_killed_agent_with_the_other_hooks() {
        privileged!();
        check_kill_under_load(Hook::Generic, Family::V6);
        check_kill_under_load(Hook::Tc, Family::V4);
    }
}
