//! Three hosts, each with etcd, Patroni, `lb` and keepalived, which can lose power and boot again.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use lb_tests::balancer::Balancer;
use lb_tests::http::{self, Connection};
use lb_tests::lab::{Lab, NIC, Process, Spec, ThreadCgroup, address};
use lb_tests::wait::wait_for;
use serde_json::{Value, json};

use super::session::Session;
use crate::examples::keepalived_init::{has_address, init, keepalived, without_script_security};
use crate::examples::servers::{NodeFailure, Servers, copy, directory_of};
use crate::fixture::{WAIT_TIMEOUT, ip};
use crate::pair::replication::write_key;

const EXAMPLE: &str = "three-hosts";
/// The IDs of the hosts.
pub const IDS: [usize; 3] = [1, 2, 3];
/// Timeout for a start or a failover of Patroni.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(120);
/// Longer waits are printed, to explain a slow run.
const LONG_WAIT: Duration = Duration::from_secs(10);
const STREAMING_REPLICAS: &str = "select count(*) from pg_stat_replication \
                                  where state = 'streaming' and application_name like 'n_'";
const POSTGRESQL_PORT: u16 = 5432;
const PATRONI_PORT: u16 = 8008;
const ETCD_PORT: u16 = 2379;

/// `lb` and keepalived on a host that has power.
struct Daemons {
    keepalived: Process,
    balancer: Balancer,
}

/// The hosts of the example, in a lab.
pub struct Hosts {
    // The fields are dropped in this order, so the lab and the cgroups must be last.
    daemons: [Option<Daemons>; 3],
    servers: Servers,
    toml: String,
    keepalived_file: PathBuf,
    boots: usize,
    pub lab: Lab,
    /// The cgroup of each host's own clients.
    pub cgroups: [ThreadCgroup; 3],
}

impl Hosts {
    /// Starts the cluster, and then the balancers with the files of `lb init`.
    pub fn start() -> Self {
        let first = ThreadCgroup::new().unwrap();
        let [second, third] = ["n2", "n3"].map(|name| first.create_sibling(name).unwrap());
        let lab = Lab::new(&Spec::for_test(3)).unwrap();
        let mut hosts = Self {
            daemons: [None, None, None],
            servers: Servers::start_after(&lab, EXAMPLE, adapt_patroni).unwrap(),
            toml: String::new(),
            keepalived_file: lab.run_directory().join("keepalived.conf"),
            boots: 0,
            lab,
            cgroups: [first, second, third],
        };
        hosts.wait_for_cluster();
        hosts.write_files();
        for id in IDS {
            hosts.start_daemons(id);
        }
        hosts
    }

    /// Runs the commands of the README, and checks that they print the files of the example.
    fn write_files(&mut self) {
        let example = |name| fs::read_to_string(directory_of(EXAMPLE).join(name)).unwrap();
        let arguments = "10.87.0.11 --peers servers --vip 10.87.0.100";
        assert!(example("README.md").contains(&format!("lb init {arguments} >")));
        let toml = init(self.lab.node(1), &arguments.split(' ').collect::<Vec<_>>());
        assert_eq!(toml, example("lb.toml"));
        let file = directory_of(EXAMPLE).join("lb.toml");
        let text = init(
            self.lab.node(1),
            &["--keepalived", "-f", file.to_str().unwrap()],
        );
        assert_eq!(text, example("keepalived.conf"));
        fs::write(&self.keepalived_file, without_script_security(&text)).unwrap();
        let key = write_key(&self.lab, "peers.key", "0123456789abcdef");
        self.toml = toml.replace("/etc/lb/peers.key", key.to_str().unwrap());
    }

    fn start_daemons(&mut self, id: usize) {
        // A real host steers all its programs by default. The hosts of a lab share the cgroups,
        // so each names its own cgroup. With `cgroup`, the interface has no default.
        let cgroup = self.cgroups[id - 1].path();
        let toml = format!(
            "cgroup = \"{cgroup}\"\ninterface = \"{NIC}\"\n{}",
            self.toml
        );
        // After a boot, the run directory and the bpffs are empty.
        self.boots += 1;
        let name = format!("n{id}-boot{}", self.boots);
        let mut balancer = Balancer::on_host(&self.lab, self.lab.node(id), &name, &toml).unwrap();
        balancer.start_process().unwrap();
        self.daemons[id - 1] = Some(Daemons {
            keepalived: self.start_keepalived(id, &balancer),
            balancer,
        });
    }

    fn start_keepalived(&self, id: usize, balancer: &Balancer) -> Process {
        let directory = balancer.log().parent().unwrap();
        let mut command = keepalived(&self.keepalived_file, address::node(id).into(), directory);
        command.env("LB_SOCKET", balancer.socket());
        let log = directory.join("keepalived.log");
        self.lab.node(id).spawn(command, &log).unwrap()
    }

    /// Returns the agent of a host that has power.
    pub fn balancer(&self, id: usize) -> &Balancer {
        &self.daemons[id - 1].as_ref().unwrap().balancer
    }

    /// Disconnects the host, and kills all its processes. No packet tells the other hosts.
    pub fn power_off(&mut self, id: usize) {
        let failure = NodeFailure::Power;
        self.servers.fail_node(&self.lab, id, failure).unwrap();
    }

    /// Removes what the host's kernel would have lost, and starts all programs of the host.
    pub fn boot(&mut self, id: usize) {
        let Daemons { balancer, .. } = self.daemons[id - 1].take().unwrap();
        balancer.detach().unwrap();
        let (host, vip) = (self.lab.node(id), address::VIP);
        if has_address(host, vip.into()) {
            ip(host, &format!("address del {vip}/32 dev {NIC}"));
        }
        self.servers.start_node(&self.lab, id).unwrap();
        self.start_daemons(id);
    }

    /// Waits until `poll` returns a value.
    pub fn wait_for<T>(&self, what: &str, poll: impl FnMut() -> Option<T>) -> T {
        let started = Instant::now();
        let found = wait_for(CLUSTER_TIMEOUT, poll);
        if started.elapsed() > LONG_WAIT {
            println!("waited {:.0?} for {what}", started.elapsed());
        }
        found.unwrap_or_else(|| panic!("timeout: {what}\n{}", self.logs()))
    }

    /// Returns true if Patroni on host `id` answers `path` with status 200.
    fn patroni_confirms(&self, id: usize, path: &str) -> bool {
        let get = || http::get((address::node(id), PATRONI_PORT), path, WAIT_TIMEOUT);
        let response = self.lab.client().enter(get);
        response.is_ok_and(|response| response.status == 200)
    }

    /// Waits until two replicas stream from a leader, and returns the leader.
    fn wait_for_cluster(&self) -> usize {
        self.wait_for("a leader with two replicas", || {
            let mut ids = IDS.into_iter();
            let leader = ids.find(|&id| self.patroni_confirms(id, "/primary"))?;
            let open = || Session::open((address::node(leader), POSTGRESQL_PORT).into());
            let mut session = self.lab.client().enter(open).ok()?;
            session.send(STREAMING_REPLICAS).ok()?;
            let streaming = session.receive().ok()?;
            let mut others = IDS.into_iter().filter(|&id| id != leader);
            let is_complete =
                streaming == "2" && others.all(|id| self.patroni_confirms(id, "/replica"));
            is_complete.then_some(leader)
        })
    }

    /// Waits until all databases and balancers are up and agree. Returns the leader.
    pub fn wait_until_complete(&self) -> usize {
        let leader = self.wait_for_cluster();
        for id in IDS {
            let balancer = self.balancer(id);
            self.wait_for(&format!("all servers and peers on n{id}"), || {
                let status = balancer.status().ok()?;
                let has_servers = status.targets("write") == [format!("n{leader}")]
                    && status.targets("read").len() == 2;
                has_servers.then_some(())?;
                let status: Value = balancer.query("status").ok()?;
                let is_up = |peer: &&Value| peer["connected"] == true && peer["synced"] == true;
                (status["peers"].as_array()?.iter().filter(is_up).count() == 2).then_some(())
            });
            self.wait_for_keepalived(id);
        }
        leader
    }

    /// Waits until keepalived has the VIP or can take it.
    fn wait_for_keepalived(&self, id: usize) {
        self.wait_for(&format!("keepalived on n{id}"), || {
            let log = self.daemons[id - 1].as_ref()?.keepalived.output();
            let state = log.lines().rfind(|line| line.contains(" STATE"))?;
            let has_run_script = log.contains("(ready) succeeded");
            (has_run_script && !state.contains("FAULT")).then_some(())
        });
    }

    /// Waits until exactly one host has the VIP, and returns that host.
    pub fn active(&self) -> usize {
        self.wait_for("one host with the VIP", || {
            let mut ids = IDS.to_vec();
            ids.retain(|&id| has_address(self.lab.node(id), address::VIP.into()));
            (ids.len() == 1).then(|| ids[0])
        })
    }

    /// Moves the VIP to host `id`, by a restart of keepalived on the other hosts.
    pub fn move_vip(&mut self, id: usize) {
        let active = self.active();
        let standby = IDS.into_iter().find(|other| ![id, active].contains(other));
        let others = [standby.unwrap(), active];
        for other in others {
            let daemons = self.daemons[other - 1].as_mut().unwrap();
            daemons.keepalived.terminate(WAIT_TIMEOUT).unwrap();
            // The old states must not count for the next process.
            fs::write(daemons.keepalived.log(), "").unwrap();
        }
        assert_eq!(self.active(), id);
        for other in others {
            let keepalived = self.start_keepalived(other, self.balancer(other));
            self.daemons[other - 1].as_mut().unwrap().keepalived = keepalived;
        }
        for other in others {
            self.wait_for_keepalived(other);
        }
    }

    /// Asks Patroni for a switchover, and waits for its end.
    pub fn move_leader(&self, leader: usize, id: usize) {
        let request = json!({ "leader": format!("n{leader}"), "candidate": format!("n{id}") });
        self.wait_for("a switchover", || {
            self.post(leader, PATRONI_PORT, "/switchover", &request);
            self.patroni_confirms(id, "/primary").then_some(())
        });
    }

    /// Removes the lock of the failed leader `id`, as etcd would after Patroni's `ttl`.
    pub fn expire_lock(&self, id: usize) {
        let key = BASE64_STANDARD.encode("/service/demo/leader");
        let name = BASE64_STANDARD.encode(format!("n{id}"));
        let request = json!({
            "compare": [{ "key": key, "target": "VALUE", "value": name }],
            "success": [{ "request_delete_range": { "key": key } }],
        });
        self.wait_for("an answer of etcd", || {
            let status = self.post(id % 3 + 1, ETCD_PORT, "/v3/kv/txn", &request);
            status.filter(|&status| status == 200)
        });
    }

    /// Returns the status of the response, if there is one.
    fn post(&self, id: usize, port: u16, path: &str, body: &Value) -> Option<u16> {
        let response = self.lab.client().enter(|| {
            Connection::open((address::node(id), port), WAIT_TIMEOUT)?.request(
                "POST",
                path,
                Some(body),
            )
        });
        Some(response.ok()?.status)
    }

    /// Returns the status and the last log lines of all programs, for error messages.
    pub fn logs(&self) -> String {
        let hosts = IDS.iter().zip(&self.daemons);
        let logs = hosts.filter_map(|(id, daemons)| {
            let Daemons {
                keepalived,
                balancer,
            } = daemons.as_ref()?;
            let status = balancer.lb(&["status"]).unwrap_or_default();
            let (agent, keepalived) = (balancer.last_lines(30), keepalived.last_lines(8));
            Some(format!("--- n{id}\n{status}\n{agent}\n{keepalived}\n"))
        });
        logs.collect::<String>() + &self.servers.logs()
    }
}

/// Returns the host with this address.
pub fn host_with(address: IpAddr) -> usize {
    let id = IDS.into_iter().find(|&id| address::node(id) == address);
    id.unwrap_or_else(|| panic!("{address} is not the address of a host"))
}

/// Settings that shorten the return of a host. A simulated loss of power keeps the page cache, so
/// `fsync` is not needed.
const FAST_RECOVERY: &str = "      use_pg_rewind: true
      remove_data_directory_on_rewind_failure: true
      parameters:
        fsync: off
        wal_retrieve_retry_interval: 500ms
";

/// Changes the copy of the example. The clients of the test cannot send a password.
fn adapt_patroni(directory: &Path) -> anyhow::Result<()> {
    // The example's `node.sh` runs that of the example next to it.
    copy(
        &directory_of("patroni"),
        &directory.with_file_name("patroni"),
    )?;
    let file = directory.join("patroni.yml");
    let mut text = fs::read_to_string(&file)?;
    for (old, new) in [
        (
            "all all 10.87.0.0/24 scram-sha-256",
            "all all 10.87.0.0/24 trust",
        ),
        (
            "      use_pg_rewind: true\n      parameters:\n",
            FAST_RECOVERY,
        ),
    ] {
        anyhow::ensure!(text.contains(old), "patroni.yml has no {old:?}");
        text = text.replace(old, new);
    }
    Ok(fs::write(file, text)?)
}
