//! Derives a rule from one state of a cluster, and applies it to other states.

use lb_config::toml_text::format_value;
use lb_config::{Config, ParsedResponse, RoleCheck, RoleSource};
use toml::{Table, toml};

use super::fields::Field;
use super::rule::{self, Unclear};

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

fn find(statuses: [u16; 3], pages: [impl AsRef<[u8]>; 3]) -> Result<Table, Unclear> {
    let fields = Field::all_of(&pages.each_ref().map(AsRef::as_ref));
    Ok(rule::find("/isLeader", &statuses, &fields)?.keys)
}

fn pages(shape: &str) -> [String; 3] {
    [1, 2, 3].map(|node| render(shape, node, 1))
}

fn parse(role: Table) -> RoleCheck {
    let file = format!(
        "pool.p = {{ system = 'raft', server = '10.0.0.1', role = {} }}
        service.s = {{ listen = '*:1', pool = 'p', route = 'leader' }}",
        format_value(&role.into())
    );
    Config::parse(&file).unwrap().pools["p"]
        .role
        .clone()
        .unwrap()
}

fn expect_elections(shape: &str, has_replicas: bool) {
    let role = parse(find([200; 3], pages(shape)).expect(shape));
    let RoleSource::Answer {
        leader, replica, ..
    } = &role.source
    else {
        panic!("{shape}: {role:?}");
    };
    for (node, elected) in (1..=3).flat_map(|node| [(node, 1), (node, 2), (node, 3)]) {
        let page = render(shape, node, elected);
        let answer = ParsedResponse::parse(page.as_bytes());
        assert_eq!(leader.matches(&answer), node == elected, "{page}: {role:?}");
        let follows = replica.as_ref().map(|it| it.matches(&answer));
        assert_eq!(follows, has_replicas.then_some(node != elected), "{page}");
        let term = role.term.as_ref().and_then(|it| it.extract_number(&answer));
        assert_eq!(
            term,
            shape.contains("$TERM").then(|| (elected + 6).to_string()),
            "{page}"
        );
    }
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
        "«Leader|Follower»\n",
        "\"«leader|follower»\"",
        "node $ME is «leader|follower» (term $TERM)",
        "id=$ME state=«leader|follower» leader=$LEADER term=$TERM",
        "peer_id: $ME\r\nstate: «LEADER|FOLLOWER»\r\nlast_term: 7\r\nterm: $TERM\r\n",
        "{'state': '«leader|follower»', 'term': $TERM}",
        "<tr><th>State</th><td>«Leader|Follower»</td></tr>\n<tr><th>Leader</th><td>n$LEADER</td></tr>",
    ] {
        expect_elections(shape, true);
    }
}

#[test]
fn a_flag_or_a_name_only_shows_the_leader() {
    for shape in [
        r#"{«"IsLeader":true,|»"Leader":"n$LEADER:9333","Peers":["a","b"]}"#,
        r#"{"leader":«true|false»,"has_leader":true,"is_preferred_leader":$FIRST}"#,
        r#"{"raft":{"is-leader":«1|0»,"currentTerm":$TERM},"was_leader":$FIRST}"#,
        r#"{"amLeader":"«yes|no»","role":"$LABEL"}"#,
        r#"{"role":«"Leader"|{"Follower":$LEADER}»}"#,
        r#"{"id":$ME,"addr":"$FIRST$ME","leader_id":$LEADER,"leader_addr":"true$LEADER"}"#,
        r#"{"is_self":«true|false»}"#,
        r#"{"ha":"«active|standby»"}"#,
        r#"{"self":"n$ME:1","leader":"n$LEADER:1","state":«2|0»,"raft_term":$TERM}"#,
        r#"{"me":{"id":"n$ME"},"leader":{"id":"n$LEADER"},"initial_leader":"n1"}"#,
        r#"{"header":{"member_id":$ME},"leader":"$LEADER","raftTerm":"$TERM"}"#,
        r#"{"server_name":"n$ME","jetstream":{"meta":{"leader":"n$LEADER"}}}"#,
        r#"{"NodeID":$ME,"LeaderID":$LEADER,"last_applied":{"leader_id":1,"term":7}}"#,
        "«true|false»",
        "«|not »leader",
        "# HELP kv_is_leader 1 if it leads\nkv_is_leader{id=\"$ME\"} «1|0»\nkv_raft_term $TERM\n",
    ] {
        expect_elections(shape, false);
    }
}

#[test]
fn a_field_that_may_not_follow_an_election_is_no_rule() {
    for shape in [
        "",
        "n$LEADER:8300",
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
    for status in [307, 404, 429, 503] {
        let role = find([200, status, status], pages(r#"«{"raft_term":7}|no»"#));
        assert_eq!(
            role,
            Ok(toml! { leader = "/isLeader" replica = false term = "/raft_term" })
        );
    }
    let role = find([200, 200, 503], ["leader", "follower", ""]).unwrap();
    assert!(role["leader"].is_table());
}
