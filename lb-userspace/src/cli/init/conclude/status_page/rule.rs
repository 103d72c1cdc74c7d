//! Finds the rule that tells the leader's answer from the other answers.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use toml::{Table, toml};

use super::fields::{Field, Place};
use super::vocabulary::{
    ACTIVE, DENIAL, FALSE, FLAG_KEY, FOLLOWER, LEADER, LEADER_NAME_KEY, LEARNER, OTHER_ROLE,
    OWN_NAME_KEY, PEER_KEY, QUESTION_KEY, ROLE_KEY, STATIC_KEY, TERM_KEY, TRUE, VOTE_KEY,
};

/// How the nodes report their roles.
#[derive(Debug)]
pub(super) struct Rule<'a> {
    /// The node that leads now.
    pub leader: usize,
    /// The table `role` of the pool.
    pub keys: Table,
    /// The fields that `keys` refers to.
    pub fields: Vec<&'a Field>,
}

/// Why there is no rule.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unclear {
    #[error("no answer shows a leader in a way that lb knows")]
    NoLeader,
    #[error("the answers disagree about the leader")]
    Contradiction,
}

/// A field by which some nodes claim to lead.
struct Claim<'a> {
    field: &'a Field,
    kind: Kind<'a>,
    nodes: Vec<usize>,
}

enum Kind<'a> {
    Word,
    Flag,
    /// The field has the leader's name, and `own` the name of the node that answers.
    Name {
        own: &'a Field,
    },
}

/// Returns the rule for nodes that have answered `path` with these statuses and fields.
pub(super) fn find<'a>(
    path: &str,
    statuses: &[u16],
    fields: &'a [Field],
) -> Result<Rule<'a>, Unclear> {
    let passing = Vec::from_iter((0..statuses.len()).filter(|&node| statuses[node] == 200));
    let fields = Vec::from_iter(
        fields
            .iter()
            .filter(|field| !PEER_KEY.contains(&field.keys)),
    );
    let mut current = fields.clone();
    current.retain(|field| !STATIC_KEY.contains(&field.keys));
    let claims = find_claims(path, &current, &fields, &passing);
    let mut rule = match (&passing[..], claims.first()) {
        (&[leader], _) => Rule {
            leader,
            keys: toml! { leader = path replica = false },
            fields: Vec::new(),
        },
        ([], _) | (_, None) => return Err(Unclear::NoLeader),
        (_, Some(claim)) => Rule::of_claim(path, claim),
    };
    let has_rival = claims.iter().any(|claim| claim.nodes != [rule.leader]);
    if has_rival || current.iter().any(|field| denies(field, rule.leader)) {
        return Err(Unclear::Contradiction);
    }
    if let Some(field) = find_term(&current, rule.leader)
        && let Some(extractor) = field.place.number_extractor()
    {
        rule.keys.insert("term".to_owned(), extractor);
        rule.fields.push(field);
    }
    Ok(rule)
}

impl<'a> Rule<'a> {
    fn of_claim(path: &str, claim: &Claim<'a>) -> Self {
        let (leader, field) = (claim.nodes[0], claim.field);
        let mut fields = vec![field];
        let mut keys = toml! { path = path };
        if let Kind::Name { own } = claim.kind {
            fields.push(own);
            let (named, own) = (field.place.name(), own.place.name());
            keys.extend(toml! {
                leader = { pointer = named, same_as = own }
                node = own
                leader_node = named
            });
        } else {
            let condition = field.place.condition(field.value(leader).as_slice());
            keys.insert("leader".to_owned(), condition.into());
        }
        if let Kind::Word = claim.kind
            && let Some(condition) = replica_condition(field)
        {
            keys.insert("replica".to_owned(), condition.into());
        }
        Self {
            leader,
            keys,
            fields,
        }
    }
}

/// Returns the claims in the `current` fields, the most explicit one first.
fn find_claims<'a>(
    path: &str,
    current: &[&'a Field],
    all: &[&'a Field],
    passing: &[usize],
) -> Vec<Claim<'a>> {
    let mut claims = Vec::from_iter(
        current
            .iter()
            .filter_map(|field| claim_by_word(field, passing)),
    );
    claims.extend(
        current
            .iter()
            .filter_map(|field| claim_by_flag(path, field)),
    );
    let mut own_names = all.to_vec();
    own_names.retain(|field| is_own_name(field) && is_unique(field, passing));
    for field in current.iter().filter(|field| is_leader_name(field)) {
        claims.extend(own_names.iter().filter_map(|own| claim_by_name(field, own)));
    }
    // What all nodes say is no role: they may all be "master" servers.
    let is_common = |claim: &Claim<'_>| {
        claim.nodes.len() > 1 && passing.iter().all(|node| claim.nodes.contains(node))
    };
    claims.retain(|claim| !claim.nodes.is_empty() && !is_common(claim));
    claims.sort_by_key(|claim| {
        let value = claim.field.value(claim.nodes[0]).unwrap_or_default();
        // Beside Raft's own word, "primary" may be a fixed label.
        let may_be_label =
            !claim.field.keys.contains("lead") && !value.to_lowercase().contains("lead");
        // Unlike an ID, the address of the next leader may be written in two ways.
        let is_address = claim.field.keys.contains("addr");
        (may_be_label, is_address)
    });
    claims
}

fn claim_by_word<'a>(field: &'a Field, passing: &[usize]) -> Option<Claim<'a>> {
    let is_role = |word: &str| {
        [&FOLLOWER, &LEARNER, &OTHER_ROLE]
            .iter()
            .any(|role| role.contains(word))
    };
    let has_other_roles = !field.nodes_with(is_role).is_empty();
    // Hosts can have the names "primary" and "replica".
    let is_name = ["name", "host", "id"]
        .iter()
        .any(|end| field.keys.ends_with(end));
    let has_roles = ROLE_KEY.contains(&field.keys) || has_other_roles && !is_name;
    // A nested field that some nodes lack may describe a peer.
    let is_at_top = field.is_json() && field.depth() == 1;
    let is_own = is_at_top || passing.iter().all(|&node| field.value(node).is_some());
    (has_roles && is_own).then(|| Claim {
        field,
        kind: Kind::Word,
        nodes: field
            .nodes_with(|word| LEADER.contains(word) || has_other_roles && ACTIVE.contains(word)),
    })
}

fn claim_by_flag<'a>(path: &str, field: &'a Field) -> Option<Claim<'a>> {
    let key = match field.place {
        Place::Body => path.split('?').next()?,
        _ => &field.keys,
    };
    let is_question = QUESTION_KEY.contains(key);
    let is_true = |value: &str| TRUE.contains(value) || is_question && matches!(value, "1" | "1.0");
    (is_question || FLAG_KEY.contains(key)).then(|| Claim {
        field,
        kind: Kind::Flag,
        nodes: field.nodes_with(is_true),
    })
}

fn claim_by_name<'a>(field: &'a Field, own: &'a Field) -> Option<Claim<'a>> {
    let mut nodes = own.nodes_with(|_| true);
    nodes.retain(|&node| field.value(node) == own.value(node));
    let has_follower =
        |&node: &usize| field.nodes_with(|name| Some(name) == own.value(node)).len() > 1;
    let kind = Kind::Name { own };
    nodes
        .iter()
        .any(has_follower)
        .then_some(Claim { field, kind, nodes })
}

/// Returns true if the field seems to have the name of the leader.
pub(super) fn is_leader_name(field: &Field) -> bool {
    field.is_json() && LEADER_NAME_KEY.contains(&field.keys) && !VOTE_KEY.contains(&field.keys)
}

/// Returns true if the field seems to have the name of the node that answers.
pub(super) fn is_own_name(field: &Field) -> bool {
    let is_of_other_node = [&LEADER_NAME_KEY, &PEER_KEY, &VOTE_KEY]
        .iter()
        .any(|key| key.contains(&field.keys));
    field.is_json() && OWN_NAME_KEY.contains(&field.keys) && !is_of_other_node
}

/// Returns true if each of these nodes has another value.
fn is_unique(field: &Field, nodes: &[usize]) -> bool {
    let values = BTreeSet::from_iter(nodes.iter().filter_map(|&node| field.value(node)));
    values.len() == nodes.len()
}

/// Returns true if `node` says in this field that it does not lead.
fn denies(field: &Field, node: usize) -> bool {
    let value = field.value(node).unwrap_or_default();
    let is_flag = field.keys.ends_with("isleader") || field.keys == "/leader";
    ROLE_KEY.contains(&field.keys) && DENIAL.contains(value) || is_flag && FALSE.contains(value)
}

fn replica_condition(field: &Field) -> Option<Table> {
    let mut words = BTreeSet::from_iter(field.values.iter().flatten().map(String::as_str));
    words.retain(|word| FOLLOWER.contains(word) || LEARNER.contains(word));
    let has_follower = words.iter().any(|word| FOLLOWER.contains(word));
    has_follower.then(|| field.place.condition(&Vec::from_iter(words)))
}

/// Returns the field with the current term. Any other term on a page is lower or equal.
fn find_term<'a>(fields: &[&'a Field], leader: usize) -> Option<&'a Field> {
    let candidates = fields.iter().filter(|field| TERM_KEY.contains(&field.keys));
    let terms =
        candidates.filter_map(|&field| Some((field.value(leader)?.parse::<u64>().ok()?, field)));
    let (_, field) =
        terms.min_by_key(|&(term, field)| (Reverse(term), !field.keys.contains("current")))?;
    Some(field)
}
