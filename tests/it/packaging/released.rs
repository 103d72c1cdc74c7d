//! An upgrade from an earlier release must not interrupt connections.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use lb_bench::full_table::FullTable;
use lb_tests::balancer::Hook;
use lb_tests::http::Connection;
use lb_tests::lab::address;
use lb_tests::lab::address::Family;
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::wait::wait_until;
use lb_tests::{binaries, privileged};

use crate::fixture::WAIT_TIMEOUT;
use crate::forwarding::idle_ends;
use crate::pair::hosts::{HOSTS, Hosts, Session};

/// The commit of the last release.
pub const LAST: &str = "498dbb80";
/// The commit of release 0.1.0.
pub const FIRST: &str = "27bc59c4";
/// Number of copies of a real connection in the tables.
const CONNECTIONS: u32 = 100_000;
/// Number of real connections that are used before and after the upgrade.
const SESSIONS: usize = 50;
/// The idle timeouts: a long one during the upgrade, and a short one to let the flows expire.
const IDLE_TIMEOUTS: [&str; 2] = ["1h", "1s"];

fn upgrade_from(commit: &str) {
    privileged!();
    let Some(released) = built_file(commit, "") else {
        return;
    };
    let mut table =
        FullTable::start_program(Some(released), CONNECTIONS, IDLE_TIMEOUTS[0], "").unwrap();
    table.fill().unwrap();
    let client = table.lab.client().clone();
    let sessions = [address::WRITE, address::READ].into_iter().cycle();
    let mut sessions: Vec<Connection> = sessions
        .take(SESSIONS)
        .map(|service| {
            client
                .enter(|| Connection::open(service, WAIT_TIMEOUT))
                .unwrap()
        })
        .collect();
    let mut use_all_sessions = || {
        for session in &mut sessions {
            let answer = session.request("GET", "/whoami", None).unwrap();
            assert_eq!(answer.status, 200);
        }
    };
    use_all_sessions();
    let steady = SteadyLoad::start(&client, address::READ, 2);
    assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
    let before = table.balancer.stats().unwrap();

    table.balancer.kill().unwrap();
    table.balancer.set_program(None);
    assert!(steady.wait_for_more(50, WAIT_TIMEOUT));
    table.balancer.start_process().unwrap();
    table.balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    assert!(steady.wait_for_more(100, WAIT_TIMEOUT));
    use_all_sessions();

    let log = table.balancer.expect_log("adopted=true");
    let flows = table.balancer.flows().unwrap();
    assert!(flows.total >= u64::from(CONNECTIONS) + SESSIONS as u64);
    let after = table.balancer.stats().unwrap();
    let failures = steady.stop().failures;
    assert_eq!(failures, BTreeMap::new(), "{log}\n{:?}", after.verdicts);
    // The counters keep their values and names.
    for counted in &before.verdicts {
        let now = after.packets(&counted.reason);
        assert!(now >= counted.packets, "{counted:?}, but now {now}");
    }
    for reason in ["cut_off", "unknown_flow", "handshake_lost", "no_target"] {
        assert_eq!(after.packets(reason), 0, "{reason}");
    }

    // The agent can interpret the timestamps of both the old and the new kernel program, so it does
    // not remove active flows.
    let sweeps = table.sweeps().len();
    assert!(wait_until(WAIT_TIMEOUT, || table.sweeps().len() > sweeps + 1));
    use_all_sessions();
    let file = table.balancer.configuration();
    let toml = fs::read_to_string(file).unwrap();
    let toml = toml.replace(IDLE_TIMEOUTS[0], IDLE_TIMEOUTS[1]);
    // By default, a connection of the load stays for a minute if both ends closed it at the same time.
    fs::write(file, format!("timeouts = {{ rest = \"1s\" }}\n{toml}")).unwrap();
    table.balancer.reload().unwrap();
    let have_expired = wait_until(WAIT_TIMEOUT, || {
        let flows = table.balancer.flows();
        flows.is_ok_and(|flows| flows.total <= SESSIONS as u64 / 2)
    });
    assert!(have_expired, "{:?}", table.sweeps().last());
}

/// Returns the path of `lb` from an earlier commit, or of its package if `suffix` is `.deb`. Returns
/// `None` if xtask has not built the file and the test must be skipped.
pub fn built_file(commit: &str, suffix: &str) -> Option<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let file = root.join(format!("target/released/lb-{commit}{suffix}"));
    if file.exists() {
        return Some(file);
    }
    assert!(
        env::var_os("CI").is_none(),
        "lb of commit {commit} was not built; in a clone with history, start this test with: cargo xtask test NAME"
    );
    eprintln!(
        "SKIPPED: there is no lb of commit {commit}; `cargo xtask test NAME` builds it in a clone with history"
    );
    None
}

/// Starts a group in which the first balancer runs `program`.
fn start_with_one(program: PathBuf) -> Hosts {
    let mut hosts = Hosts::start(Hook::Tc, Family::V4, "nat");
    let old = &mut hosts.balancers[0];
    old.terminate().unwrap();
    old.set_program(program);
    old.start_process().unwrap();
    hosts
}

mod upgrade {
    use super::*;

    #[test]
    fn an_upgrade_from_the_last_release_loses_no_connection_and_refuses_none() {
        upgrade_from(LAST);
    }

    #[test]
    fn sessions_survive_moves_of_the_vip_to_and_from_the_last_release() {
        privileged!();
        let Some(released) = built_file(LAST, "") else {
            return;
        };
        let mut hosts = start_with_one(released);
        (0..HOSTS).for_each(|index| hosts.wait_until_connected(index));

        let mut sessions = Vec::new();
        for (active, next) in [(0, 1), (1, 0)] {
            hosts.move_vip(active);
            sessions.extend(hosts.open_to_each(hosts.lab.client()));
            hosts.wait_for_connections(&[next], sessions.len());
            hosts.move_vip(next);
            sessions.iter_mut().for_each(Session::assert_works);
        }

        let status = hosts.balancers[1].lb(&["status"]).unwrap();
        assert!(status.contains("runs lb 0.8.0, and this one"), "{status}");
        assert!(!status.contains("different configuration"), "{status}");
    }

    /// A package installs the new command before it restarts the agent, and keepalived runs it.
    #[test]
    fn the_commands_work_with_the_agent_of_the_last_release() {
        privileged!();
        let Some(released) = built_file(LAST, "") else {
            return;
        };
        let mut hosts = start_with_one(released);
        (0..HOSTS).for_each(|index| hosts.wait_until_connected(index));
        hosts.move_vip(0);
        let mut sessions = hosts.open_to_each(hosts.lab.client());
        hosts.wait_for_connections(&[1, 2], sessions.len());

        let old = &hosts.balancers[0];
        assert!(wait_until(WAIT_TIMEOUT, || old.lb(&["ready"]).is_ok()));
        assert!(old.lb(&["ready", "no-such-service"]).is_err());
        let status = old.lb(&["status"]).unwrap();
        assert!(status.starts_with("lb 0.8.0 "), "{status}");
        for command in ["stats", "flows", "events", "state"] {
            old.lb(&[command]).unwrap();
        }
        let mut check = Command::new(binaries::find("lb").unwrap());
        check.arg("check").arg("-f").arg(old.configuration());
        let check = hosts.host(0).output(&mut check).unwrap();
        assert!(check.status.success(), "{check:?}");

        let handover = old.lb(&["handover"]).unwrap();
        assert!(handover.contains("connections continue on"), "{handover}");
        hosts.move_vip(1);
        sessions.iter_mut().for_each(Session::assert_works);
    }
}

mod old_upgrades {
    use super::*;

    /// This release has pinned maps of layout 5, with counters for 34 verdict reasons.
    #[test]
    fn an_upgrade_from_e8e67a2_loses_no_connection_and_refuses_none() {
        upgrade_from("e8e67a2");
    }

    /// This release stores flows and sockets in buckets in its pinned maps.
    #[test]
    fn an_upgrade_from_4ad3d37_loses_no_connection_and_refuses_none() {
        upgrade_from("4ad3d37");
    }

    /// This release has maps of the full size and plain Maglev tables, and stores no features.
    #[test]
    fn an_upgrade_from_b67c731d_loses_no_connection_and_refuses_none() {
        upgrade_from("b67c731d");
    }

    #[test]
    fn an_upgrade_from_51cf901e_loses_no_connection_and_refuses_none() {
        upgrade_from("51cf901e");
    }

    #[test]
    fn an_upgrade_from_b3d5f108_loses_no_connection_and_refuses_none() {
        upgrade_from("b3d5f108");
    }

    #[test]
    fn an_upgrade_from_3a2c6c33_loses_no_connection_and_refuses_none() {
        upgrade_from("3a2c6c33");
    }

    #[test]
    fn an_upgrade_from_2ab8b39a_loses_no_connection_and_refuses_none() {
        upgrade_from("2ab8b39a");
    }

    /// This release has no lease for writes, and bypasses the firewall by default.
    #[test]
    fn an_upgrade_from_da738ba5_loses_no_connection_and_refuses_none() {
        upgrade_from("da738ba5");
    }

    /// The flows of this release have no acknowledgment numbers, and its IPv6 table has no room for them.
    #[test]
    fn an_upgrade_from_the_first_release_can_reset_its_idle_connections() {
        privileged!();
        if let Some(released) = built_file(FIRST, "") {
            idle_ends::check_resets_after_upgrade(&released);
        }
    }

    #[test]
    fn a_peer_that_is_too_old_is_named_with_its_upgrade() {
        privileged!();
        let Some(released) = built_file("da738ba5", "") else {
            return;
        };
        let mut hosts = start_with_one(released);
        hosts.wait_for(1, "the message", |status| {
            let mut problems = status.peers.iter().flat_map(|peer| &peer.problem);
            problems.any(|it| it.contains("lb 0.7.0, which is too old"))
        });
    }

    #[test]
    fn an_upgrade_from_the_first_release_loses_no_connection_and_refuses_none() {
        upgrade_from(FIRST);
    }
}
