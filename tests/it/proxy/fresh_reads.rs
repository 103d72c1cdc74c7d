//! `fresh_reads` with real nodes that answer from their own data, and two balancers that share nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use lb_tests::balancer::Balancer;
use lb_tests::cluster::{RaftCluster, api_address};
use lb_tests::deployment::START_TIMEOUT;
use lb_tests::lab::address::{self, Family};
use lb_tests::lab::{Lab, Spec};
use lb_tests::privileged;
use lb_tests::traffic::read_back::Client;
use lb_tests::traffic::sampling::Sampler;
use lb_tests::wait::wait_until;

const FRESH_PORT: u16 = 8080;
/// The same service without the key.
const PLAIN_PORT: u16 = 8081;

/// On a busy machine, unoptimized nodes that keep writing snapshots of a growing store are more than the
/// default of 20 ms behind. The leader would then rightly get all reads.
const CATCH_UP_TIME: &str = "500ms";

fn lb_toml() -> String {
    let servers = [1, 2, 3].map(|id| address::node(id).to_string());
    let keys = r#"pool = "kv", mode = "http", route = "leader", reads = "replicas-first""#;
    format!(
        r#"hook = "none"
[pool.kv]
system = "raft-node"
server = {servers:?}
[service]
fresh = {{ listen = "*:{FRESH_PORT}", {keys}, fresh_reads = true, catch_up_time = "{CATCH_UP_TIME}" }}
plain = {{ listen = "*:{PLAIN_PORT}", {keys} }}
"#
    )
}

/// The answers to the reads of one client.
#[derive(Debug, Default)]
struct Counts {
    all: AtomicU64,
    at_followers: AtomicU64,
    stale: AtomicU64,
}

/// Clients that write through one balancer, and read each write back through the same or the other one.
struct Load(Vec<(Arc<Counts>, Sampler<()>)>);

impl Load {
    fn start(lab: &Lab, port: u16) -> Self {
        let clients = [[1, 1], [1, 2], [2, 1]].map(|way| {
            let connect = |number| Client::new((Family::V4.nth_balancer(number), port));
            let ([mut writer, mut reader], mut keys) = (way.map(connect), 0);
            let counts = Arc::new(Counts::default());
            let own = Arc::clone(&counts);
            let sampler = Sampler::start(lab.nat_client(), Duration::from_millis(2), move || {
                keys += 1;
                let key = format!("{port}-{}{}-{keys}", way[0], way[1]);
                if let Ok(read) = writer.write(&key).and_then(|()| reader.read(&key)) {
                    own.stale.fetch_add(read.is_stale.into(), Relaxed);
                    (own.at_followers).fetch_add(read.is_from_follower.into(), Relaxed);
                    own.all.fetch_add(1, Relaxed);
                }
            });
            (counts, sampler)
        });
        Self(clients.into())
    }

    fn get(&self, counter: fn(&Counts) -> &AtomicU64) -> Vec<u64> {
        Vec::from_iter(self.0.iter().map(|(own, _)| counter(own).load(Relaxed)))
    }

    /// Waits until a counter of each client has grown, and checks that no read was stale.
    #[track_caller]
    fn expect_fresh(&self, counter: fn(&Counts) -> &AtomicU64) {
        let before = self.get(counter);
        let has_grown = wait_until(START_TIMEOUT, || {
            let mut pairs = self.get(counter).into_iter().zip(&before);
            pairs.all(|(now, before)| now >= before + 20)
        });
        assert_eq!(self.get(|it| &it.stale), [0; 3], "stale reads");
        assert!(has_grown, "{before:?}, then {:?}", self.get(counter));
    }

    #[track_caller]
    fn expect_fresh_followers(&self) {
        self.expect_fresh(|it| &it.at_followers);
    }
}

#[test]
fn no_read_misses_a_write_through_transfers_crashes_and_restarts() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(3).balancers(2).steady_cluster()).unwrap();
    let mut cluster = RaftCluster::new(&lab).snapshot_every(50);
    (1..=3).for_each(|id| cluster.start_node(id).unwrap());
    let mut balancers = Balancer::on_each(&lab, &lb_toml()).unwrap();
    for balancer in &mut balancers {
        balancer.use_descriptor_store().unwrap();
        balancer.start_process().unwrap();
    }
    let settle = |cluster: &RaftCluster| {
        let leader = cluster.wait_until_settled(START_TIMEOUT).unwrap();
        (leader, leader % 3 + 1)
    };
    let (fresh, plain) = (Load::start(&lab, FRESH_PORT), Load::start(&lab, PLAIN_PORT));
    fresh.expect_fresh_followers();

    // A follower gets no entries, but keeps its role for a while.
    let (leader, follower) = settle(&cluster);
    lab.disconnect_nodes(leader, follower).unwrap();
    fresh.expect_fresh(|it| &it.all);
    lab.reconnect_nodes(leader, follower).unwrap();

    for _ in 0..2 {
        let transfers = || {
            let mut leader = Client::new(api_address(settle(&cluster).0));
            let answer = (lab.client()).enter(|| leader.request("POST", "/transfer", None));
            answer.is_ok_and(|it| it.status == 200)
        };
        assert!(wait_until(START_TIMEOUT, transfers));
        fresh.expect_fresh_followers();
    }

    for kills_leader in [true, false, true, false] {
        let (leader, follower) = settle(&cluster);
        let node = if kills_leader { leader } else { follower };
        cluster.kill(node).unwrap();
        fresh.expect_fresh_followers();
        cluster.start_node(node).unwrap();
        settle(&cluster);
        fresh.expect_fresh_followers();
    }

    // This follower returns before a check has missed it, with older data than it has reported.
    let (_, follower) = settle(&cluster);
    cluster.kill(follower).unwrap();
    cluster.start_node(follower).unwrap();
    settle(&cluster);
    fresh.expect_fresh_followers();

    assert!(balancers[0].terminate().unwrap().success());
    balancers[1].kill().unwrap();
    for balancer in &mut balancers {
        balancer.start_process().unwrap();
    }
    fresh.expect_fresh_followers();

    let [all, stale] = [plain.get(|it| &it.all), plain.get(|it| &it.stale)];
    println!("without the key, {stale:?} of {all:?} reads were stale");
    let [all, at_followers] = [fresh.get(|it| &it.all), fresh.get(|it| &it.at_followers)];
    println!("with the key, followers answered {at_followers:?} of {all:?}");
    assert_ne!(stale, [0; 3], "this load cannot show stale reads");
}
