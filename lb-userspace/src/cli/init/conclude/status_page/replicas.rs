//! Finds the best evidence in a page that a node follows a leader.

use std::collections::BTreeSet;

use toml::{Table, Value, toml};

use super::claims::{Claim, Kind, is_leader_name, is_own_name};
use super::fields::{Field, Place};
use super::vocabulary::{
    FALSE, FOLLOWER, HAS_LEADER_KEY, LEADER_NAME_TEXT_KEY, LEARNER, STANDBY, TRUE,
};

/// The status of a follower in the contract for a service of one's own.
const USUAL_STATUS: u16 = 503;
/// The numbers that stand for "no leader", unless a node has such an ID.
const NO_ID: [i64; 2] = [0, -1];
/// How a text says "no leader", besides these numbers.
const NO_NAME: [&str; 4] = ["null", "nil", "none", "None"];
/// Matches if hashicorp/raft has not heard a leader for 10 s, which allows for slow heartbeats.
const LOST_CONTACT: &str = r#""last_contact": ?"(?:never|\d+[hm]\d[^"]*|\d{2,}[.\d]*s)""#;
/// The spellings of Raft's word for a follower, and of its words for a node in an election.
const SPELLINGS: [(&str, [&str; 2]); 3] = [
    ("Follower", ["Candidate", "PreCandidate"]),
    ("FOLLOWER", ["CANDIDATE", "PRE_CANDIDATE"]),
    ("follower", ["candidate", "pre-candidate"]),
];

/// How a replica is recognized.
pub(super) struct ReplicaTest<'a> {
    /// The value of `role.replica`.
    pub condition: Table,
    /// The value of `check.last_resort`. Without it, each other node with this page is the last resort.
    pub last_resort: Option<Table>,
    /// The field that the condition refers to besides that of the claim.
    pub further_field: Option<&'a Field>,
}

impl<'a> ReplicaTest<'a> {
    const fn new(condition: Table, further_field: Option<&'a Field>) -> Self {
        Self {
            condition,
            last_resort: None,
            further_field,
        }
    }
}

pub(super) const fn is_server_error(status: u16) -> bool {
    status >= 500
}

/// Returns the statuses of healthy followers, if only the leader answers with 200. `has_contract` is
/// true for `/primary`, whose status for followers is known.
pub fn follower_statuses(seen: &[u16], has_contract: bool) -> Vec<u16> {
    // A missing login says nothing about the role.
    let others = seen
        .iter()
        .copied()
        .filter(|status| !matches!(status, 200 | 401));
    let others = BTreeSet::from_iter(others);
    let (errors, deliberate): (Vec<u16>, Vec<u16>) =
        others.iter().partition(|&&status| is_server_error(status));
    let has_usual = errors.contains(&USUAL_STATUS);
    // Beside Vault's 429 for a standby, 503 means that a node is sealed.
    let keeps_usual = has_contract && has_usual;
    if !deliberate.is_empty() && !keeps_usual {
        return deliberate;
    }
    if has_usual || errors.is_empty() {
        return vec![USUAL_STATUS];
    }
    errors
}

/// Returns the key `follower_status`.
pub fn follower_status_key(statuses: &[u16]) -> Table {
    let value = one_or_list(statuses.iter().map(|&status| i64::from(status)).collect());
    toml! { follower_status = value }
}

/// Returns the test for followers that say so in a word.
pub(super) fn by_word<'a>(
    claim: &Claim<'a>,
    current: &[&'a Field],
    all: &[&'a Field],
    bodies: &[&[u8]],
) -> Option<ReplicaTest<'a>> {
    if !matches!(claim.kind, Kind::Word) {
        return None;
    }
    let seen = BTreeSet::from_iter(claim.field.values.iter().flatten().map(String::as_str));
    // Beside followers, a standby is a node that takes no part yet.
    let vocabulary = [&FOLLOWER, &STANDBY]
        .into_iter()
        .find(|vocabulary| seen.iter().any(|word| vocabulary.contains(word)))?;
    let serves_reads = |word: &&str| vocabulary.contains(word) || LEARNER.contains(word);
    let words = Vec::from_iter(seen.into_iter().filter(serves_reads));
    // Naming the candidates keeps a node DOWN that has stopped, or has failed.
    let candidates = Vec::from_iter(words.iter().flat_map(|word| as_candidates(word)));
    let candidates = Vec::from_iter(candidates.iter().map(String::as_str));
    let place = &claim.field.place;
    let mut test = ReplicaTest::new(place.condition(&words), None);
    let mut last_resort = place.condition(&candidates);
    // A node without a vote never becomes a candidate, so it keeps its word while it is cut off or empty.
    let mut others = current.iter().filter(|field| field.place != *place);
    let stricter = others.find_map(|field| with_word_and_leader(claim, &words, field, all));
    if let Some(stricter) = stricter.or_else(|| with_recent_contact(&test.condition, all, bodies)) {
        test = stricter;
        last_resort = place.condition(&[words, candidates.clone()].concat());
        // A replica that answers with an error stays DOWN.
        last_resort.insert("unless".to_owned(), test.condition.clone().into());
    }
    test.last_resort = (!candidates.is_empty()).then_some(last_resort);
    Some(test)
}

/// Returns the test for one of `words` and a known leader, if `field` shows that.
fn with_word_and_leader<'a>(
    claim: &Claim<'a>,
    words: &[&str],
    field: &'a Field,
    all: &[&Field],
) -> Option<ReplicaTest<'a>> {
    let (place, leader) = (&claim.field.place, claim.nodes[0]);
    let no_ids = no_ids(field, leader, all);
    // `"leader": 0` on all followers is a flag.
    let is_name = |value: &str| {
        let number = value.trim_end_matches(".0").parse();
        !number.is_ok_and(|number| no_ids.contains(&number))
            && !NO_NAME.contains(&value)
            && !FALSE.contains(value)
    };
    field
        .nodes_with(is_name)
        .into_iter()
        .find(|&node| node != leader)?;
    if field.is_json() {
        let mut other_word = place.selector();
        other_word.insert("not_equals".to_owned(), words.to_vec().into());
        return knows_leader(field, leader, &other_word, all);
    }
    let exclusion = if HAS_LEADER_KEY.contains(&field.keys) {
        field.place.condition(&["false", "no", "0", "0.0"])
    } else if LEADER_NAME_TEXT_KEY.contains(&field.keys) {
        names_no_leader(field, &no_ids)
    } else {
        return None;
    };
    let mut condition = place.condition(words);
    condition.insert("unless".to_owned(), exclusion.into());
    Some(ReplicaTest::new(condition, Some(field)))
}

/// Returns the test for `has_word` and a recent heartbeat, if the page has the time of hashicorp/raft.
fn with_recent_contact<'a>(
    has_word: &Table,
    all: &[&'a Field],
    bodies: &[&[u8]],
) -> Option<ReplicaTest<'a>> {
    let is_contact =
        |field: &&&Field| field.is_json() && field.place.name().ends_with("/last_contact");
    let field = all.iter().find(is_contact)?;
    // The regular expression would also find the times in a list of other nodes.
    let count = |body| {
        String::from_utf8_lossy(body)
            .matches(r#""last_contact""#)
            .count()
    };
    if bodies.iter().any(|body| count(body) > 1) {
        return None;
    }
    let mut condition = has_word.clone();
    condition.extend(toml! { unless = { regex = LOST_CONTACT } });
    Some(ReplicaTest::new(condition, Some(field)))
}

/// Returns what a program with this word for followers calls its candidates.
fn as_candidates(word: &str) -> Vec<String> {
    let spelling = SPELLINGS
        .iter()
        .find(|(follower, _)| word.contains(follower));
    let Some((follower, candidates)) = spelling else {
        return Vec::new();
    };
    Vec::from_iter(candidates.map(|candidate| word.replace(follower, candidate)))
}

/// Returns the test for nodes that know a leader, and do not meet the condition `leads`.
pub(super) fn by_named_leader<'a>(
    claim: &Claim<'a>,
    leads: &Table,
    current: &[&'a Field],
    all: &[&'a Field],
) -> Option<ReplicaTest<'a>> {
    let leader = claim.nodes[0];
    let mut condition = claim.field.place.selector();
    match claim.kind {
        Kind::Name { own } => {
            let pointer = claim.field.place.name();
            let no_ids = one_or_list(no_ids(claim.field, leader, all));
            condition.insert("differs_from".to_owned(), own.place.name().into());
            condition.extend(toml! { unless = { pointer = pointer, equals = no_ids } });
        }
        Kind::Address { has_port: true } => condition.extend(toml! { is = "other-address" }),
        Kind::Address { has_port: false } => condition.extend(toml! { is = "other-host" }),
        Kind::Word | Kind::Flag => {
            let mut others = current
                .iter()
                .filter(|field| field.place != claim.field.place);
            return others.find_map(|field| knows_leader(field, leader, leads, all));
        }
    }
    Some(ReplicaTest::new(condition, None))
}

/// Returns the test for a page with a flag, if `field` shows that a follower knows a leader.
fn knows_leader<'a>(
    field: &'a Field,
    leader: usize,
    leads: &Table,
    all: &[&Field],
) -> Option<ReplicaTest<'a>> {
    // A field that only the leader has would keep the reads from all followers.
    let followers = field
        .nodes_with(|_| true)
        .into_iter()
        .filter(|&node| node != leader);
    let seen = Vec::from_iter(followers.filter_map(|node| field.value(node)));
    let mut exclusion = leads.clone();
    let mut condition = if HAS_LEADER_KEY.contains(&field.keys) {
        let is_true = |value: &&str| TRUE.contains(value) || matches!(*value, "1" | "1.0");
        field.place.condition(&[seen.into_iter().find(is_true)?])
    } else {
        let is_name = |value: &&str| !TRUE.contains(value) && !FALSE.contains(value);
        seen.into_iter().find(is_name)?;
        let no_ids = no_ids(field, leader, all);
        let mut condition = field.place.selector();
        match field.place {
            Place::Pointer(_) if is_leader_name(field) => {
                condition.insert("not_equals".to_owned(), one_or_list(no_ids));
            }
            Place::Text { .. } if LEADER_NAME_TEXT_KEY.contains(&field.keys) => {
                exclusion = either_regex(leads, &names_no_leader(field, &no_ids))?;
            }
            _ => return None,
        }
        condition
    };
    condition.insert("unless".to_owned(), exclusion.into());
    Some(ReplicaTest::new(condition, Some(field)))
}

/// Returns the numbers that name no leader in `field`.
fn no_ids(field: &Field, leader: usize, all: &[&Field]) -> Vec<i64> {
    // What all nodes share, such as the number of a shard, is no ID of a node.
    let own_names = all.iter().filter(|own| is_own_name(own) && own.differs());
    let ids = own_names.flat_map(|own| own.values.iter().flatten().map(String::as_str));
    let ids = Vec::from_iter(
        ids.chain(field.value(leader))
            .map(|id| id.trim_end_matches(".0")),
    );
    let is_no_id = |number: &i64| !ids.contains(&number.to_string().as_str());
    Vec::from_iter(NO_ID.into_iter().filter(is_no_id))
}

/// Returns true if this value of `role.replica` takes the ID 0 for "no leader". A page does not always
/// show that a node has this ID.
pub(super) fn excludes_zero(condition: &Value) -> bool {
    let in_unless = condition
        .get("unless")
        .and_then(|unless| unless.get("equals"));
    let numbers = condition
        .get("not_equals")
        .or(in_unless)
        .and_then(Value::as_array);
    numbers.is_some_and(|numbers| numbers.contains(&0.into()))
}

/// Returns the condition that a text has no leader's name in `field`.
fn names_no_leader(field: &Field, no_ids: &[i64]) -> Table {
    let numbers = no_ids
        .iter()
        .flat_map(|id| [id.to_string(), format!("{id}.0")]);
    let numbers = Vec::from_iter(numbers);
    let values = numbers
        .iter()
        .map(String::as_str)
        .chain(NO_NAME)
        .chain([""]);
    field.place.condition(&Vec::from_iter(values))
}

/// Returns a condition that is met if one of two regular expressions matches.
fn either_regex(first: &Table, second: &Table) -> Option<Table> {
    let (first, second) = (
        first.get("regex")?.as_str()?,
        second.get("regex")?.as_str()?,
    );
    let regex = format!("(?:{first})|(?:{second})");
    Some(toml! { regex = regex })
}

fn one_or_list(numbers: Vec<i64>) -> Value {
    match numbers[..] {
        [number] => number.into(),
        _ => numbers.into(),
    }
}
