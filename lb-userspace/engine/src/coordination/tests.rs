//! Tests of the decisions that need no running agent.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use lb_api::Grade;
use lb_config::{Command, ReportedCommand};

use super::choices::{peer_choices, rank};
use super::confirmations::{Outcome, outcome};
use super::peer::NOTICE_TIMEOUT;
use super::standing::Observation;
use super::*;
use crate::tests::fixtures::{SMALLEST_CONFIG, clock, server_address};
use crate::{FirstChoice, Leader, Reach};

const SECOND: Duration = Duration::from_secs(1);

fn host(number: u8) -> IpAddr {
    [10, 0, 1, number].into()
}

fn link(connected: bool, synced: bool) -> PeerStatus {
    PeerStatus {
        connected,
        synced,
        problem: (!connected).then(|| "no answer".to_owned()),
        ..PeerStatus::new(host(2))
    }
}

/// Returns the observation of a balancer whose servers have been UP from `start` until `now`.
fn observe(start: Instant, now: Instant, link: PeerStatus) -> Observation {
    Observation {
        has_working_peer: link.connected,
        links: vec![link],
        reach: Reach {
            last_answer: Some(now),
            up_since: Some(start),
            ..Reach::default()
        },
        ..Observation::default()
    }
}

#[test]
fn a_new_agent_only_waits_for_connections_that_it_can_lack() {
    let (off, syncing) = (link(false, false), link(true, false));
    // Link, VIP, adopted table, last balancer, and whether the agent waits.
    for (link, has_vip, is_adopted, is_last, waits) in [
        (&off, false, false, false, true),
        (&off, false, true, false, true),
        (&off, false, true, true, false),
        (&off, true, false, false, false),
        (&syncing, true, true, false, false),
        (&syncing, true, false, false, true),
        (&syncing, false, true, true, true),
    ] {
        let start = Instant::now();
        let mut rating = Rating::new(is_adopted, is_last, start);
        let mut grade_after = |seconds| {
            let now = start + seconds * SECOND;
            let mut seen = observe(start, now, link.clone());
            seen.has_vip = has_vip;
            rating.update(&seen, now);
            rating.standing(now).fitness.grade
        };
        let case = format!("{link:?} {has_vip} {is_adopted} {is_last}");
        assert_eq!(grade_after(1) == Grade::NotSynced, waits, "{case}");
        assert_eq!(grade_after(30), Grade::Fit, "{case}");
    }
}

#[test]
fn a_balancer_suspects_its_own_network_if_it_loses_peer_and_servers_together() {
    for is_answered_afterwards in [false, true] {
        let start = Instant::now();
        let at = |seconds| start + seconds * SECOND;
        let mut rating = Rating::new(false, false, start);
        rating.update(&observe(start, at(10), link(true, true)), at(10));
        let answer = at(if is_answered_afterwards { 11 } else { 9 });
        let mut seen = observe(start, answer, link(false, false));
        rating.update(&seen, at(11));
        seen.reach = Reach::default();
        rating.update(&seen, at(12));
        let standing = rating.standing(at(12));
        assert_eq!(standing.fitness.grade, Grade::NoServer);
        assert_eq!(standing.may_be_isolated, !is_answered_afterwards);
        // After an isolation, the other balancer may have new connections.
        rating.update(&observe(at(20), at(21), link(false, false)), at(21));
        let waits = rating.standing(at(21)).fitness.grade == Grade::NotSynced;
        assert_eq!(waits, !is_answered_afterwards);
        rating.update(&observe(at(20), at(26), link(false, false)), at(26));
        assert!(rating.standing(at(26)).is_last);
    }
}

#[test]
fn the_balancer_with_the_vip_decides_and_otherwise_the_oldest() {
    let outlook = |has_vip, since_ms, server| {
        let choice = FirstChoice {
            server: server_address(server),
            down: BTreeSet::new(),
        };
        let mut outlook = Outlook::default();
        outlook.fitness.has_vip = has_vip;
        outlook.choices.insert("s".into(), choice);
        outlook.choices_since_ms.insert("s".into(), since_ms);
        outlook
    };
    let decided = |own: Option<(bool, u64)>, peers: &[Outlook]| -> Option<SocketAddr> {
        let own = own.map(|(has_vip, since_ms)| rank(has_vip, since_ms, host(1)));
        peer_choices((2..).map(host).zip(peers), |_| own)["s"].decided
    };
    let standbys = [outlook(false, 20, 2), outlook(false, 10, 3)];
    assert_eq!(decided(Some((true, 30)), &standbys), None);
    assert_eq!(decided(Some((false, 10)), &standbys), None);
    assert_eq!(
        decided(Some((false, 30)), &standbys),
        Some(server_address(3))
    );
    assert_eq!(decided(None, &standbys), Some(server_address(3)));
    let with_active = [outlook(true, 20, 2), outlook(false, 10, 3)];
    assert_eq!(
        decided(Some((false, 5)), &with_active),
        Some(server_address(2))
    );
}

#[test]
fn a_difference_lasts_until_the_balancers_agree_or_the_peer_hangs() {
    let outlook = |number: u8| {
        let leader = Leader {
            name: format!("n{number}").into(),
            address: server_address(number),
            term: None,
        };
        let mut outlook = Outlook::default();
        outlook.leaders.insert("kv".into(), Some(leader));
        outlook
    };
    let start = Instant::now();
    let mut peer = Peer::new(start);
    let notice = Notice {
        outlook: Some(outlook(1)),
        ..Notice::default()
    };
    peer.receive(&Arc::new(notice), start);
    let mut report = |own, time| {
        peer.compare(&outlook(own), start + time);
        peer.report(&CommandLog::default(), None, start + time)
    };
    assert_eq!(report(2, SECOND).different_leaders[0].since_ms, 0);
    assert_eq!(report(3, 2 * SECOND).different_leaders[0].since_ms, 1000);
    assert_eq!(report(1, 3 * SECOND).different_leaders, []);
    assert_eq!(report(2, 4 * SECOND).different_leaders[0].since_ms, 0);
    let hanging = report(2, NOTICE_TIMEOUT);
    assert_eq!(hanging.fitness.grade, Grade::Unreachable);
    assert_eq!(hanging.different_leaders, []);
}

#[test]
fn settings_are_only_compared_within_a_release() {
    let digests = |digest| BTreeMap::from([("pool.kv".to_owned(), digest)]);
    let outlook = Outlook {
        digests: Arc::new(digests(1)),
        ..Outlook::default()
    };
    let notice = Notice {
        outlook: Some(outlook),
        ..Notice::default()
    };
    let now = Instant::now();
    let mut peer = Peer::new(now);
    peer.receive(&Arc::new(notice), now);
    let differences = |own| {
        peer.report(&CommandLog::default(), own, now)
            .different_settings
    };
    let other = digests(2);
    assert_eq!(differences(Some(&other)), ["pool.kv"]);
    assert!(differences(None).is_empty());
}

#[test]
fn the_answer_says_why_a_balancer_has_not_confirmed() {
    let (clock, mut log) = (clock(), CommandLog::default());
    let listener = "s".into();
    let command = Command::Resume { listener };
    let commands = [(log.record(command.clone(), host(1), false, clock), command)];
    let describe = |link, reported: Option<&[ReportedCommand]>| {
        format!("{:?}", outcome(&commands, &link, reported))
    };
    let applied = log.report(clock);
    let confirmed = outcome(&commands, &link(true, true), Some(&applied));
    assert_eq!(confirmed, Outcome::Confirmed);
    assert!(describe(link(true, true), Some(&[])).starts_with("Open(\"it has not answered"));
    assert!(describe(link(true, true), None).starts_with("Open(\"it has not answered"));
    assert!(describe(link(false, false), None).starts_with("Failed(\"it is not connected"));
}

/// The content of `peers.json`, in the format of the first release that has this file.
const STORED: &str = r#"{
  "commands": {
    "entries": [{
      "stamp": { "time_ms": 1800000000000, "origin": "10.0.1.2" },
      "command": { "change": { "change": "weight", "pool": "p", "server": "n1", "weight": 3 } },
      "start": { "since_unix_ms": 1800000000000, "since_uptime": { "boot_id": 1, "ms": 5 } },
      "is_local": false,
      "progress": { "refused": "there is no pool p" }
    }],
    "shared_time": [1800000000000, { "since_unix_ms": 1800000000000 }]
  },
  "is_last": true
}"#;

#[test]
fn the_next_agent_loads_the_commands_unless_it_has_no_peers() {
    let alone = SMALLEST_CONFIG;
    let peers = "peers = { balancers = [\"10.0.1.1\", \"10.0.1.2\"], key_file = \"/key\" }";
    let start = |file: &str| {
        let file = Config::parse(file).unwrap();
        let saved = serde_json::from_str(STORED).unwrap();
        Coordination::start(&file, saved, vec![link(false, false)], true, clock())
    };
    let coordination = start(&format!("vips = \"external\"\n{peers}\n{alone}")).unwrap();
    assert_eq!(coordination.own_address, host(1));
    assert!(coordination.saved.commands.is_ahead_of(&[]) && coordination.saved.is_last);
    assert!(start(alone).is_none());
}

#[test]
fn a_balancer_only_yields_to_one_that_serves_all_of_its_services_and_more() {
    let config = crate::tests::fixtures::write_and_read();
    let (names, digests) = (
        Vec::from_iter(config.services.keys().cloned()),
        Arc::new(config.digests()),
    );
    let (agent, _) = crate::Agent::new(config, Default::default(), Instant::now());
    let set = |indexes: &[usize]| {
        indexes
            .iter()
            .map(|&index| names[index].clone())
            .collect::<BTreeSet<_>>()
    };
    let yields = |own: &[usize], theirs: &[usize]| {
        let mut peer = Outlook {
            digests: Arc::clone(&digests),
            ..Outlook::default()
        };
        peer.fitness.without_target = set(theirs);
        coverage::serves_more(&peer, &set(own), &agent)
    };
    assert!(yields(&[0], &[]) && yields(&[0, 1], &[1]));
    assert!(!yields(&[0], &[1]) && !yields(&[0], &[0]) && !yields(&[], &[]));
}

#[test]
fn an_unknown_command_does_not_discard_its_notice() {
    let text = r#"{"commands": [{"command": "of a newer release"}], "outlook": {}}"#;
    assert!(
        serde_json::from_str::<Notice>(text)
            .unwrap()
            .outlook
            .is_some()
    );
}
