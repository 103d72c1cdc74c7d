//! The present decides: after arbitrary answers and with arbitrary stored files, the leader of a
//! healthy cluster has the writes within 10 s. No procedure has to explain the history.

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use lb_engine::TICK;
use lb_engine::balancer::{Round, StateFile};
use serde_json::{Value as Json, json};

use crate::balancer::{BalancerHost, POOL};
use crate::checker::Service;
use crate::scenario::{Feature, Scenario, choose};
use crate::servers::{Host, Servers, System, address};
use crate::{milliseconds, seconds};

const HOSTS: Range<Host> = 1..7;

struct History {
    scenario: Scenario,
    servers: Servers,
    file: Vec<Host>,
    host: BalancerHost,
    rng: Rng,
}

impl History {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let system = System::ALL[seed as usize % System::ALL.len()];
        let can_search = matches!(system, System::Postgresql | System::Mysql | System::Redis);
        let scenario = Scenario {
            seed,
            system,
            balancers: 1,
            features: (can_search && rng.bool())
                .then_some(Feature::Search)
                .into_iter()
                .collect(),
            latency: milliseconds(choose(&mut rng, &[1, 200])),
            steps: Vec::new(),
        };
        let mut servers = Servers::new(system);
        servers.add_cluster(3);
        Self {
            host: BalancerHost::new(0, &scenario, None, rng.fork()),
            file: (1..=rng.usize(1..5)).collect(),
            scenario,
            servers,
            rng,
        }
    }

    /// Lets the time pass, in which the servers keep their answers.
    fn pass(&mut self, time: Duration) {
        let end = self.servers.now + time;
        while self.servers.now < end {
            self.host.resume(&self.scenario, &self.file, &self.servers);
            self.host.run(Round::default(), &self.servers);
            self.host.view.end_tick();
            self.servers.now += TICK;
        }
    }

    fn any_address(&mut self) -> String {
        let port = lb_config::System::find(self.scenario.system.word())
            .unwrap()
            .port()
            .unwrap();
        format!("{}:{port}", address(self.rng.usize(HOSTS)))
    }

    /// Returns a `clusters.json` of release 0.3.0. The history has written those of this release.
    fn any_record(&mut self) -> Json {
        let clusters = [
            json!(null),
            json!("1"),
            json!("2"),
            json!("main/1"),
            json!("main/2"),
        ];
        let mut words = serde_json::Map::new();
        for _ in HOSTS {
            let (address, rng) = (self.any_address(), &mut self.rng);
            let word = json!({
                "address": address, "cluster": clusters[rng.usize(..5)],
                "membership": choose(rng, &["unknown", "member", "stranger"]),
                "role": choose(rng, &["leader", "replica", "unknown"]),
                "term": rng.bool().then(|| rng.u64(..9)),
                "node": rng.usize(HOSTS).to_string(), "source": rng.usize(HOSTS).to_string(),
                "is_deposed": rng.bool(), "since_unix_ms": 0,
            });
            words.insert(address.split(':').next().unwrap().to_owned(), word);
        }
        let (named, witness, rng) = (self.any_address(), self.any_address(), &mut self.rng);
        let announcement =
            json!({ "address": named, "term": rng.u64(..9), "sentinels": rng.u8(..7) });
        json!({ POOL: {
            "cluster": clusters[rng.usize(..5)], "restarts": rng.u8(..3),
            "certainty": choose(rng, &["open", "provisional", "confirmed"]),
            "leader": address(rng.usize(HOSTS)), "words": words,
            "announcement": rng.bool().then_some(announcement),
            "hearsay": { "10.87.1.2": { "address": witness, "term": rng.u64(..9) } },
        }})
    }

    fn any_member_list(&mut self) -> Json {
        let addresses = std::collections::BTreeSet::from([self.any_address(), self.any_address()]);
        let members = addresses.iter().enumerate().map(|(index, address)| {
            json!({ "name": format!("m{index}"), "address": address, "check_address": address })
        });
        json!({ POOL: { "members": members.collect::<Json>(), "file": [self.any_address()] } })
    }

    fn step(&mut self) {
        let now = self.servers.now;
        match self.rng.u8(..10) {
            0 => self.host.kill(now),
            1 => self.host.reboot(now),
            2 => {
                self.host.reboot(now);
                let files = [
                    (StateFile::Clusters, self.any_record()),
                    (StateFile::Members, self.any_member_list()),
                ];
                self.host
                    .files
                    .extend(files.map(|(file, content)| (file, content.to_string())));
            }
            _ => self.servers.scramble(&mut self.rng),
        }
        let time = choose(&mut self.rng, &[100, 600, 1500, 4000]);
        self.pass(milliseconds(time));
    }
}

/// Returns what has happened if the leader of the healthy cluster does not get the writes.
fn find_failure(seed: u64) -> Option<String> {
    let mut history = History::new(seed);
    for _ in 0..history.rng.u8(1..10) {
        history.step();
    }
    let mut members = history.file.clone();
    if let [named] = members[..] {
        // All hosts include the members that the balancer knows.
        members.extend(HOSTS.filter(|&host| host != named));
    }
    let leader = choose(&mut history.rng, &history.file);
    history.servers.heal(&members, leader, &mut history.rng);
    let healed = history.servers.now;
    history.pass(seconds(10));
    for _ in 0..10 {
        let History {
            servers,
            host,
            scenario,
            file,
            ..
        } = &history;
        if !host.view.serves(servers, Service::Write) {
            let log = host
                .log
                .iter()
                .map(|(at, line)| format!("\n{at:.1?} {line}"));
            let (leader, log) = (servers.cluster().leader, String::from_iter(log));
            return Some(format!(
                "seed {seed}, {scenario}: n{leader} of {file:?} has led since {healed:?}{log}"
            ));
        }
        history.pass(milliseconds(300));
    }
    None
}

fn expect_no_failure(seeds: impl IntoIterator<Item = u64>) {
    let failures = Vec::from_iter(seeds.into_iter().filter_map(find_failure));
    assert!(
        failures.is_empty(),
        "{} failures; the first: {}",
        failures.len(),
        failures[0]
    );
}

#[test]
fn the_leader_of_a_healthy_cluster_has_the_writes_after_any_history() {
    expect_no_failure(0..70);
    // Stored identities and sources that no answer corrects, late members, and a former stranger.
    expect_no_failure([257, 504, 966, 2632, 2687, 4443]);
}

mod endurance {
    mod extended {
        #[test]
        #[ignore = "takes long: cargo xtask test endurance"]
        fn many_arbitrary_histories() {
            super::super::expect_no_failure(70..3000);
        }
    }
}
