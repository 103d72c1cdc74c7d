//! The answers of the servers, in their real formats. They have the fields that can matter to a
//! balancer. `tests/it/examples/models.rs` compares them with the answers of real servers.

use lb_checks::probe::interpret::Answers;
use serde_json::{Value as Json, json};

use super::{Host, Role, System, address};

/// All that a server says about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Word {
    /// Its system.
    pub system: System,
    /// True if it answers `/replica` with 404.
    pub lacks_replica_path: bool,
    /// Its host.
    pub host: Host,
    /// The identity of its cluster.
    pub identity: u64,
    /// The name of its cluster in Patroni or for the Sentinels.
    pub scope: usize,
    /// True while it has no data.
    pub is_empty: bool,
    /// The server from which it replicates, even if it is not connected.
    pub source: Option<Host>,
    /// True if it does not apply what it replicates.
    pub is_paused: bool,
    /// Its role.
    pub role: Role,
    /// Its term or timeline.
    pub term: u64,
    /// The leader to which it is connected.
    pub upstream: Option<Host>,
    /// The seconds since it has heard a leader, if its page has them.
    pub last_contact: Option<u64>,
    /// True if it can be elected.
    pub has_vote: bool,
    /// True if it is far behind its leader.
    pub is_lagging: bool,
    /// True if it accepts writes.
    pub is_writable: bool,
    /// True while it sends its data to a joining Galera node.
    pub is_donor: bool,
    /// The number of nodes in its Galera component.
    pub component: usize,
}

impl Word {
    /// Returns the word of a server in a healthy cluster.
    pub fn healthy(system: System, host: Host, leader: Host, term: u64) -> Self {
        let role = if host == leader {
            Role::Leader
        } else {
            Role::Replica
        };
        Self {
            system,
            lacks_replica_path: false,
            host,
            identity: 1,
            scope: 0,
            is_empty: false,
            source: (host != leader).then_some(leader),
            is_paused: false,
            role,
            term,
            upstream: Some(leader),
            last_contact: None,
            has_vote: true,
            is_lagging: false,
            is_writable: host == leader,
            is_donor: false,
            component: 3,
        }
    }

    /// Returns what the answer shows of the cluster's identity.
    pub(crate) fn shown_identity(&self) -> Option<u64> {
        self.system.has_identity().then_some(self.identity)
    }

    /// Returns the term in the answer.
    pub(crate) fn shown_term(&self) -> Option<u64> {
        self.system.has_terms().then_some(self.term)
    }

    const fn lag(&self) -> u64 {
        if self.is_lagging { 80_000_000 } else { 0 }
    }

    fn position(&self) -> u64 {
        // Each promotion of PostgreSQL writes to its log, so a replica that has missed one is behind.
        let promotions = if self.system == System::Postgresql {
            self.term
        } else {
            0
        };
        100_000_000 + 200 * promotions - self.lag()
    }

    fn scope_name(&self) -> String {
        match self.scope {
            0 => "main".to_owned(),
            scope => format!("other{scope}"),
        }
    }

    /// Returns the answer to the request in `discover`.
    pub fn member_list(&self, members: &[Host]) -> Json {
        let members = members.iter().map(|&host| {
            let (name, ip) = (format!("n{host}"), address(host));
            match self.system {
                System::RaftNode | System::Raft => json!({ "id": host, "api": format!("{ip}:8081"), "health": format!("{ip}:10001") }),
                System::Etcd => json!({ "name": name, "clientURLs": [format!("http://{ip}:2379")] }),
                System::Patroni => json!({
                    "name": name, "host": ip, "port": 5432,
                    "api_url": format!("http://{ip}:8008/patroni"),
                }),
                System::Postgresql => json!({ "host": ip }),
                System::Mysql | System::Galera => json!({ "Host": ip }),
                System::Redis => format!("ip={ip},port=6379").into(),
            }
        });
        json!({ "members": members.collect::<Json>() })
    }

    /// Returns a line of the server's watch, or the message in which a Sentinel names this server.
    pub fn pushed_line(&self, sentinel: Host) -> String {
        let (ip, epoch) = (address(self.host), self.term);
        match self.system {
            System::Redis => format!(
                "{},26379,{:020x}{sentinel:020x},{epoch},{},{ip},6379,{epoch}",
                address(sentinel),
                self.identity,
                self.scope_name()
            ),
            _ => self.raft_node().to_string(),
        }
    }

    fn raft_node(&self) -> Json {
        let role = match self.role {
            Role::Leader => "leader",
            Role::Replica => "replica",
            Role::None => "unknown",
        };
        json!({
            "id": self.host, "role": role, "term": self.term, "leader": self.upstream,
            "lag": self.lag(),
        })
    }

    fn rqlite(&self) -> Json {
        let state = match self.role {
            Role::Leader => "Leader",
            Role::None if self.has_vote => "Candidate",
            Role::Replica | Role::None => "Follower",
        };
        let last_contact = match self.last_contact.unwrap_or(0) {
            0 => "52.3ms".to_owned(),
            seconds @ ..60 => format!("{seconds}.1s"),
            seconds => format!("{}m{}.1s", seconds / 60, seconds % 60),
        };
        let raft = json!({ "state": state, "term": self.term, "last_contact": last_contact });
        json!({ "store": { "node_id": self.host.to_string(), "raft": raft } })
    }

    fn etcd(&self) -> Json {
        let mut status = json!({
            "header": { "cluster_id": self.identity.to_string(), "member_id": self.host.to_string() },
            "raftTerm": self.term.to_string(),
            "raftAppliedIndex": self.position().to_string(),
        });
        if let Some(leader) = self.upstream {
            status["leader"] = leader.to_string().into();
        }
        status
    }

    fn patroni(&self) -> Json {
        let patroni = json!({ "scope": self.scope_name(), "version": "4.1.0" });
        if self.is_empty {
            return json!({ "state": "creating replica", "role": "uninitialized", "patroni": patroni });
        }
        let (role, location) = match self.role {
            Role::Leader => ("primary", "location"),
            _ => ("replica", "replayed_location"),
        };
        let mut status = json!({
            "state": "running", "role": role, "timeline": self.term,
            "xlog": { location: self.position() },
            "database_system_identifier": self.identity.to_string(),
            "postmaster_start_time": self.host.to_string(), "patroni": patroni,
        });
        if self.role == Role::Replica && self.upstream.is_some() {
            status["replication_state"] = "streaming".into();
        }
        status
    }
}

impl Answers for Word {
    fn page(&self, path: &str) -> (u16, Json) {
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let is_too_far_behind = self.is_lagging && query.starts_with("lag=");
        let status = match (path, self.role) {
            ("/primary", Role::Leader) => 200,
            ("/replica", _) if self.lacks_replica_path => 404,
            ("/replica", Role::Replica) if !is_too_far_behind => 200,
            _ => 503,
        };
        match (self.system, path) {
            (System::RaftNode, "/primary" | "/replica") => (status, self.raft_node()),
            (System::Raft, "/status") if self.last_contact.is_some() => (200, self.rqlite()),
            (System::Raft, "/primary" | "/replica") => (status, Json::Null),
            (System::Patroni, "/primary" | "/replica") => (status, self.patroni()),
            (System::Etcd, "/v3/maintenance/status") => (200, self.etcd()),
            _ => (404, Json::Null),
        }
    }

    fn results(&self) -> Json {
        let (position, is_linked) = (self.position().to_string(), self.upstream.is_some());
        let read_only = if self.is_writable { "0" } else { "1" };
        let (own, source) = (self.host.to_string(), self.source.unwrap_or(0).to_string());
        match (self.system, self.role) {
            (System::Redis, Role::Leader) => {
                json!({
                    "role": "master", "master_repl_offset": position, "loading": "0",
                    "run_id": own, "master_replid": own,
                })
            }
            (System::Redis, _) => {
                let mut info = json!({
                    "role": "slave", "master_repl_offset": position, "loading": "0",
                    "run_id": own, "master_replid": source,
                    "master_link_status": if is_linked { "up" } else { "down" },
                });
                if !is_linked && self.source.is_some() && !self.is_empty {
                    info["master_link_down_since_seconds"] = "1".into();
                }
                info
            }
            (System::Postgresql, role) => {
                let mut row = json!({
                    "in_recovery": role != Role::Leader, "position": position,
                    "timeline": if role == Role::Leader { format!("0x{:08X}", self.term) } else { self.term.to_string() },
                    "system_identifier": self.identity.to_string(), "started": own,
                });
                if role != Role::Leader {
                    row["is_disconnected"] = (!is_linked).into();
                }
                row
            }
            (System::Mysql, role)
                if role == Role::Replica || role == Role::Leader && self.source.is_some() =>
            {
                json!({
                    "read_only": read_only, "Slave_SQL_Running": if self.is_paused { "No" } else { "Yes" },
                    "server_id": own, "server": own, "Master_Server_Id": source,
                    "Slave_IO_Running": if is_linked { "Yes" } else { "Connecting" },
                    "Seconds_Behind_Master": (is_linked && !self.is_paused).then_some(if self.is_lagging { "80" } else { "0" }),
                })
            }
            (System::Mysql, _) => {
                json!({ "read_only": read_only, "server_id": own, "server": own })
            }
            (System::Galera, role) => {
                let (state, status, ready) = match role {
                    Role::Leader if self.is_donor => ("Donor/Desynced", "Primary", "ON"),
                    Role::Leader => ("Synced", "Primary", "ON"),
                    _ => ("Initialized", "non-Primary", "OFF"),
                };
                json!({
                    "wsrep_local_state_comment": state, "wsrep_cluster_status": status,
                    "wsrep_ready": ready, "wsrep_reject_queries": "NONE", "read_only": "OFF",
                    "wsrep_cluster_state_uuid": self.identity.to_string(), "wsrep_gcomm_uuid": own,
                    "wsrep_cluster_size": self.component.to_string(),
                })
            }
            (System::RaftNode | System::Raft | System::Etcd | System::Patroni, _) => Json::Null,
        }
    }
}
