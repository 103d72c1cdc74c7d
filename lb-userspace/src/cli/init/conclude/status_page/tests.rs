//! Derives a rule from one state of a cluster, and applies the agent's check to other states.

use lb_checks::probe::inspect::Page;
use lb_checks::probe::interpret::Interpreter;
use lb_config::{Pool, Sender};
use lb_engine::{CheckReport, Outcome, Role};
use toml::{Table, toml};

use super::fields::Field;
use super::rule::{self, Observation, Unclear};

const PATH: &str = "/isLeader";
const SERVERS: [&str; 3] = ["10.0.0.1:8081", "10.0.0.2:8081", "10.0.0.3:8081"];

/// Returns the page of a node. `«A|B»` is A on the leader, and B on a follower.
fn render(shape: &str, node: usize, leader: usize) -> String {
    let choice = regex::Regex::new("«(.*?)\\|(.*?)»").unwrap();
    choice
        .replace_all(shape, if node == leader { "$1" } else { "$2" })
        .replace("$ME", &node.to_string())
        .replace("$LEADER", &leader.to_string())
        .replace("$TERM", &(leader + 6).to_string())
        .replace("$FIRST", &(node == 1).to_string())
        .replace("$LABEL", if node == 1 { "primary" } else { "replica" })
}

fn pages(shape: &str) -> [String; 3] {
    [1, 2, 3].map(|node| render(shape, node, 1))
}

/// What `lb init` is given.
struct Cluster {
    path: &'static str,
    servers: [&'static str; 3],
    replicas: &'static [usize],
}

const USUAL: Cluster = Cluster {
    path: PATH,
    servers: SERVERS,
    replicas: &[],
};
const AT_STATUS: Cluster = Cluster {
    path: "/status",
    ..USUAL
};

/// What `lb init` has concluded.
#[derive(Debug)]
struct Found {
    pool: Pool,
    path: &'static str,
    keys: Table,
    hides_cut_off: bool,
}

#[derive(Debug, PartialEq)]
enum Use {
    Writes,
    Reads,
    LastResort,
    Down,
}

impl Cluster {
    fn find(&self, statuses: [u16; 3], pages: [impl AsRef<[u8]>; 3]) -> Result<Found, Unclear> {
        let mut keys = toml! { system = "raft" };
        keys.insert("server".to_owned(), self.servers.to_vec().into());
        let servers = Pool::from_keys("p", keys.clone()).unwrap().servers;
        let bodies = pages.each_ref().map(AsRef::as_ref);
        let seen = Observation {
            path: self.path,
            statuses: &statuses,
            bodies: &bodies,
            fields: &Field::all_of(&bodies),
            servers: &Vec::from_iter(servers.iter().map(Sender::of)),
            replicas: self.replicas,
            passes_any_path: false,
            has_loading_node: false,
        };
        let rule = rule::find(&seen)?;
        keys.insert("role".to_owned(), rule.keys.clone().into());
        if let Some(condition) = rule.last_resort {
            keys.extend(toml! { check = { last_resort = condition } });
        }
        Ok(Found {
            pool: Pool::from_keys("p", keys).unwrap(),
            path: self.path,
            keys: rule.keys,
            hides_cut_off: rule.hides_cut_off,
        })
    }
}

impl Found {
    fn check(&self, node: usize, status: u16, page: &str) -> CheckReport {
        let body = page.into();
        let interpreter = Interpreter::new(&self.pool, &self.pool.servers[node - 1]);
        let page = Page {
            status,
            body,
            encoding_problem: None,
        };
        interpreter.check_pages(&[(self.path.to_owned(), page)])
    }

    fn use_of(&self, node: usize, status: u16, page: &str) -> Use {
        let report = self.check(node, status, page);
        match (report.outcome, report.role.unwrap().role) {
            (Outcome::Answered, Role::Leader) => Use::Writes,
            (Outcome::Answered, Role::Replica) => Use::Reads,
            (Outcome::LastResort, _) => Use::LastResort,
            _ => Use::Down,
        }
    }

    fn expect_elections(&self, shape: &str) {
        for (node, elected) in (1..=3).flat_map(|node| [(node, 1), (node, 2), (node, 3)]) {
            let (page, keys) = (render(shape, node, elected), &self.keys);
            if node != elected {
                assert_eq!(self.use_of(node, 200, &page), Use::Reads, "{page}: {keys}");
                continue;
            }
            assert_eq!(self.use_of(node, 200, &page), Use::Writes, "{page}: {keys}");
            let term = self.check(node, 200, &page).role.unwrap().term;
            assert_eq!(
                term,
                shape.contains("$TERM").then_some(elected as u64 + 6),
                "{page}"
            );
        }
    }
}

fn find(statuses: [u16; 3], pages: [impl AsRef<[u8]>; 3]) -> Result<Table, Unclear> {
    Ok(USUAL.find(statuses, pages)?.keys)
}

fn expect_elections(shape: &str) -> Found {
    let found = USUAL.find([200; 3], pages(shape)).expect(shape);
    found.expect_elections(shape);
    let follower = render(shape, 2, 1);
    assert_eq!(found.use_of(2, 503, &follower), Use::LastResort, "{shape}");
    assert_eq!(found.use_of(2, 500, &follower), Use::Down, "{shape}");
    found
}

#[test]
fn a_word_shows_the_leader_and_the_followers() {
    for shape in [
        r#"{"state":"«Leader|Follower»","term":"$TERM","last_log_term":"7","bootstrap":$FIRST}"#,
        r#"{"id":"$ME","lead":"$LEADER","raftState":"State«Leader|Follower»","term":$TERM}"#,
        r#"{"Ok":{"state":"«Leader|Follower»","current_term":$TERM,"snapshot":{"term":7}}}"#,
        r#"{"a/b~":{"role":"RAFT_ROLE_«LEADER|FOLLOWER»"},"type":"master"}"#,
        r#"[{"stateStr":"«PRIMARY|SECONDARY»","hostname":"$LABEL"}]"#,
        r#"{"role":"$LABEL","raft":{"state":"«leading|following»"}}"#,
        r#"{"state":"«leader|follower»","peers":{"n2":{"state":"follower"}}}"#,
        r#"{"ha":"«active|standby»"}"#,
        "«|not »leader",
        "# TYPE kv_state gauge\nkv_state{state=\"«leader|follower»\"} 1.0\nkv_current_epoch $TERM.0\n",
        "kv_role{node=\"n$ME\",role=\"leader\"} «1|0»\nkv_role{node=\"n$ME\",role=\"follower\"} «0|1»\n",
        "«Leader|Follower»\n",
        "\"«leader|follower»\"",
        "node $ME is «leader|follower» (term $TERM)",
        "id=$ME state=«leader|follower» leader=$LEADER term=$TERM",
        "peer_id: $ME\r\nstate: «LEADER|FOLLOWER»\r\nlast_term: 7\r\nterm: $TERM\r\n",
        "{'state': '«leader|follower»', 'term': $TERM}",
        "<tr><th>State</th><td>«Leader|Follower»</td></tr>\n<tr><th>Leader</th><td>n$LEADER</td></tr>",
    ] {
        expect_elections(shape);
    }
}

#[test]
fn a_flag_or_a_name_shows_the_leader_and_the_followers() {
    for shape in [
        r#"{«"IsLeader":true,|»"Leader":"n$LEADER:9333","Peers":["a","b"]}"#,
        r#"{"leader":«true|false»,"has_leader":true,"is_preferred_leader":$FIRST}"#,
        r#"{"raft":{"is-leader":«1|0»,"currentTerm":$TERM},"was_leader":$FIRST}"#,
        r#"{"amLeader":"«yes|no»","role":"$LABEL"}"#,
        r#"{"role":«"Leader"|{"Follower":$LEADER}»}"#,
        r#"{"id":$ME,"addr":"$FIRST$ME","leader_id":$LEADER,"leader_addr":"true$LEADER"}"#,
        r#"{"is_self":«true|false»}"#,
        r#"{"self":"n$ME:1","leader":"n$LEADER:1","state":«2|0»,"raft_term":$TERM}"#,
        r#"{"me":{"id":"n$ME"},"leader":{"id":"n$LEADER"},"initial_leader":"n1"}"#,
        r#"{"header":{"member_id":$ME},"leader":"$LEADER","raftTerm":"$TERM"}"#,
        r#"{"server_name":"n$ME","jetstream":{"meta":{"leader":"n$LEADER"}}}"#,
        r#"{"NodeID":$ME,"LeaderID":$LEADER,"last_applied":{"leader_id":1,"term":7}}"#,
        "«true|false»",
        "# HELP kv_is_leader 1 if it leads\nkv_is_leader{id=\"$ME\"} «1|0»\nkv_raft_term $TERM\n",
    ] {
        expect_elections(shape);
    }
}

#[test]
fn a_node_that_names_no_leader_is_the_last_resort() {
    let shapes: [(&str, &[&str]); 12] = [
        (
            r#"{"name":"pd$LEADER","client_urls":["http://10.0.0.$LEADER:8081"]}"#,
            &["{}"],
        ),
        (
            r#"{"id":$ME,"leader":$LEADER}"#,
            &[
                r#"{"id":2,"leader":0}"#,
                r#"{"id":2,"leader":"-1"}"#,
                r#"{"id":2,"leader":null}"#,
                r#"{"id":2}"#,
            ],
        ),
        (
            r#"{«"IsLeader":true,|»"Leader":"n$LEADER:9333"}"#,
            &["{}", r#"{"Leader":""}"#, r#"{"Leader":0}"#],
        ),
        (
            r#"{"is_leader":«true|false»,"has_leader":true}"#,
            &[r#"{"is_leader":false,"has_leader":false}"#],
        ),
        (
            "kv_has_leader 1\nkv_is_leader «1|0»\n",
            &["kv_has_leader 0\nkv_is_leader 0\n"],
        ),
        (
            "is_leader: «true|false»\nleader_id: $LEADER\n",
            &[
                "is_leader: false\nleader_id: 0\n",
                "is_leader: false\nleader_id: \n",
                "is_leader: false\nleader_id: None\n",
            ],
        ),
        (
            r#"{"state":"State«Leader|Follower»"}"#,
            &[
                r#"{"state":"StateCandidate"}"#,
                r#"{"state":"StatePreCandidate"}"#,
            ],
        ),
        (
            "kv_state{state=\"«leader|follower»\"} 1\n",
            &["kv_state{state=\"candidate\"} 1\n"],
        ),
        (r#""10.0.0.$LEADER:8300""#, &[r#""""#, "null"]),
        ("10.0.0.$LEADER\n", &["", "\n"]),
        (
            "up: 3\nleader: 10.0.0.$LEADER:8300\n",
            &["up: 3\nleader: \n"],
        ),
        (
            r#"{"leader":{"name":"pd$LEADER","peer_urls":["http://10.0.0.$LEADER:2380"],"client_urls":["http://10.0.0.$LEADER:8081"]},"etcd_leader":{"client_urls":["http://10.0.0.3:8081"]}}"#,
            &["no leader"],
        ),
    ];
    for (shape, without_leader) in shapes {
        let found = expect_elections(shape);
        assert!(!found.hides_cut_off, "{shape}");
        for page in without_leader {
            assert_eq!(
                found.use_of(2, 200, page),
                Use::LastResort,
                "{page}: {}",
                found.keys
            );
        }
    }
}

#[test]
fn a_word_is_not_enough_if_the_page_shows_a_missing_leader() {
    let shapes: [(&str, &[&str]); 5] = [
        (
            r#"{"state":"«Leader|Follower»","last_contact":"«0|4.2s»"}"#,
            &[
                r#"{"state":"Follower","last_contact":"never"}"#,
                r#"{"state": "Follower", "last_contact": "15.2s"}"#,
                r#"{"state":"Follower","last_contact":"3m0.1s"}"#,
                r#"{"state":"Candidate","last_contact":"1.2s"}"#,
            ],
        ),
        (
            r#"{"id":$ME,"state":"«Leader|Follower»","current_leader":$LEADER}"#,
            &[
                r#"{"id":2,"state":"Follower","current_leader":null}"#,
                r#"{"id":2,"state":"Candidate","current_leader":1}"#,
            ],
        ),
        (
            r#"{"raft":{"state":"«Leader|Follower»"},"leader":{"addr":"n$LEADER:4002"}}"#,
            &[r#"{"raft":{"state":"Follower"},"leader":{"addr":""}}"#],
        ),
        (
            "state: «leader|follower»\nleader: n$LEADER\n",
            &[
                "state: follower\nleader: \n",
                "state: follower\nleader: none\n",
            ],
        ),
        (
            "kv_state{state=\"«leader|follower»\"} 1\nkv_has_leader 1\n",
            &["kv_state{state=\"follower\"} 1\nkv_has_leader 0\n"],
        ),
    ];
    for (shape, without_leader) in shapes {
        let found = expect_elections(shape);
        for page in without_leader {
            let keys = &found.keys;
            assert_eq!(
                found.use_of(2, 200, page),
                Use::LastResort,
                "{page}: {keys}"
            );
        }
        let stopped = render(shape, 2, 1).replace("ollower", "ailed");
        assert_eq!(found.use_of(2, 200, &stopped), Use::Down, "{stopped}");
    }
}

#[test]
fn a_flag_or_the_contact_of_another_node_keeps_no_reads_from_a_follower() {
    for shape in [
        r#"{"state":"«Leader|Follower»","leader":«1|0»}"#,
        r#"{"state":"«Leader|Follower»","leader":«true|false»}"#,
        "state: «leader|follower»\nleader: «yes|no»\n",
        r#"{"state":"«Leader|Follower»","last_contact":"9ms","all":[{"last_contact":"never"},{}]}"#,
    ] {
        expect_elections(shape);
    }
}

#[test]
fn a_learner_only_gets_reads_if_it_knows_a_leader() {
    let page = |state, leader| format!(r#"{{"state":"{state}","current_leader":{leader}}}"#);
    let pages = ["Leader", "Follower", "Learner"].map(|state| page(state, "1"));
    let found = USUAL.find([200; 3], pages).unwrap();
    let uses = ["1", "null"].map(|leader| found.use_of(3, 200, &page("Learner", leader)));
    assert_eq!(uses, [Use::Reads, Use::LastResort]);
}

#[test]
fn a_page_without_a_leaders_name_hides_a_follower_that_is_cut_off() {
    for shape in [
        r#"{"is_leader":«true|false»}"#,
        r#"{"is_leader":«true,"leader_addr":"n$ME"|false»}"#,
    ] {
        assert!(expect_elections(shape).hides_cut_off, "{shape}");
    }
}

#[test]
fn a_node_that_has_stopped_is_down() {
    let found = expect_elections(r#"{"state":"«Leader|Follower»"}"#);
    assert_eq!(found.use_of(2, 200, r#"{"state":"Shutdown"}"#), Use::Down);
}

#[test]
fn zero_names_a_leader_if_a_node_has_that_id() {
    let page = |id: usize, leader: usize| format!(r#"{{"id":{id},"leader":{leader}}}"#);
    let found = USUAL
        .find([200; 3], [0, 1, 2].map(|id| page(id, 1)))
        .unwrap();
    assert_eq!(found.use_of(2, 200, &page(1, 0)), Use::Reads);
    assert_eq!(
        found.use_of(2, 200, r#"{"id":1,"leader":-1}"#),
        Use::LastResort
    );
}

#[test]
fn an_address_needs_to_mean_one_server() {
    let on_one_host = Cluster {
        servers: ["10.0.0.1:8081", "10.0.0.2:8082", "10.0.0.2:8083"],
        ..USUAL
    };
    let find = |shape| on_one_host.find([200; 3], pages(shape));
    assert_eq!(find("10.0.0.1:8300").unwrap_err(), Unclear::SharedHost);
    assert_eq!(find("10.0.0.9:8300").unwrap_err(), Unclear::UnknownHost);
    assert_eq!(find("n1:8300").unwrap_err(), Unclear::UnknownHost);
    let found = find("10.0.0.1:8081").unwrap();
    let uses = [1, 2, 3].map(|node| found.use_of(node, 200, "10.0.0.2:8083"));
    assert_eq!(uses, [Use::Reads, Use::Reads, Use::Writes]);
}

#[test]
fn the_writes_stay_with_the_leader_when_the_followers_become_ready() {
    for shape in [
        r#"{"state":"«Leader|Follower»"}"#,
        r#"{"is_leader":«true|false»}"#,
        r#"{"id":$ME,"leader":$LEADER}"#,
        r#"{"leader":"10.0.0.$LEADER:8300"}"#,
    ] {
        let with_bodies = pages(shape);
        let without_bodies = [render(shape, 1, 1), String::new(), String::new()];
        for (cluster, pages) in [
            (AT_STATUS, &with_bodies),
            (AT_STATUS, &without_bodies),
            (USUAL, &with_bodies),
            (USUAL, &without_bodies),
        ] {
            let found = cluster.find([200, 503, 503], pages.clone()).expect(shape);
            found.expect_elections(shape);
            // At a path such as /isLeader, 503 is the answer of a healthy follower.
            let expected = if cluster.path == PATH {
                Use::Reads
            } else {
                Use::LastResort
            };
            assert_eq!(found.use_of(2, 503, &pages[1]), expected, "{}", found.keys);
        }
    }
}

#[test]
fn a_path_for_readiness_is_no_rule() {
    let find = |path, status| Cluster { path, ..USUAL }.find([200, status, status], ["ok", "", ""]);
    for path in ["/health", "/v1/readyz", "/actuator/health/readiness"] {
        assert_eq!(find(path, 503).unwrap_err(), Unclear::Readiness, "{path}");
    }
    for (path, status) in [
        ("/health/leader", 503),
        ("/v1/sys/health", 429),
        ("/state", 503),
    ] {
        assert_eq!(
            find(path, status).unwrap().use_of(2, status, ""),
            Use::Reads,
            "{path}"
        );
    }
}

#[test]
fn the_path_for_replicas_is_better_than_a_flag() {
    let cluster = Cluster {
        replicas: &[1, 2],
        ..AT_STATUS
    };
    let found = cluster.find([200; 3], pages(r#"{"is_leader":«true|false»}"#));
    let expected = toml! { leader = { path = "/status", pointer = "/is_leader", equals = true } };
    assert_eq!(found.unwrap().keys, expected);
}

#[test]
fn a_field_that_may_not_follow_an_election_is_no_rule() {
    for shape in [
        "",
        "n$LEADER",
        "kv_changes_total{state=\"«leader|follower»\"} 1\n",
        "kv_peer_state{state=\"«follower|leader»\"} 1\n",
        "kv_state{group=\"a\",state=\"«leader|follower»\"} 1\nkv_state{group=\"b\",state=\"follower\"} 1\n",
        r#"{"state":«1|4»,"bootstrap":$FIRST}"#,
        r#"{"name":"$LABEL","config":{"role":"$LABEL"}}"#,
        r#"{"id":$ME,"preferred_leader":1,"voted_for":1}"#,
        r#"{"leader":1,"shard_id":$ME}"#,
        r#"{"is_follower":«false|true»}"#,
        r#"{"status":"«active|starting»"}"#,
        r#"{"groups":[{"state":"«leader|follower»"},{"state":"follower"}]}"#,
    ] {
        assert_eq!(
            find([200; 3], pages(shape)),
            Err(Unclear::NoLeader),
            "{shape}"
        );
    }
    let nameless = ["", "b", "c"].map(|id| format!(r#"{{"id":"{id}","leader":"b"}}"#));
    assert_eq!(find([200; 3], nameless), Err(Unclear::NoLeader));
}

#[test]
fn answers_that_disagree_give_no_rule() {
    let stale = [(1, 1), (2, 2), (3, 2)]
        .map(|(node, leader)| render(r#"{"id":$ME,"leader":$LEADER}"#, node, leader));
    for (statuses, pages) in [
        ([200; 3], stale),
        ([200; 3], ["leader", "leader", "follower"].map(String::from)),
        (
            [200; 3],
            pages(r#"{"is_leader":$FIRST,"id":$ME,"leader":2}"#),
        ),
        ([200, 503, 503], pages(r#"«{"state":"Follower"}|starting»"#)),
    ] {
        assert_eq!(
            find(statuses, pages.clone()),
            Err(Unclear::Contradiction),
            "{pages:?}"
        );
    }
}

#[test]
fn a_status_is_the_rule_if_only_one_node_passes() {
    let shape = r#"«{"raft_term":7}|no»"#;
    for status in [307, 404, 429, 500, 503] {
        let found = USUAL.find([200, status, status], pages(shape)).unwrap();
        let expected =
            toml! { leader = PATH replica = false follower_status = status term = "/raft_term" };
        assert_eq!(found.keys, expected);
        assert_eq!(found.use_of(2, status, "no"), Use::Reads);
        assert_eq!(found.use_of(2, 502, "no"), Use::Down);
    }
    let beside_sealed_node = USUAL.find([200, 429, 503], pages(shape)).unwrap();
    assert_eq!(beside_sealed_node.use_of(3, 503, "no"), Use::LastResort);
    let role = find([200, 200, 503], ["leader", "follower", ""]).unwrap();
    assert!(role["leader"].is_table());
}
